//! Detects that the endpoint has stopped working. iroh neither restarts its tasks nor reports their end, so without
//! this a process would live on, unable to dial or to accept connections.

use iroh::endpoint::transports::{PathSelection, PathSelectionContext, PathSelector};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Transport;
use super::hop::DirectFirst;

/// Packages that run the tasks of the endpoint.
const ENDPOINT_PACKAGES: [&str; 5] = ["iroh", "netwatch", "noq", "noq-proto", "noq-udp"];

/// Each token is cancelled when its task has ended, for any reason.
#[derive(Debug, Default)]
pub(super) struct EndedTasks {
    /// iroh's main task. It also ends when the task of a peer panics.
    main: CancellationToken,
    /// The task that accepts connections. It also ends when the task that reads the sockets does.
    pub(super) acceptor: CancellationToken,
    /// Cancelled when the endpoint is closed on purpose, before its tasks end.
    pub(super) closing: CancellationToken,
}

impl EndedTasks {
    /// Returns the path selector of the endpoint. Only iroh's main task and its children hold the selector, so they
    /// drop it when they end.
    pub(super) fn path_selector(&self) -> impl PathSelector + use<> {
        GuardedSelector {
            _guard: self.main.clone().drop_guard(),
        }
    }
}

#[derive(Debug)]
struct GuardedSelector {
    _guard: DropGuard,
}

impl PathSelector for GuardedSelector {
    fn select(&self, context: &PathSelectionContext<'_>) -> PathSelection {
        DirectFirst.select(context)
    }
}

impl Transport {
    /// Waits until the endpoint has stopped working for good, and returns the reason. [`Transport::close`] is no such
    /// failure.
    pub async fn failed(&self) -> &'static str {
        let EndedTasks {
            main,
            acceptor,
            closing,
        } = &self.inner.ended_tasks;
        let reason = tokio::select! {
            () = main.cancelled() => "the main task of iroh has ended",
            () = acceptor.cancelled() => "it no longer accepts connections",
        };
        if closing.is_cancelled() {
            std::future::pending::<()>().await;
        }
        reason
    }
}

/// Adds a panic hook to the process, and returns a future with the first panic in the code of iroh or its libraries.
/// This also covers the tasks whose end [`Transport::failed`] cannot see, such as those for relays.
pub fn endpoint_panic() -> impl Future<Output = String> {
    let (report, mut reported) = watch::channel(None);
    let previous = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        previous(panic);
        if let Some(location) = panic.location()
            && is_endpoint_source(location.file())
        {
            let text = format!(
                "{} at {location}",
                panic.payload_as_str().unwrap_or("a panic")
            );
            report.send_if_modified(|first| {
                if first.is_some() {
                    return false;
                }
                *first = Some(text);
                true
            });
        }
    }));

    async move {
        let first = reported
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|first| first.clone());
        match first {
            Some(text) => text,
            // Another hook has replaced this one.
            None => std::future::pending().await,
        }
    }
}

/// Returns true for a file of one of [`ENDPOINT_PACKAGES`]. Cargo unpacks a package into the folder `NAME-VERSION`.
fn is_endpoint_source(file: &str) -> bool {
    let folder = file
        .rsplit_once("/src/")
        .and_then(|(package, _)| package.rsplit('/').next());
    let name = folder
        .and_then(|folder| folder.rsplit_once('-'))
        .map(|(name, _)| name);
    name.is_some_and(|name| ENDPOINT_PACKAGES.contains(&name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_packages_of_the_endpoint_count() {
        let counts = |file: &str| {
            is_endpoint_source(&format!("/home/iroh-1/.cargo/registry/src/index/{file}"))
        };
        assert!(
            counts("iroh-1.4.1/src/socket/transports/relay/actor.rs")
                && counts("noq-proto-1.4.0/src/lib.rs")
        );
        assert!(
            !counts("iroh-blobs-0.103.1/src/lib.rs") && !counts("iroh-relay-1.4.1/src/server.rs")
        );
        assert!(!is_endpoint_source("crates/blixard-transport/src/lib.rs"));
    }
}
