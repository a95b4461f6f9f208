//! `blixard api`: offers the control API to other programs.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use blixard_api::{Client, Proxy};
use blixard_runtime::tasks;
use clap::{Args, Subcommand};
use tokio::net::{TcpListener, UnixListener, UnixStream};

use crate::failure::Failure;
use crate::support::connect::NodeAddress;
use crate::support::interrupt::until_interrupted;
use crate::support::output;

/// Length of the secret that protects a loopback port: too long to guess.
const SECRET_BYTES: usize = 32;

/// Commands of `blixard api`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Print the OpenAPI document of the control API.
    #[command(after_help = "Examples:
  blixard api openapi > openapi.json")]
    Openapi,
    /// Forward API requests of programs on this host to the cluster, signed with your key. Ctrl-C ends it.
    ///
    /// Each program that can connect to the proxy acts with your rights. A socket file is open to you alone. A loopback
    /// port is open to all users of this host, so each request there must carry the printed token.
    #[command(after_help = "Examples:
  blixard api proxy --socket ./blixard.sock
  curl --unix-socket ./blixard.sock http://blixard/v1/vms
  blixard api proxy --listen 127.0.0.1:8080
  curl -H \"Authorization: Bearer $TOKEN\" http://127.0.0.1:8080/v1/vms")]
    Proxy(ProxyArgs),
}

/// Address at which programs reach the proxy.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(super) struct ProxyArgs {
    /// Create this socket file.
    #[arg(long, value_name = "FILE")]
    socket: Option<PathBuf>,
    /// Listen on this loopback address and port.
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = loopback)]
    listen: Option<SocketAddr>,
}

/// Parses a loopback address with a port.
pub(super) fn loopback(text: &str) -> Result<SocketAddr, String> {
    match text.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_loopback() => Ok(address),
        Ok(_) => Err(
            "expected a loopback address: on any other, hosts on the network could use your rights"
                .to_owned(),
        ),
        Err(_) => Err("expected a loopback address with a port, such as 127.0.0.1:8080".to_owned()),
    }
}

/// Runs `blixard api`.
pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    match verb {
        Verb::Openapi => {
            let text = serde_json::to_string_pretty(&super::local::openapi()?)
                .context("encode the document")?
                + "\n";
            output::print(text.as_bytes())
        }
        Verb::Proxy(ProxyArgs {
            socket: Some(path), ..
        }) => {
            node.ask(async |client| until_interrupted(on_socket(client, &path)).await)
                .await
        }
        Verb::Proxy(ProxyArgs {
            listen: Some(address),
            ..
        }) => {
            node.ask(async |client| until_interrupted(on_port(client, address)).await)
                .await
        }
        Verb::Proxy(_) => bail!(Failure::usage("name a socket file or a loopback address")),
    }
}

/// Socket file that is removed when this value is dropped.
struct SocketFile<'a>(&'a Path);

impl Drop for SocketFile<'_> {
    fn drop(&mut self) {
        // The process ends, so a failure has no consequence.
        let _ = std::fs::remove_file(self.0);
    }
}

async fn on_socket(client: &Client, path: &Path) -> anyhow::Result<()> {
    // Connecting to a file that is not a socket is refused too. Without this check, the code below would remove such a
    // file as a stale socket.
    if let Ok(metadata) = path.symlink_metadata()
        && !metadata.file_type().is_socket()
    {
        let problem = format!("{} exists, and is not a socket", path.display());
        bail!(Failure::usage(problem).next_step("name a new file"));
    }
    if UnixStream::connect(path)
        .await
        .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    {
        // A proxy that was killed left this file behind.
        std::fs::remove_file(path).with_context(|| format!("remove {}", path.display()))?;
    }
    // Sets the umask before the file exists, so that other users can never open it.
    let previous = nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o077));
    let listener = UnixListener::bind(path);
    nix::sys::stat::umask(previous);
    let listener = listener.with_context(|| format!("listen on {}", path.display()))?;
    let _file = SocketFile(path);
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))
        .context("restrict access to the socket")?;
    output::note(&format!(
        "curl --unix-socket {} http://blixard/v1/cluster",
        path.display()
    ));
    let proxy = Proxy::new(client.clone(), None);
    loop {
        let (stream, _) = listener.accept().await.context("accept a connection")?;
        tasks::spawn(proxy.clone().serve(stream));
    }
}

async fn on_port(client: &Client, address: SocketAddr) -> anyhow::Result<()> {
    let listener = TcpListener::bind(address)
        .await
        .with_context(|| format!("listen on {address}"))?;
    let address = listener.local_addr().context("read the port")?;
    let mut random = [0; SECRET_BYTES];
    getrandom::fill(&mut random).context("generate a token")?;
    let secret: String = random.iter().map(|byte| format!("{byte:02x}")).collect();
    output::note("warning: every program with this token has your rights while the proxy runs");
    output::note(&format!(
        "curl -H 'Authorization: Bearer {secret}' http://{address}/v1/cluster"
    ));
    // Standard output has only the secret, for programs.
    output::print(format!("{secret}\n").as_bytes())?;
    let proxy = Proxy::new(client.clone(), Some(secret));
    loop {
        let (stream, _) = listener.accept().await.context("accept a connection")?;
        tasks::spawn(proxy.clone().serve(stream));
    }
}
