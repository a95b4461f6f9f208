//! `blixard ui`: serves the web dashboard to a browser on this host, or prints a link to the one that a node serves.

use std::io::Write;
use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context;
use blixard_api::Client;
use blixard_core::NodeId;
use blixard_runtime::tasks;
use blixard_ui::{Dashboard, Logins};
use clap::Args;
use tempfile::NamedTempFile;
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio_util::task::AbortOnDropHandle;

use super::api::loopback;
use crate::failure::{Exit, Failure};
use crate::support::connect::NodeAddress;
use crate::support::hosts;
use crate::support::interrupt::until_interrupted;
use crate::support::output;

/// Flags of `blixard ui`.
#[derive(Debug, Args)]
pub(super) struct Ui {
    /// Listen on this loopback address and port. Port 0 selects a free one.
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:0", value_parser = loopback)]
    listen: SocketAddr,
    /// Only print the link, and do not open a browser.
    #[arg(long)]
    no_open: bool,
    /// Print a link to the dashboard that this host serves with its setting ui.listen, and exit.
    #[arg(long = "host", alias = "node", value_name = "HOST", conflicts_with = "listen", value_parser = hosts::parse)]
    node: Option<NodeId>,
}

/// Runs `blixard ui`.
pub(super) async fn run(node: NodeAddress, ui: Ui) -> anyhow::Result<()> {
    match ui.node {
        Some(id) => node.ask(async |client| print_link(client, id).await).await,
        None => {
            node.ask(async |client| until_interrupted(serve(client, &ui, node.typed_flags())).await)
                .await
        }
    }
}

async fn print_link(client: &Client, node: NodeId) -> anyhow::Result<()> {
    let view = client.dashboard_link(node).await?;
    if let Some(fingerprint) = &view.fingerprint {
        let fingerprint = output::clean(fingerprint);
        output::note(&format!(
            "Browsers warn of the host's certificate. Accept it if its SHA-256 is\n  {fingerprint}"
        ));
    }
    output::note(&format!(
        "For {} minutes, this link logs in one browser with your rights:",
        view.valid_s / 60
    ));
    output::print(format!("{}\n", output::clean(&view.link)).as_bytes())
}

async fn serve(client: &Client, ui: &Ui, flags: Vec<String>) -> anyhow::Result<()> {
    // The dashboard continues with another node when this one stops.
    let client = client.with_members().await?;
    let _follower = AbortOnDropHandle::new(tasks::spawn(client.clone().follow_members()));
    let listener = TcpListener::bind(ui.listen).await.map_err(|error| {
        Failure::new(Exit::Failure, format!("listen on {}: {error}", ui.listen))
            .next_step("choose another port with --listen")
    })?;
    let address = listener.local_addr().context("read the port")?;

    let logins = Logins::default();
    let user = crate::support::connect::client_key()?.id();
    let new_link = || logins.link(&format!("http://{address}"), user, Duration::MAX);
    let dashboard = Dashboard::of_client(client, logins.clone(), address.port(), flags);
    let dashboard = dashboard.with_tools(Some(super::image::dashboard::tools_of_user()));
    let link = new_link()?;
    output::note(
        "The dashboard acts with your rights until Ctrl-C. This link logs in one browser:",
    );
    output::print(format!("{link}\n").as_bytes())?;

    let has_display = ["DISPLAY", "WAYLAND_DISPLAY"]
        .iter()
        .any(|name| std::env::var_os(name).is_some_and(|value| !value.is_empty()));
    let mut redirect = None;
    if has_display && !ui.no_open {
        match open_browser(&link) {
            Ok(file) => redirect = Some(file),
            Err(error) => output::note(&format!("warning: {error:#}; open the link yourself")),
        }
    }

    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let (stream, from) = accepted.context("accept a connection")?;
                // Without the option, keystrokes of a console are only slower.
                let _ = stream.set_nodelay(true);
                tasks::spawn(dashboard.clone().serve(stream, from.ip()));
            }
            () = logins.used() => {
                drop(redirect.take());
                // Standard output has only the first link, so that a program may stop reading after it.
                output::note(&format!("A browser has logged in. Link for another one: {}", new_link()?));
            }
        }
    }
}

/// Opens the link through a private file that redirects to it, because all users can read the arguments of a process.
fn open_browser(link: &str) -> anyhow::Result<NamedTempFile> {
    let file = tempfile::Builder::new()
        .prefix("blixard-ui-")
        .suffix(".html")
        .tempfile();
    let mut file = file.context("create a temporary file")?;
    write!(
        file,
        r#"<!doctype html><meta http-equiv="refresh" content="0;url={link}">"#
    )
    .context("write a temporary file")?;
    let mut command = Command::new("xdg-open");
    // In a process group of its own, the browser survives Ctrl-C.
    command
        .arg(file.path())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0);
    command.spawn().context("start xdg-open")?;
    Ok(file)
}
