//! Takes one order from its beginning to its certificate, and asks a CA for the time of a renewal.

use std::time::Duration;

use anyhow::{Context, anyhow};
use blixard_core::domain::{DomainCertificate, OpenOrder, PrivateKey, Renewal};
use blixard_core::{DomainName, UnixMs};
use blixard_runtime::{backoff, clock};
use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeStatus, ChallengeType, Error,
    Identifier, NewOrder, Order, OrderStatus, Problem,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::time::{Instant, sleep};

/// Time for which one attempt waits for the CA. The next attempt continues the order.
const ORDER_TIMEOUT: Duration = Duration::from_secs(120);
/// Bounds of the wait between two reads of an order.
const POLL_WAIT_MIN: Duration = Duration::from_millis(250);
const POLL_WAIT_MAX: Duration = Duration::from_secs(5);
const ERROR_TYPE_PREFIX: &str = "urn:ietf:params:acme:error:";

/// Reason why a step of an order has failed.
pub(crate) enum OrderError {
    /// The CA has refused. The order cannot continue.
    Refused(String),
    /// The same step may succeed later.
    Interrupted(anyhow::Error),
}

impl From<anyhow::Error> for OrderError {
    fn from(error: anyhow::Error) -> Self {
        Self::Interrupted(error)
    }
}

impl From<Error> for OrderError {
    fn from(error: Error) -> Self {
        match error {
            Error::Api(problem) if is_temporary(&problem) => {
                Self::Interrupted(anyhow!(describe(&problem)))
            }
            Error::Api(problem) => Self::Refused(describe(&problem)),
            other => Self::Interrupted(other.into()),
        }
    }
}

fn kind_of(problem: &Problem) -> &str {
    let kind = problem.r#type.as_deref().unwrap_or_default();
    kind.trim_start_matches(ERROR_TYPE_PREFIX)
}

/// Returns true for a problem that leaves the order valid. Giving it up could cost a second certificate.
fn is_temporary(problem: &Problem) -> bool {
    ["badNonce", "orderNotReady"].contains(&kind_of(problem))
        || problem.status.is_some_and(|status| status >= 500)
}

/// Returns the CA's reason with the next step.
fn describe(problem: &Problem) -> String {
    let advice = match kind_of(problem) {
        "caa" => "; allow this CA in the CAA records of the name and the names above it",
        "dns" => "; check the DNS records of the name",
        "connection" => "; open port 80 at each address of the name",
        "unauthorized" | "incorrectResponse" => "; point each record of the name at its hosts",
        "rateLimited" => "; the next attempt waits for the end of this limit",
        _ => "",
    };
    let detail = problem.detail.as_deref().unwrap_or("no reason");
    let detail = blixard_outbound::excerpt(detail, &[]);
    let kind = blixard_outbound::excerpt(kind_of(problem), &[]);
    format!("the CA says \"{detail}\" ({kind}){advice}")
}

fn identifier_of(certificate: &DomainCertificate) -> Option<CertificateIdentifier<'static>> {
    let leaf = CertificateDer::from_pem_slice(certificate.chain_pem.as_bytes()).ok()?;
    Some(CertificateIdentifier::try_from(&leaf).ok()?.into_owned())
}

/// Begins an order, and creates its key. `present` is the certificate that it replaces.
pub(crate) async fn begin(
    account: &Account,
    name: &DomainName,
    present: Option<&DomainCertificate>,
) -> Result<OpenOrder, OrderError> {
    let names = [Identifier::Dns(name.to_string())];
    let mut order = None;

    // An order that names the certificate which it replaces is exempt from rate limits.
    if let Some(present) = present
        && let Some(renewal) = &present.renewal
        && renewal.account == account.id()
        && let Some(replaced) = identifier_of(present)
    {
        let request = NewOrder::new(&names).replaces(replaced);
        match account.new_order(&request).await {
            Ok(accepted) => order = Some(accepted),
            Err(Error::Api(problem)) if kind_of(&problem) == "rateLimited" => {
                return Err(Error::Api(problem).into());
            }
            // The CA may lack that extension, or know an earlier replacement.
            Err(_) => {}
        }
    }
    let order = match order {
        Some(order) => order,
        None => account.new_order(&NewOrder::new(&names)).await?,
    };

    let key = KeyPair::generate().context("create a key")?;
    Ok(OpenOrder {
        url: order.url().to_owned(),
        account: account.id().to_owned(),
        key: PrivateKey(key.serialize_pem()),
    })
}

