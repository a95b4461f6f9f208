//! `blixard domain`: the names under which public hosts serve VMs with HTTPS.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use blixard_api::{Client, DomainView, SetDomain};
use blixard_core::limits::CERTIFICATE_BYTES_MAX;
use blixard_core::{DomainName, DomainProtocol};
use clap::{ArgGroup, Args, Subcommand};

use crate::failure::Failure;
use crate::support::connect::NodeAddress;
use crate::support::output::{self, Output, Table};
use crate::support::{certificates, hosts, listing};

/// Commands of `blixard domain`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// List the domains, with their VMs and certificates.
    #[command(after_help = "Examples:
  blixard domain list")]
    List(Output),
    /// Show a domain, and why it lacks a certificate.
    #[command(after_help = "Examples:
  blixard domain show wiki.example.org")]
    Show {
        /// The name of the domain.
        #[arg(value_name = "DOMAIN")]
        name: DomainName,
        #[command(flatten)]
        output: Output,
    },
    /// Upload your own certificate for a domain, or change its health check.
    #[command(after_help = "Examples:
  blixard domain set wiki.example.org --certificate fullchain.pem --key privkey.pem
  blixard domain set shop.example.org --health /up")]
    Set(Settings),
    /// Order a new certificate now, and wait for it. It also replaces an uploaded one.
    #[command(after_help = "Examples:
  blixard domain renew wiki.example.org")]
    Renew {
        /// The name of the domain.
        #[arg(value_name = "DOMAIN")]
        name: DomainName,
        #[command(flatten)]
        output: Output,
    },
    /// Delete the certificates and health checks of domains that no VM has.
    #[command(after_help = "Examples:
  blixard domain delete old.example.org")]
    Delete {
        /// The names of the domains.
        #[arg(value_name = "DOMAIN", required = true)]
        names: Vec<DomainName>,
        #[command(flatten)]
        output: Output,
    },
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true)))]
pub(super) struct Settings {
    /// The name of the domain.
    #[arg(value_name = "DOMAIN")]
    name: DomainName,
    /// Serve the certificate in this PEM file, followed by those of its intermediate CAs. Blixard does not renew it.
    #[arg(long, value_name = "FILE", group = "change")]
    certificate: Option<PathBuf>,
    /// Read the private key from this PEM file. Default: the file of --certificate.
    #[arg(long, value_name = "FILE", requires = "certificate")]
    key: Option<PathBuf>,
    /// Send requests only to the VMs that answer this path with a status below 400. `off` checks only their port.
    #[arg(long, value_name = "PATH", group = "change")]
    health: Option<String>,
    #[command(flatten)]
    output: Output,
}

pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    node.ask(async |client| match verb {
        Verb::List(output) => DOMAINS.list(&client.domains().await?, output),
        Verb::Show { name, output } => {
            let mut domains = client.domains().await?.into_iter();
            let found = domains.find(|view| view.name == name);
            show(
                &found.ok_or_else(|| DOMAINS.missing(name.as_str()))?,
                output,
            )
        }
        Verb::Set(settings) => set(client, settings).await,
        Verb::Renew { name, output } => {
            let before = client.renew_domain(&name).await?;
            show(&certificates::wait_for(client, before).await?, output)
        }
        Verb::Delete { names, output } => {
            let delete = async |name: DomainName| {
                client.delete_domain(&name).await?;
                let text = format!("domain {name} is deleted\n");
                output.show(&name, |_| text, |_| vec![&name])
            };
            listing::for_each(names, delete).await
        }
    })
    .await
}

