//! Connects ssh to a tunnel: to that of the command which started it, or to a new one for plain ssh.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use blixard_api::Client;
use blixard_core::VmName;
use blixard_transport::tunnel::{Broken, Progress, carry};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixListener;
use tokio::net::unix::pipe;

use super::boot::{self, Greeted};
use crate::support::tunnel::reason;

/// Wait before a broken tunnel is recorded as a loss. If ssh itself has ended the connection, ssh exits within this
/// time.
const OWN_END_TIME: Duration = Duration::from_secs(1);

/// Gives ssh a connection to a socket, as its option `ProxyUseFdpass` asks.
pub(crate) fn pass_socket(path: &Path) -> anyhow::Result<()> {
    let socket = std::os::unix::net::UnixStream::connect(path)
        .with_context(|| format!("open {}", path.display()))?;
    let byte = [IoSlice::new(&[0])];
    let descriptors = [socket.as_raw_fd()];
    let rights = [ControlMessage::ScmRights(&descriptors)];
    sendmsg::<()>(
        io::stdout().as_raw_fd(),
        &byte,
        &rights,
        MsgFlags::empty(),
        None,
    )
    .context("pass a socket to ssh")?;
    Ok(())
}

/// Carries the one connection of a listener through a tunnel. Sets `loss` if the tunnel ends before ssh does.
pub(super) async fn serve(listener: UnixListener, greeted: Greeted, loss: Arc<OnceLock<String>>) {
    let Ok((mut ssh, _)) = listener.accept().await else {
        return;
    };
    drop(listener);
    if let Err(error) = pass(&mut ssh, greeted).await {
        tokio::time::sleep(OWN_END_TIME).await;
        let _ = loss.set(format!("{error:#}"));
    }
}

/// Connects standard input and output to the guest's ssh server. Waits for a guest that still boots.
pub(crate) async fn pipe(client: &Client, name: &VmName, limit: Duration) -> anyhow::Result<()> {
    let greeted = boot::wait_for_ssh(client, name, limit).await?;
    // Tokio's own standard input would pass each keystroke through another thread.
    let input = pipe::Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
    let output = pipe::Sender::from_owned_fd(io::stdout().as_fd().try_clone_to_owned()?)?;
    match pass(tokio::io::join(input, output), greeted).await {
        // ssh knows whether it expected this end.
        Err(error) if error.is::<ServerClosed>() => Ok(()),
        passed => passed.with_context(|| format!("lost the connection to VM {name}")),
    }
}

#[derive(Debug, thiserror::Error)]
#[error("its ssh server has closed it")]
struct ServerClosed;

/// Carries the connection of ssh. Fails if the guest's side ends first.
async fn pass(
    mut ssh: impl AsyncRead + AsyncWrite + Unpin,
    greeted: Greeted,
) -> anyhow::Result<()> {
    if ssh.write_all(&greeted.greeting).await.is_err() {
        return Ok(());
    }
    let progress = Progress::default();
    let has_closed = OnceLock::new();
    // Turns the end of the guest's bytes into an error, so that `carry` ends both directions at once. ssh does not use
    // half-closed connections, and would not see the end otherwise, because the shutdown of a pipe does nothing.
    let check_end = async {
        has_closed.get_or_init(|| ());
        Err(io::ErrorKind::UnexpectedEof.into())
    };
    match carry(ssh, greeted.stream, &progress, check_end).await {
        Err(Broken::Guest(_)) if progress.has_client_ended() => Ok(()),
        Err(Broken::Guest(_)) if has_closed.get().is_some() => Err(ServerClosed.into()),
        Err(broken @ Broken::Guest(_)) => Err(reason(broken)),
        _ => Ok(()),
    }
}
