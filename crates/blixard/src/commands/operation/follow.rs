//! Follows an operation through `blixard-client`, shows its progress, and handles Ctrl-C. All commands that wait for an
//! operation do so here.

use std::collections::BTreeSet;
use std::pin::Pin;

use anyhow::bail;
use blixard_api::{Client, OperationProgress, OperationView};
use blixard_client::Progress;
pub(in crate::commands) use blixard_client::internal::Followed;
use blixard_client::internal::{self, FailureKind};

use crate::commands::vm::wait::Limit;
use crate::failure::{Exit, Failure};
use crate::support::progress::{NodeBar, StatusLine};
use crate::support::{interrupt, output};

/// Waits for operations.
pub(in crate::commands) struct Follower {
    client: Client,
    interrupted: Pin<Box<dyn Future<Output = ()> + Send>>,
    pub(in crate::commands) limit: Option<Limit>,
    /// True if Ctrl-C cancels the operation. Otherwise it ends only the wait.
    pub(in crate::commands) cancels: bool,
    /// True once Ctrl-C has asked for a cancellation, which may have come too late.
    pub(in crate::commands) was_interrupted: bool,
}

impl Follower {
    /// Listens for Ctrl-C, and learns the addresses of all members. Call this before the request that begins the
    /// operation, because the operation may make the answering node go away.
    pub(in crate::commands) async fn start(client: &Client) -> anyhow::Result<Self> {
        let interrupted = Box::pin(interrupt::listen()?);
        let with_members = client.with_members().await;
        Ok(Self {
            client: with_members.unwrap_or_else(|_| client.clone()),
            interrupted,
            limit: None,
            cancels: false,
            was_interrupted: false,
        })
    }

    /// Returns a client that knows all members.
    pub(in crate::commands) fn client(&self) -> &Client {
        &self.client
    }

    /// Waits for the end of an operation, and fails unless it has succeeded.
    pub(in crate::commands) async fn until_success(
        &mut self,
        followed: &Followed,
    ) -> anyhow::Result<OperationView> {
        let view = self.until(followed, |_| false).await?;
        self.check(&view)?;
        Ok(view)
    }

    /// Fails for an operation that has failed, or that waits for a user.
    pub(in crate::commands) fn check(&self, view: &OperationView) -> Result<(), internal::Failure> {
        internal::check_success(view, self.failure_kind())
    }

    /// Returns the exit code for an operation that has not succeeded.
    pub(in crate::commands) fn exit(&self) -> Exit {
        self.failure_kind().into()
    }

    fn failure_kind(&self) -> FailureKind {
        if self.was_interrupted {
            FailureKind::Interrupted
        } else {
            FailureKind::WaitFailed
        }
    }

    /// Waits until an operation has ended, waits for a user, or `is_far_enough`.
    pub(in crate::commands) async fn until(
        &mut self,
        followed: &Followed,
        is_far_enough: fn(&OperationView) -> bool,
    ) -> anyhow::Result<OperationView> {
        let client = &self.client;
        let limit = self.limit.map(Into::into);
        let mut display = Display::default();
        let polled = followed.follow(client, limit, is_far_enough, |progress| {
            display.update(progress)
        });
        let mut polled = std::pin::pin!(polled);
        tokio::select! {
            view = &mut polled => return view,
            () = &mut self.interrupted => {}
        }
        self.interrupted = Box::pin(interrupt::listen()?);
        if !self.cancels {
            bail!(interruption(followed));
        }

        self.was_interrupted = true;
        let cancelled = async {
            // An operation that can no longer be cancelled ends in a moment.
            let _ = followed.cancel(client).await;
            polled.await
        };
        tokio::select! {
            view = cancelled => view,
            () = &mut self.interrupted => bail!(interruption(followed)),
        }
    }
}

fn interruption(followed: &Followed) -> Failure {
    Failure::new(Exit::Interrupted, "interrupted").next_step(followed.advice_to_resume())
}

/// Shows progress on a terminal: as a bar while its bytes are known, and else as a line.
#[derive(Default)]
struct Display {
    line: Option<StatusLine>,
    bar: Option<NodeBar>,
    printed_parts: BTreeSet<String>,
    has_warned: bool,
}

impl Display {
    fn update(&mut self, progress: Progress<'_>) {
        match progress {
            Progress::Operation(view) => self.show(view),
            Progress::Retrying(error) => {
                let error = output::sentence(error);
                self.set(&format!("{error}; retrying"), &OperationProgress::default())
            }
            _ => {}
        }
    }

    fn show(&mut self, view: &OperationView) {
        for part in &view.finished_parts {
            if self.printed_parts.insert(part.clone()) {
                output::note(&format!("done: {}", output::sentence(part)));
            }
        }
        let Some(progress) = &view.progress else {
            return;
        };
        if let Some(warning) = &progress.warning
            && !self.has_warned
        {
            self.has_warned = true;
            output::note(&format!("warning: {}", output::sentence(warning)));
        }
        let label = match &view.vm {
            Some(vm) => format!("VM {vm}: {}", progress.step),
            None => format!("{}: {}", view.description, progress.step),
        };
        self.set(&output::sentence(label), progress);
    }

    fn set(&mut self, label: &str, progress: &OperationProgress) {
        if progress.bytes_total == 0 {
            self.bar = None;
            self.line.get_or_insert_with(StatusLine::start).set(label);
            return;
        }
        self.line = None;
        let bar = self.bar.get_or_insert_with(|| NodeBar::start(label));
        bar.set_label(label);
        bar.set(progress.bytes_done, progress.bytes_total);
    }
}
