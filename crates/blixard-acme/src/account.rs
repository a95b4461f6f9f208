//! Creates, opens and deactivates the cluster's accounts at CAs.

use anyhow::Context;
use blixard_core::domain::{AcmeAccount, Authority, AuthoritySettings, PrivateKey};
use data_encoding::BASE64;
use instant_acme::{Account, NewAccount};

use crate::transport::Transport;

/// Creates an account with a new key. The caller has made sure that an admin agrees to the CA's terms.
///
/// # Errors
/// When the CA cannot be reached, or refuses.
pub async fn create_account(settings: &AuthoritySettings) -> anyhow::Result<AcmeAccount> {
    let transport = Transport::new(settings).await?;
    let contact = contact_of(settings);
    let request = NewAccount {
        contact: &Vec::from_iter(contact.as_deref()),
        terms_of_service_agreed: true,
        only_return_existing: false,
    };

    let builder = Account::builder_with_http(Box::new(transport));
    let created = builder.create(&request, settings.directory.clone(), None);
    let (account, credentials) = created.await.map_err(explain)?;
    Ok(AcmeAccount {
        url: account.id().to_owned(),
        key: PrivateKey(BASE64.encode(credentials.private_key().secret_pkcs8_der())),
        thumbprint: account.key_thumbprint().to_owned(),
    })
}

fn explain(error: instant_acme::Error) -> anyhow::Error {
    match error {
        instant_acme::Error::Json(_) => anyhow::anyhow!("the URL leads to no directory of ACME"),
        other => other.into(),
    }
}

/// Fetches the CA's directory, and returns the account for further requests.
pub(crate) async fn open(authority: &Authority, transport: &Transport) -> anyhow::Result<Account> {
    let AcmeAccount { url, key, .. } = &authority.account;
    let key = BASE64.decode(key.0.as_bytes());
    let key = key.context("read the account's key")?;
    let builder = Account::builder_with_http(Box::new(transport.clone()));
    let directory = authority.settings.directory.clone();
    Ok(builder
        .from_parts(url.clone(), key.into(), directory)
        .await?)
}

/// Returns true if the CA still accepts an account.
pub async fn is_valid(authority: &Authority) -> bool {
    let contact = contact_of(&authority.settings);
    let checked = async {
        let transport = Transport::new(&authority.settings).await?;
        let account = open(authority, &transport).await?;
        let contacts = Vec::from_iter(contact.as_deref());
        anyhow::Ok(account.update_contacts(&contacts).await?)
    };
    checked.await.is_ok()
}

/// Asks a CA once to end an account that the cluster no longer has. The CA would reuse the account's validations for any
/// host that has kept its key.
pub async fn deactivate(authority: Authority) {
    let deactivated = async {
        let transport = Transport::new(&authority.settings).await?;
        anyhow::Ok(open(&authority, &transport).await?.deactivate().await?)
    };
    if let Err(error) = deactivated.await {
        let account = authority.account.url;
        let error = format!("{error:#}");
        tracing::warn!(account, error, "failed to deactivate a former account");
    }
}

fn contact_of(settings: &AuthoritySettings) -> Option<String> {
    Some(format!("mailto:{}", settings.email.as_ref()?))
}
