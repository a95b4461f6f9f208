//! Words the end of a tunnel to a guest, for `vm forward` and for ssh.

use anyhow::anyhow;
use blixard_transport::tunnel::{Broken, Cut};

/// Explains why a tunnel broke.
pub(crate) fn reason(broken: Broken) -> anyhow::Error {
    match broken {
        Broken::Guest(error) => match Cut::of(&error) {
            Some(cut @ Cut::Refused) => {
                anyhow!("{cut}: no server listens on this port of its network address")
            }
            Some(cut) => cut.into(),
            None if error.kind() == std::io::ErrorKind::NotConnected => {
                anyhow::Error::from(error).context("the host no longer answers")
            }
            None => anyhow!("the guest accepts no more data"),
        },
        other => anyhow::Error::from(other).context("the local program has left"),
    }
}
