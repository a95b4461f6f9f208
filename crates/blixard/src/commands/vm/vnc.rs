//! `blixard vm screen`: offers a guest's screen to VNC viewers on this host, behind a password.
//!
//! Every user and guest of this host reaches its loopback address. So the command itself speaks the handshake of RFB
//! (RFC 6143) with each viewer, and opens a tunnel only for one that knows the password. QEMU asks for none.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use blixard_api::{Client, ClientError, FaultKind};
use blixard_core::{VmName, VmPhase};
use blixard_transport::tunnel::{Socket, Stream};
use des::Des;
use des::cipher::{BlockCipherEncrypt, KeyInit};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::forward::{listen, pass, serve};
use crate::failure::{Exit, Failure};
use crate::support::{interrupt, output};

/// First port of VNC, which is display 0, and the number of displays that are tried.
const VNC_PORT: u16 = 5900;
const VNC_DISPLAYS: usize = 100;
const VERSION: &[u8; 12] = b"RFB 003.008\n";
/// Security types: without a password, and with one.
const SECURITY_NONE: u8 = 1;
const SECURITY_PASSWORD: u8 = 2;
/// Characters of a password: none that look alike. The protocol uses only eight, which gives 46 bits.
const ALPHABET: &[u8] = b"abcdefghijkmnpqrstuvwxyzABCDEFGHJKLMNPQRSTUVWXYZ23456789";
/// Time limit of a viewer's handshake, during which its user types the password.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(300);
/// Wait before a wrong password is refused. With the limit of connections it allows 1024 guesses a second.
const REFUSAL_DELAY: Duration = Duration::from_secs(1);
/// Time limit of the handshake with QEMU.
const GUEST_TIMEOUT: Duration = Duration::from_secs(30);

type Password = [u8; 8];

/// Offers the screen until Ctrl-C.
pub(super) async fn run(client: &Client, name: &VmName, port: Option<u16>) -> anyhow::Result<()> {
    let client = &client.with_members().await?;
    check_screen(client, name).await?;
    let ports = if port.is_some() { 1 } else { VNC_DISPLAYS };
    let listener = listen(
        (Ipv4Addr::LOCALHOST, port.unwrap_or(VNC_PORT)).into(),
        ports,
    )?;

    let password = new_password()?;
    let interrupted = interrupt::listen()?;
    let address = listener.local_addr()?;
    let text = String::from_utf8_lossy(&password);
    output::note(&format!(
        "open vnc://{address} in a VNC viewer, with the password {text}; Ctrl-C ends"
    ));
    let target = format!("the screen of VM {name}");
    tokio::select! {
        _ = serve(listener, target, |viewer| serve_viewer(client, name, viewer, password)) => Ok(()),
        () = interrupted => Ok(()),
    }
}

/// Connects a viewer to the guest's screen, once the viewer has proved that it knows the password.
async fn serve_viewer(
    client: &Client,
    name: &VmName,
    mut viewer: Socket,
    password: Password,
) -> anyhow::Result<()> {
    let checked = timeout(LOGIN_TIMEOUT, check_password(&mut viewer, password)).await;
    checked.map_err(|_| anyhow!("the viewer has sent no password in time"))??;

    let mut screen = Stream::new(client.tunnel_to_screen(name).await?.into_inner());
    timeout(GUEST_TIMEOUT, greet_qemu(&mut screen))
        .await
        .map_err(|_| anyhow!("the VM does not answer"))??;
    pass(viewer, screen).await
}

/// Opens a trial tunnel, so that an error that would hit every viewer is reported at once.
async fn check_screen(client: &Client, name: &VmName) -> anyhow::Result<()> {
    let Err(error) = client.tunnel_to_screen(name).await else {
        return Ok(());
    };
    if matches!(&error, ClientError::Fault(fault) if fault.kind == FaultKind::Conflict)
        && client
            .vm(name)
            .await
            .is_ok_and(|vm| vm.phase == VmPhase::Running.word() && !vm.options.screen)
    {
        let next_step =
            format!("run `blixard vm set {name} --screen`, then `blixard vm restart {name}`");
        bail!(
            Failure::new(Exit::Conflict, format!("VM {name} has no screen")).next_step(next_step)
        );
    }
    Err(error.into())
}