/// Continues an order from whatever status it has, and returns its certificate.
pub(crate) async fn complete(
    account: &Account,
    name: &DomainName,
    open: &OpenOrder,
) -> Result<DomainCertificate, OrderError> {
    let mut order = account.order(open.url.clone()).await?;
    if order.state().status == OrderStatus::Pending {
        start_validation(&mut order).await?;
    }

    let deadline = Instant::now() + ORDER_TIMEOUT;
    let mut polls = 0;
    let chain_pem = loop {
        match order.state().status {
            OrderStatus::Pending | OrderStatus::Processing => {}
            OrderStatus::Ready => order.finalize_csr(&signing_request(name, open)?).await?,
            OrderStatus::Valid => break order.certificate().await?.unwrap_or_default(),
            OrderStatus::Invalid => return Err(refusal_of(&mut order).await),
        }
        if Instant::now() >= deadline {
            return Err(anyhow!("the CA is still working on the order").into());
        }
        polls += 1;
        sleep(backoff::doubled(polls, POLL_WAIT_MIN, POLL_WAIT_MAX)).await;
        order.refresh().await?;
    };

    // A wrong clock of this host fails this check too. The order then stays, so that no further one is made.
    let now = clock::now();
    let checked = blixard_proxy::check_certificate(name.as_str(), &chain_pem, &open.key.0, now.0)
        .map_err(|error| anyhow!("the CA's certificate is not usable: {error}"))?;
    let expires_at = UnixMs(checked.expires_at_ms);
    Ok(DomainCertificate {
        chain_pem: checked.certificate.chain_pem,
        key: open.key.clone(),
        issuer: checked.issuer,
        expires_at,
        renewal: Some(Renewal {
            at: now.plus_ms(expires_at.since_ms(now) / 3 * 2),
            account: open.account.clone(),
        }),
    })
}

/// Tells the CA that the proxies answer its challenges, unless a former leader has done that.
async fn start_validation(order: &mut Order) -> Result<(), OrderError> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        if authorization.status != AuthorizationStatus::Pending {
            continue;
        }
        let Some(mut challenge) = authorization.challenge(ChallengeType::Http01) else {
            let reason = "the CA does not offer the challenge HTTP-01 for this name";
            return Err(OrderError::Refused(reason.to_owned()));
        };
        if challenge.status == ChallengeStatus::Pending {
            challenge.set_ready().await?;
        }
    }
    Ok(())
}

fn signing_request(name: &DomainName, open: &OpenOrder) -> anyhow::Result<Vec<u8>> {
    let key = KeyPair::from_pem(&open.key.0).context("read the order's key")?;
    let mut parameters = CertificateParams::new([name.to_string()])?;
    parameters.distinguished_name = DistinguishedName::new();
    Ok(parameters.serialize_request(&key)?.der().to_vec())
}

/// Returns the reason why an order is invalid. A failed challenge says more than its order does.
async fn refusal_of(order: &mut Order) -> OrderError {
    let mut problem = order.state().error.clone();
    let mut authorizations = order.authorizations();
    while let Some(Ok(mut authorization)) = authorizations.next().await {
        if let Ok(state) = authorization.refresh().await {
            let mut challenges = state.challenges.iter();
            let failed = challenges.find_map(|challenge| challenge.error.clone());
            problem = failed.or(problem);
        }
    }
    OrderError::Refused(match problem {
        Some(problem) => describe(&problem),
        None => "the CA has ended the order without a reason".to_owned(),
    })
}

/// Asks the CA when to renew a certificate (RFC 9773). Returns a time if the planned one does not fit that advice.
pub(crate) async fn advised_renewal(
    account: &Account,
    certificate: &DomainCertificate,
) -> anyhow::Result<Option<UnixMs>> {
    let (Some(planned), Some(identifier)) = (&certificate.renewal, identifier_of(certificate))
    else {
        return Ok(None);
    };
    let window = match account.renewal_info(&identifier).await {
        Ok((advice, _)) => advice.suggested_window,
        Err(Error::Unsupported(_)) => return Ok(None),
        Err(error) => return Err(error.into()),
    };

    let [start, end] = [window.start, window.end].map(|time| {
        let seconds = u64::try_from(time.unix_timestamp()).unwrap_or_default();
        UnixMs(seconds * 1000)
    });
    if end < start || end > certificate.expires_at || (start..=end).contains(&planned.at) {
        return Ok(None);
    }
    // A random time in the window spreads the load of the CA.
    let offset_ms = end.since_ms(start) / 256 * u64::from(backoff::random_byte());
    Ok(Some(start.plus_ms(offset_ms)))
}
