//! `blixard sso` and `blixard login`: single sign-on by OpenID Connect.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::bail;
use blixard_api::user::UserState;
use blixard_api::{Client, RuleView, SignOnView};
use blixard_core::{ClientRole, DeviceClient, IdentityProvider, RuleId, SignOnRule};
use blixard_runtime::text::decode_text;
use clap::{Args, Subcommand};

use super::access::roles_text;
use super::backup::read_certificates;
use crate::failure::{Failure, has_key_variable};
use crate::support::connect::NodeAddress;
use crate::support::output::{self, Output, Table};
use crate::support::{files, listing, values};

/// Longest file with a token or a secret. In UTF-16, the longest token takes half of it.
const FILE_BYTES_MAX: u64 = 128 << 10;

/// Commands of `blixard sso`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Set the identity provider at which users sign in.
    #[command(after_help = "Examples:
  blixard sso set https://id.example.org --client-id blixard
  blixard sso set https://id.example.org/realms/main --client-id blixard --secret-file - --ttl 8h")]
    Set(Provider),
    /// Remove the identity provider. Its users lose their roles, and the rules stay.
    #[command(after_help = "Examples:
  blixard sso unset")]
    Unset(Output),
    /// Give a role to each user or CI job whose token has the given claims.
    #[command(after_help = "Examples:
  blixard sso allow groups=shop --role operator --project shop
  blixard sso allow email=ada@example.org --role admin --ttl 1h
  blixard sso allow repository=acme/shop ref=refs/heads/main --role operator --project shop --issuer https://ci.example.org")]
    Allow(Allow),
    /// List the rules.
    #[command(after_help = "Examples:
  blixard sso list")]
    List(Output),
    /// Show the identity provider and the audience for CI jobs, or one rule.
    #[command(after_help = "Examples:
  blixard sso show")]
    Show {
        /// The id of a rule.
        #[arg(value_name = "RULE")]
        rule: Option<RuleId>,
        #[command(flatten)]
        output: Output,
    },
    /// Delete rules. The roles that they have given end at once.
    #[command(after_help = "Examples:
  blixard sso delete 6a1f0c9d2e4b8a37")]
    Delete {
        /// The ids of the rules.
        #[arg(value_name = "RULE", required = true)]
        rules: Vec<RuleId>,
        #[command(flatten)]
        output: Output,
    },
}

/// Arguments of `blixard sso set`.
#[derive(Debug, Args)]
pub(super) struct Provider {
    /// The URL of the issuer.
    #[arg(value_name = "ISSUER")]
    issuer: String,
    /// Use this client id at the provider. The client needs the device flow, and for a dashboard the redirect URI
    /// URL/login/callback.
    #[arg(long, value_name = "ID")]
    client_id: String,
    /// Read the secret of that client from this file, or from standard input for -. A public client has none.
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Use this second client for `blixard login`, if a client of the provider has only one flow, as at Google.
    #[arg(long, value_name = "ID")]
    device_client_id: Option<String>,
    /// Read the secret of that second client from this file.
    #[arg(long, value_name = "FILE", requires = "device_client_id")]
    device_secret_file: Option<PathBuf>,
    /// Ask for this scope. May be repeated. Default: profile, email and groups, as far as the provider supports them.
    #[arg(long, value_name = "SCOPE", value_delimiter = ',')]
    scope: Vec<String>,
    /// End the roles of a login after this time. Default: 12h.
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    ttl: Option<Duration>,
    /// Trust only the certificates in this PEM file: the certificate of the provider's certificate authority, or a
    /// self-signed certificate with CA:FALSE.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

/// Arguments of `blixard sso allow`.
#[derive(Debug, Args)]
pub(super) struct Allow {
    /// The claims that a token must have. All of them must match. A value may end with *, and *@example.org matches
    /// every address of that domain.
    #[arg(value_name = "CLAIM=VALUE", required = true, value_parser = claim)]
    claims: Vec<(String, String)>,
    /// Give this role. With --project, the role applies only in that project.
    #[arg(long, value_name = "viewer|operator|admin")]
    role: ClientRole,
    /// Admit CI jobs with tokens from this issuer, instead of users.
    #[arg(long, value_name = "URL")]
    issuer: Option<String>,
    /// End the role after this time. Default: that of the provider, or 1h for a CI job.
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    ttl: Option<Duration>,
    #[command(flatten)]
    output: Output,
}

/// Arguments of `blixard login`.
#[derive(Debug, Args)]
pub(super) struct Login {
    /// Sign in with the ID token of a CI job in this file, or on standard input for -.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    output: Output,
}

fn claim(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() && !value.is_empty() => {
            Ok((name.to_owned(), value.to_owned()))
        }
        _ => Err("expected CLAIM=VALUE, such as groups=shop".to_owned()),
    }
}

/// Reads the one word of a file. No error has the name of the file, which may be the secret itself.
fn read_word(path: &Path, flag: &str) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    let read = if files::is_stdio(path) {
        std::io::stdin()
            .take(FILE_BYTES_MAX + 1)
            .read_to_end(&mut bytes)
    } else {
        std::fs::File::open(path)
            .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
    };
    read.map_err(|error| Failure::usage(format!("read the file of {flag}: {error}")))?;

    if bytes.len() as u64 <= FILE_BYTES_MAX
        && let Some(text) = decode_text(&bytes)
    {
        let word = blixard_outbound::unquoted(&text);
        if !word.is_empty() && !word.contains('\n') {
            return Ok(word.to_owned());
        }
    }
    bail!(Failure::usage(format!(
        "the file of {flag} must have one line of text, and at most {} KiB",
        FILE_BYTES_MAX >> 10
    )))
}