fn new_password() -> anyhow::Result<Password> {
    let mut password = Password::default();
    for character in &mut password {
        let number = getrandom::u32().map_err(|error| anyhow!("generate a password: {error}"))?;
        *character = ALPHABET[number as usize % ALPHABET.len()];
    }
    Ok(password)
}

/// Returns the answer of a viewer that knows the password.
fn response(password: Password, mut challenge: [u8; 16]) -> [u8; 16] {
    // All viewers reverse the bits of each byte, although the RFC does not say so.
    let cipher = Des::new(&password.map(u8::reverse_bits).into());
    for block in challenge.as_chunks_mut::<8>().0 {
        cipher.encrypt_block(block.into());
    }
    challenge
}

/// Speaks the server's part of the handshake, up to the viewer's first message for the screen.
async fn check_password(
    viewer: &mut (impl AsyncRead + AsyncWrite + Unpin),
    password: Password,
) -> anyhow::Result<()> {
    viewer.write_all(VERSION).await?;
    let mut version = [0; 12];
    viewer
        .read_exact(&mut version)
        .await
        .context("read the viewer's version")?;
    ensure!(
        version.starts_with(b"RFB 003."),
        "the program is no VNC viewer"
    );

    // Every other version counts as 3.3, in which the server alone chooses the security type.
    if [VERSION, b"RFB 003.007\n"].contains(&&version) {
        // Offers a list of one security type.
        viewer.write_all(&[1, SECURITY_PASSWORD]).await?;
        let chosen = viewer
            .read_u8()
            .await
            .context("read the viewer's security type")?;
        ensure!(chosen == SECURITY_PASSWORD, "the viewer offers no password");
    } else {
        viewer.write_u32(SECURITY_PASSWORD.into()).await?;
    }

    let mut challenge = [0; 16];
    let mut answer = [0; 16];
    getrandom::fill(&mut challenge).map_err(|error| anyhow!("generate a challenge: {error}"))?;
    viewer.write_all(&challenge).await?;
    viewer
        .read_exact(&mut answer)
        .await
        .context("read the viewer's password")?;
    // This comparison need not take constant time, because no challenge is used twice. In the result that follows, 0
    // means success and 1 means failure.
    if answer == response(password, challenge) {
        return Ok(viewer.write_u32(0).await?);
    }

    tokio::time::sleep(REFUSAL_DELAY).await;
    let reason = "the password is wrong";
    viewer.write_u32(1).await?;
    if version == *VERSION {
        viewer
            .write_all(&[&(reason.len() as u32).to_be_bytes(), reason.as_bytes()].concat())
            .await?;
    }
    viewer.shutdown().await?;
    bail!(reason)
}

/// Speaks the viewer's part of the handshake with QEMU.
async fn greet_qemu(screen: &mut Stream) -> anyhow::Result<()> {
    let mut version = [0; 12];
    screen.read_exact(&mut version).await?;
    screen
        .write_all(&[&VERSION[..], &[SECURITY_NONE]].concat())
        .await?;

    let mut types = vec![0; screen.read_u8().await?.into()];
    screen.read_exact(&mut types).await?;
    ensure!(
        types.contains(&SECURITY_NONE) && screen.read_u32().await? == 0,
        "the VM's screen refuses viewers"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_response_is_that_of_a_real_viewer() {
        // Recorded from vncsnapshot 1.2a.
        let expected = 0x516d_ad5f_7e78_4ec6_f988_15eb_a886_ff38_u128.to_be_bytes();
        assert_eq!(response(*b"Secret23", *b"0123456789abcdef"), expected);
    }
}