/// Reads a file with certificates or a key, in any encoding that an editor may have given it.
pub(super) fn read_pem(path: &Path) -> anyhow::Result<String> {
    // A file may have both a chain and a key.
    const BYTES_MAX: usize = 2 * CERTIFICATE_BYTES_MAX;
    let name = path.display();
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
        .map_err(|error| Failure::usage(format!("read {name}: {error}")))?;
    if bytes.len() > BYTES_MAX {
        let failure = Failure::usage(format!("{name} is larger than {} KiB", BYTES_MAX >> 10));
        bail!(failure.next_step("leave only the certificates of this one chain in it"));
    }

    // PEM is ASCII. Dropping all other bytes removes a byte order mark, and turns UTF-16 into ASCII.
    bytes.retain(|byte| byte.is_ascii() && *byte != 0);
    let text = String::from_utf8(bytes)?;
    if !text.contains("-----BEGIN ") {
        bail!(Failure::usage(format!("{name} is not in PEM")).next_step(
            "convert DER with `openssl x509` or `openssl pkey`, and a .pfx file with `openssl pkcs12 -noenc`"
        ));
    }
    Ok(text)
}

async fn set(client: &Client, settings: Settings) -> anyhow::Result<()> {
    let mut request = SetDomain::default();
    if let Some(file) = &settings.certificate {
        request.certificate = Some(read_pem(file).context("--certificate")?);
    }
    if let Some(file) = &settings.key {
        request.key = Some(read_pem(file).context("--key")?);
    }
    request.health_path = match settings.health.as_deref() {
        Some("off") => Some(String::new()),
        _ => settings.health,
    };
    let view = client.set_domain(&settings.name, &request).await?;
    show(&view, settings.output)
}

fn show(view: &DomainView, output: Output) -> anyhow::Result<()> {
    output.show(view, details, |view| vec![view.name.clone()])
}

fn details(view: &DomainView) -> String {
    let mut table = Table::of_pairs();
    table.row([&"name", &view.name]);
    table.row([&"VMs", &output::list(&view.vms)]);
    table.row([&"hosts", &hosts::names(&view.nodes)]);
    for record in certificates::dns_records(view) {
        table.row([&"DNS", &record]);
    }
    if let Some(protocol) = view.protocol {
        table.row([&"protocol", &protocol]);
    }
    if let Some(path) = &view.health_path {
        table.row([&"health check", path]);
    }

    table.row([&"certificate", &certificate_text(view)]);
    if let Some(certificate) = &view.certificate {
        table.row([&"issuer", &certificate.issuer]);
    }
    if let Some(problem) = &view.problem {
        table.row([&"problem", problem]);
    }
    if let Some(at) = view.next_attempt_at {
        let wait = output::span(at.since_ms(output::now()));
        table.row([&"next attempt", &format!("in {wait}")]);
    }
    table.render()
}

fn certificate_text(view: &DomainView) -> String {
    if view.protocol == Some(DomainProtocol::Tls) {
        return "in the guest".to_owned();
    }
    let Some(certificate) = &view.certificate else {
        return if view.is_ordering { "ordering" } else { "none" }.to_owned();
    };

    let now = output::now();
    if certificate.expires_at <= now {
        return "expired".to_owned();
    }
    let valid = output::span(certificate.expires_at.since_ms(now));
    match certificate.renews_at {
        _ if view.is_ordering => format!("valid for {valid}, renewing"),
        None => format!("valid for {valid}, uploaded"),
        Some(_) if view.vms.is_empty() => format!("valid for {valid}, unused"),
        Some(at) => format!(
            "valid for {valid}, renews in {}",
            output::span(at.since_ms(now))
        ),
    }
}

const DOMAINS: listing::Kind<DomainView> = listing::Kind {
    noun: "domain",
    list_command: "domain list",
    name: |view| view.name.to_string(),
    table,
};

fn table(views: &[DomainView]) -> Table {
    let mut table = Table::new(&["NAME", "VMS", "HOSTS", "CERTIFICATE", "PROBLEM"]);
    for view in views {
        table.row([
            &view.name,
            &output::list(&view.vms),
            &hosts::names(&view.nodes),
            &certificate_text(view),
            &view.problem.as_deref().unwrap_or_default(),
        ]);
    }
    table
}