fn ask_to_confirm_code(url: &str, code: &str) {
    let url = output::clean(url);
    let code = output::clean(code);
    output::note(&format!(
        "Open {url} in a browser, and confirm the code {code}"
    ));
}

pub(super) async fn log_in(node: NodeAddress, login: Login) -> anyhow::Result<()> {
    let token = match login.token_file {
        Some(path) => Some(read_word(&path, "--token-file")?),
        None => None,
    };

    // The cluster does not know the key yet, so no other request may come first.
    let client = node.client().await?;
    let result = client.sign_in(token, ask_to_confirm_code).await;
    crate::support::connect::close(&client).await;
    let signed_in = result?;

    if !has_key_variable() {
        // The record only improves the advice after the login has ended.
        let _ = UserState::locate().and_then(|user| user.record_sign_in());
    }
    login.output.show(
        &signed_in,
        |view| {
            format!(
                "signed in as {}: {}\n",
                output::clean(&view.name),
                roles_text(view)
            )
        },
        |view| vec![view.id],
    )
}

pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    node.ask(async |client| match verb {
        Verb::Set(provider) => provider.set(client).await,
        Verb::Unset(output) => show_provider(&client.set_provider(None).await?, output),
        Verb::Show { rule: None, output } => show_provider(&client.sign_on().await?, output),
        Verb::Show {
            rule: Some(id),
            output,
        } => RULES.show(&client.sign_on().await?.rules, &id.to_string(), output),
        Verb::List(output) => RULES.list(&client.sign_on().await?.rules, output),
        Verb::Allow(allow) => {
            let count = allow.claims.len();
            let claims = BTreeMap::from_iter(allow.claims);
            if claims.len() < count {
                let failure = Failure::usage("a claim is named twice");
                bail!(failure.next_step("add one rule for each value"));
            }
            let mut rule = SignOnRule::new(claims, allow.role);
            rule.project = node.project_of_role(client)?;
            rule.issuer = allow.issuer;
            rule.ttl_s = allow.ttl.map(|ttl| ttl.as_secs());
            let view = client.add_rule(&rule).await?;
            let rule_text = output::clean(&view.rule.to_string());
            let text = format!("rule {}: {rule_text}\n", view.id);
            allow.output.show(&view, |_| text, |view| vec![view.id])
        }
        Verb::Delete { rules, output } => {
            let delete = async |id: RuleId| {
                client.remove_rule(id).await?;
                output.show(&id, |_| format!("rule {id} is deleted\n"), |_| vec![id])
            };
            listing::for_each(rules, delete).await
        }
    })
    .await
}

impl Provider {
    async fn set(self, client: &Client) -> anyhow::Result<()> {
        let issuer = blixard_outbound::unquoted(&self.issuer);
        // Providers show the URL of their description more often than that of the issuer.
        let issuer = issuer.trim_end_matches("/.well-known/openid-configuration");
        let mut provider = IdentityProvider::new(issuer.to_owned(), self.client_id);
        if let Some(path) = self.secret_file {
            provider.client_secret = Some(read_word(&path, "--secret-file")?);
        }
        if let Some(id) = self.device_client_id {
            let secret = match self.device_secret_file {
                Some(path) => Some(read_word(&path, "--device-secret-file")?),
                None => None,
            };
            provider.device_client = Some(DeviceClient::new(id, secret));
        }
        provider.scopes = self.scope;
        provider.ttl_s = self.ttl.map(|ttl| ttl.as_secs());
        provider.certificates = self.ca_file.as_deref().map(read_certificates).transpose()?;
        show_provider(&client.set_provider(Some(&provider)).await?, self.output)
    }
}

fn show_provider(view: &SignOnView, output: Output) -> anyhow::Result<()> {
    output.show(view, provider_text, |view| Vec::from_iter(issuer_of(view)))
}

fn issuer_of(view: &SignOnView) -> Option<String> {
    Some(view.provider.as_ref()?.issuer.clone())
}

fn provider_text(view: &SignOnView) -> String {
    let mut table = Table::of_pairs();
    table.row([&"issuer", &issuer_of(view).unwrap_or_default()]);
    if let Some(provider) = &view.provider {
        table.row([&"client", &provider.client_id]);
        table.row([&"secret", &if view.has_secret { "set" } else { "none" }]);
        if let Some(client) = &provider.device_client {
            table.row([&"client for login", &client.id]);
        }
        table.row([
            &"a login holds",
            &output::span(provider.login_ttl_s() * 1000),
        ]);
    }
    table.row([&"audience for CI", &view.audience]);
    table.row([&"rules", &view.rules.len()]);
    table.render()
}

const RULES: listing::Kind<RuleView> = listing::Kind {
    noun: "rule",
    list_command: "sso list",
    name: |view| view.id.to_string(),
    table,
};

fn table(views: &[RuleView]) -> Table {
    let mut table = Table::new(&["RULE", "CLAIMS", "ROLE", "PROJECT", "CI ISSUER"]);
    for RuleView { id, rule, .. } in views {
        let claims = rule
            .claims
            .iter()
            .map(|(name, value)| format!("{name}={value}"));
        table.row([
            id,
            &output::list(claims),
            &rule.role,
            &output::list(&rule.project),
            &output::list(&rule.issuer),
        ]);
    }
    table
}
