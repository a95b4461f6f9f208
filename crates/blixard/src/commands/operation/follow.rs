//! Follows an operation to its end, and shows its progress. All commands that wait for one do so here.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::time::{Duration, Instant};

use anyhow::bail;
use blixard_api::{
    Client, ClientError, ErrorCode, OperationKind, OperationProgress, OperationView,
};
use blixard_core::{FAILING_AFTER_MS, OperationId};

use super::released::ReleasedWork;
use crate::commands::vm::wait::Limit;
use crate::failure::{Exit, Failure};
use crate::support::progress::{NodeBar, StatusLine};
use crate::support::{interrupt, output};

/// First and longest interval at which the operation is read.
const POLL_MIN: Duration = Duration::from_millis(30);
const POLL_MAX: Duration = Duration::from_millis(200);
/// Time for which the cluster or the operation's node may not answer, as during a restart.
const SILENCE_MAX: Duration = Duration::from_secs(90);
/// The same for work that another node takes over. A leader waits for the silent node, and a new leader waits again.
const TAKEOVER_MAX: Duration = Duration::from_millis(3 * FAILING_AFTER_MS);
/// Time for which an obstacle has to last. A new leader counts nodes as silent until they have answered it.
const OBSTACLE_MIN: Duration = Duration::from_secs(3);

/// Operation that a command has begun.
pub(in crate::commands) enum Followed {
    Recorded(OperationId),
    /// Work that a released route has begun. A cluster below feature level 4 has no record of it.
    Released(Option<OperationId>, ReleasedWork),
}

impl From<OperationId> for Followed {
    fn from(id: OperationId) -> Self {
        Self::Recorded(id)
    }
}

impl Followed {
    async fn read(&self, client: &Client) -> Result<OperationView, ClientError> {
        match self {
            Self::Recorded(id) => client.operation(*id).await,
            Self::Released(None, work) => work.view(client).await,
            Self::Released(Some(id), work) => match client.operation(*id).await {
                // The work may have ended before the level rose.
                Err(error) if error.needs_upgrade() || error.code() == ErrorCode::NotFound => {
                    work.view(client).await
                }
                read => read,
            },
        }
    }

    async fn cancel(&self, client: &Client) -> Result<(), ClientError> {
        match self {
            Self::Recorded(id) => client.cancel_operation(*id).await.map(drop),
            Self::Released(_, work) => work.cancel(client).await,
        }
    }

    /// Returns the advice for a command that stops to follow.
    fn way_back(&self) -> String {
        match self {
            Self::Recorded(id) | Self::Released(Some(id), _) => {
                format!("the operation continues: `blixard operation wait {id}` follows it")
            }
            Self::Released(None, _) => "the request continues: see `blixard events`".to_owned(),
        }
    }
}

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
    /// Call this before the request that begins the operation, which may make the answering node go away.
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
    pub(in crate::commands) fn check(&self, view: &OperationView) -> Result<(), Failure> {
        if let Some(obstacle) = view.progress.as_ref().and_then(|it| it.obstacle.as_ref()) {
            let message = format!("the {} waits, because {obstacle}", view.description);
            return Err(Failure::new(Exit::WaitFailed, message).code(ErrorCode::Conflict));
        }
        let Some(cause) = &view.failure else {
            return Ok(());
        };
        let message = format!("the {} has failed: {}", view.description, cause.message);
        let failure = Failure::new(self.exit(), message).code(cause.code);
        Err(match &cause.next_step {
            Some(next_step) => failure.next_step(output::clean(next_step)),
            None => failure,
        })
    }

    /// Returns the exit code for an operation that has not succeeded.
    pub(in crate::commands) fn exit(&self) -> Exit {
        if self.was_interrupted {
            Exit::Interrupted
        } else {
            Exit::WaitFailed
        }
    }

    /// Waits until an operation has ended, waits for a user, or `is_far_enough`.
    pub(in crate::commands) async fn until(
        &mut self,
        followed: &Followed,
        is_far_enough: fn(&OperationView) -> bool,
    ) -> anyhow::Result<OperationView> {
        let interruption = || Failure::new(Exit::Interrupted, "interrupted");
        let client = &self.client;
        let mut polled = std::pin::pin!(poll(client, followed, self.limit, is_far_enough));
        tokio::select! {
            view = &mut polled => return view,
            () = &mut self.interrupted => {}
        }
        self.interrupted = Box::pin(interrupt::listen()?);
        if !self.cancels {
            bail!(interruption().next_step(followed.way_back()));
        }

        self.was_interrupted = true;
        let cancelled = async {
            // An operation that can no longer be cancelled ends in a moment.
            let _ = followed.cancel(client).await;
            polled.await
        };
        tokio::select! {
            view = cancelled => view,
            () = &mut self.interrupted => bail!(interruption().next_step(followed.way_back())),
        }
    }
}

async fn poll(
    client: &Client,
    followed: &Followed,
    limit: Option<Limit>,
    is_far_enough: fn(&OperationView) -> bool,
) -> anyhow::Result<OperationView> {
    let begun = Instant::now();
    let mut heard_at = begun;
    let mut silence_max = SILENCE_MAX;
    let mut unblocked_at = begun;
    let mut wait = POLL_MIN;
    let mut display = Display::default();
    loop {
        tokio::time::sleep(wait).await;
        wait = (wait * 3 / 2).min(POLL_MAX);

        let status = match followed.read(client).await {
            Ok(view) => {
                display.show(&view);
                if matches!(view.kind, OperationKind::Download | OperationKind::Restore) {
                    silence_max = TAKEOVER_MAX;
                }
                let Some(progress) = view.progress.as_ref().filter(|_| !is_far_enough(&view))
                else {
                    return Ok(view);
                };
                if progress.obstacle.is_none() {
                    unblocked_at = Instant::now();
                } else if unblocked_at.elapsed() > OBSTACLE_MIN {
                    return Ok(view);
                }
                if progress.silent_node.is_none() {
                    heard_at = Instant::now();
                }
                format!("the {} has not ended: {}", view.description, progress.step)
            }
            Err(error) if error.is_passing() => {
                unblocked_at = Instant::now();
                display.set(&format!("{error}; retrying"), &OperationProgress::default());
                error.to_string()
            }
            Err(error) => return Err(error.into()),
        };

        let exit = match limit {
            Some(limit) if begun.elapsed() > limit.time => limit.exit,
            _ if heard_at.elapsed() > silence_max => Exit::WaitFailed,
            _ => continue,
        };
        let failure = Failure::new(exit, status).code(ErrorCode::TimedOut);
        bail!(failure.next_step(followed.way_back()));
    }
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
    fn show(&mut self, view: &OperationView) {
        for part in &view.finished_parts {
            if self.printed_parts.insert(part.clone()) {
                output::note(&format!("done: {}", output::clean(part)));
            }
        }
        let Some(progress) = &view.progress else {
            return;
        };
        if let Some(warning) = progress.warning.as_ref().filter(|_| !self.has_warned) {
            self.has_warned = true;
            output::note(&format!("warning: {}", output::clean(warning)));
        }
        let label = match &view.vm {
            Some(vm) => format!("VM {vm}: {}", progress.step),
            None => format!("{}: {}", view.description, progress.step),
        };
        self.set(&label, progress);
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
