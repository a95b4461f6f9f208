//! `blixard acme`: the CAs that issue the certificates of domains.

use std::path::PathBuf;

use anyhow::Context;
use blixard_api::{AuthorityView, Client, PutAuthority};
use blixard_core::domain::DEFAULT_SUFFIX;
use clap::{Args, Subcommand};

use super::domain::read_pem;
use crate::support::connect::NodeAddress;
use crate::support::listing;
use crate::support::output::{Output, Table};

/// Commands of `blixard acme`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Get the certificates of domains from Let's Encrypt, or from another CA that speaks ACME.
    #[command(after_help = "Examples:
  blixard acme set --agree-terms
  blixard acme set https://ca.home.arpa/acme/acme/directory --suffix home.arpa --ca-file root.pem --agree-terms")]
    Set(NewAuthority),
    /// List the CAs.
    #[command(after_help = "Examples:
  blixard acme list")]
    List(Output),
    /// Show a CA, with the cluster's account there.
    #[command(after_help = "Examples:
  blixard acme show default")]
    Show {
        /// The suffix of the CA, or `default`.
        #[arg(value_name = "SUFFIX", value_parser = suffix)]
        suffix: String,
        #[command(flatten)]
        output: Output,
    },
    /// Stop using CAs. Their certificates stay until they expire.
    #[command(after_help = "Examples:
  blixard acme delete home.arpa")]
    Delete {
        /// The suffixes of the CAs, or `default`.
        #[arg(value_name = "SUFFIX", required = true, value_parser = suffix)]
        suffixes: Vec<String>,
        #[command(flatten)]
        output: Output,
    },
}

#[derive(Debug, Args)]
pub(super) struct NewAuthority {
    /// The URL of the CA's ACME directory. Default: Let's Encrypt.
    #[arg(value_name = "URL")]
    directory: Option<String>,
    /// Agree to the CA's terms of service. Those of Let's Encrypt are at https://letsencrypt.org/repository/.
    #[arg(long)]
    agree_terms: bool,
    /// Use the CA only for this name and the names below it. Default: for all names that no other CA has.
    #[arg(long, value_name = "SUFFIX", value_parser = suffix)]
    suffix: Option<String>,
    /// Trust the root certificate in this file for connections to the CA.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Give the CA this address of an admin.
    #[arg(long, value_name = "ADDRESS")]
    email: Option<String>,
    #[command(flatten)]
    output: Output,
}

fn suffix(text: &str) -> Result<String, String> {
    match text.trim_start_matches('*').trim_matches('.') {
        "" => Err("expected a suffix such as home.arpa".to_owned()),
        suffix => Ok(suffix.to_ascii_lowercase()),
    }
}

pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    node.ask(async |client| match verb {
        Verb::Set(authority) => set(client, authority).await,
        Verb::List(output) => AUTHORITIES.list(&client.authorities().await?, output),
        Verb::Show { suffix, output } => {
            AUTHORITIES.show(&client.authorities().await?, &suffix, output)
        }
        Verb::Delete { suffixes, output } => {
            let delete = async |suffix: String| {
                client.delete_authority(&suffix).await?;
                let text = format!("the CA for {suffix} is deleted\n");
                output.show(&suffix, |_| text, |_| vec![&suffix])
            };
            listing::for_each(suffixes, delete).await
        }
    })
    .await
}

async fn set(client: &Client, authority: NewAuthority) -> anyhow::Result<()> {
    let mut request = PutAuthority::default();
    request.directory = authority.directory;
    request.email = authority.email;
    request.agrees_to_terms = authority.agree_terms;
    if let Some(file) = &authority.ca_file {
        request.roots = Some(read_pem(file).context("--ca-file")?);
    }

    let suffix = authority.suffix.as_deref().unwrap_or(DEFAULT_SUFFIX);
    let view = client.put_authority(suffix, &request).await?;
    let text = |view: &AuthorityView| match view.suffix.as_str() {
        DEFAULT_SUFFIX => format!("domains get their certificates from {}\n", view.directory),
        suffix => format!(
            "domains below {suffix} get their certificates from {}\n",
            view.directory
        ),
    };
    authority.output.show(&view, text, |_| vec![suffix])
}

const AUTHORITIES: listing::Kind<AuthorityView> = listing::Kind {
    noun: "CA for",
    list_command: "acme list",
    name: |view| view.suffix.clone(),
    table,
};

fn table(views: &[AuthorityView]) -> Table {
    let mut table = Table::new(&["SUFFIX", "DIRECTORY", "ACCOUNT"]);
    for view in views {
        let account = if view.awaits_new_account {
            "waits for a new one, since a host was removed"
        } else {
            &view.account
        };
        table.row([&view.suffix, &view.directory, &account]);
    }
    table
}
