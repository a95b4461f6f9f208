//! Reader of a VM's console log. It reconnects when a connection is lost.
//!
//! Each answer states the offset at which it begins. The VM's node counts these offsets for the whole life of the VM.
//! So after a lost connection, the log continues at the next byte, through any node that answers. Only the VM's node
//! stores the log: while that node is unreachable, the reader waits for it.

use std::time::Duration;

use blixard_api::{Client, ClientError, FaultKind, LogStart, VmLog};
use blixard_core::VmName;
use bytes::Bytes;
use futures::StreamExt;

use crate::failure::{Exit, Failure};
use crate::support::output;
use crate::support::retry::{RETRY_DELAY, RETRY_TIMEOUT, retry};

/// Reader of one log.
pub(super) struct LogReader<'a> {
    client: Client,
    name: &'a VmName,
    follow: bool,
    /// Offset after the last byte that was read.
    at: u64,
    log: VmLog,
    /// True if the log must be requested again.
    is_lost: bool,
}

impl<'a> LogReader<'a> {
    /// Opens the log. Waits at most `timeout` while it is unreachable.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub(super) async fn open(
        client: &Client,
        name: &'a VmName,
        follow: bool,
        start: LogStart,
        timeout: Duration,
    ) -> Result<Self, ClientError> {
        let mut client = client.clone();
        let what = format!("the log of VM {name}");
        let log = retry(&mut client, timeout, &what, async |client| {
            client.vm_logs(name, follow, start).await
        })
        .await?;
        Ok(Self {
            client,
            name,
            follow,
            at: log.position,
            log,
            is_lost: false,
        })
    }

    /// Returns the offset after the last byte that was read.
    pub(super) fn at(&self) -> u64 {
        self.at
    }

    /// Returns the next piece. Returns `None` at the end of a log that is not followed. A followed log ends with an
    /// error.
    ///
    /// # Errors
    /// Fails when the VM is gone, or no node returns the rest of the log.
    pub(super) async fn next(&mut self) -> anyhow::Result<Option<Bytes>> {
        loop {
            if self.is_lost {
                self.reopen().await?;
            }
            match self.log.content.next().await {
                Some(Ok(piece)) => {
                    self.at += piece.len() as u64;
                    return Ok(Some(piece));
                }
                None if !self.follow => return Ok(None),
                // The node saw the VM disappear. The next answer confirms it.
                None => self.is_lost = true,
                Some(Err(error)) => {
                    self.is_lost = true;
                    let why = output::clean(&error.to_string());
                    output::note(&format!(
                        "lost the connection to the log of VM {} ({why}); reconnecting",
                        self.name
                    ));
                }
            }
        }
    }

    /// Requests the log from the offset where it broke off. Retries for at most [`RETRY_TIMEOUT`].
    async fn reopen(&mut self) -> anyhow::Result<()> {
        let name = self.name;
        let follow = self.follow;
        let start = LogStart::At(self.at);
        tokio::time::sleep(RETRY_DELAY).await;
        let reopened = retry(
            &mut self.client,
            RETRY_TIMEOUT,
            "the rest of the log",
            async |client| client.vm_logs(name, follow, start).await,
        );
        let log = match reopened.await {
            Ok(log) if log.vm != self.log.vm => {
                return Err(ended(name, "another VM now has this name"));
            }
            Ok(log) => log,
            Err(ClientError::Fault(fault)) if fault.kind == FaultKind::NotFound => {
                return Err(ended(name, &fault.message));
            }
            Err(error) if !error.is_passing() => return Err(error.into()),
            Err(error) => {
                let why = output::clean(&format!("{:#}", anyhow::Error::from(error)));
                let message = format!(
                    "lost the log of VM {name}, and no host returned the rest within {RETRY_TIMEOUT:?}: {why}"
                );
                let next_step = "start the VM's host again: the guest may still run, and its log then continues; \
                                 `blixard cluster status` shows which hosts answer";
                return Err(Failure::new(Exit::Unreachable, message)
                    .next_step(next_step)
                    .into());
            }
        };
        if log.position > self.at {
            let missed = log.position - self.at;
            output::note(&format!(
                "[{missed} bytes are missing: the log no longer contains them]"
            ));
        }
        self.at = log.position;
        self.log = log;
        self.is_lost = false;
        Ok(())
    }
}

/// Returns the error that ends a followed log.
fn ended(name: &VmName, why: &str) -> anyhow::Error {
    let message = format!("the log of VM {name} ends here: {why}");
    Failure::new(Exit::NotFound, message)
        .next_step("`blixard events` shows what happened to it")
        .into()
}
