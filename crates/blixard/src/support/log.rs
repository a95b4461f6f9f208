//! The log of this process, on standard error and in the data directory of its node.

use std::io::{self, IsTerminal, Write};

use blixard_runtime::secret::without_tickets;
use blixard_runtime::trace::TARGET;
use clap::ValueEnum;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::Layer;
use tracing_subscriber::fmt;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use super::traces::Traces;
use crate::failure::Failure;

/// Variable that selects what is logged, in the syntax of `RUST_LOG`.
pub(crate) const VARIABLE: &str = "BLIXARD_LOG";
/// Default log filter of a node. The node logs its own events. Errors that a library returns are logged once, where the
/// node handles them, so libraries log only errors that they cannot return. Some targets are off because they log in
/// normal operation: iroh for each endpoint that closes, openraft for each request that arrives while it stops, and the
/// DHT every other second while none of its nodes answers.
pub(crate) const NODE_FILTER: &str = "info,iroh=error,iroh::socket::transports::relay=off,iroh::socket::transports::relay::actor=error,iroh_relay=error,iroh_relay::server=off,iroh_blobs=error,noq=error,noq_proto=error,\
                                      noq_udp=error,netwatch=error,n0_mainline=off,\
                                      iroh_mainline_address_lookup=error,openraft=error,\
                                      openraft::progress=warn,openraft::raft::raft_inner=off,hyper=error";

/// Format of a node's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Lines for people, in colour on a terminal unless `NO_COLOR` is set.
    Pretty,
    /// JSON for programs, one object a line.
    Json,
}

/// Writer that leaves out tickets. Each call of `write` gets whole lines, because the log writes them at once.
struct WithoutTickets<W>(W);

impl<W: Write> Write for WithoutTickets<W> {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        self.0
            .write_all(without_tickets(&String::from_utf8_lossy(lines)).as_bytes())?;
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Rewrites a log filter so that its directives for the crate `blixard_node` apply to all of Blixard's crates. In
/// release 0.1.0, that crate had most of their code. The prefix `blixard_` suffices, because a filter matches the
/// beginning of a target.
fn current_targets(filter: &str) -> String {
    let directives: Vec<String> = filter.split(',').map(current_directive).collect();
    directives.join(",")
}

fn current_directive(directive: &str) -> String {
    match directive.trim() {
        "blixard_node" => "blixard_".to_owned(),
        // `warning` is no level. It would be read as the name of a target, which would silence all other targets.
        word if word.eq_ignore_ascii_case("warning") => "warn".to_owned(),
        _ => directive.replace("blixard_node=", "blixard_="),
    }
}

/// Starts the log, and the export of traces if there is one.
///
/// # Errors
/// Fails when the log filter in the environment is invalid.
pub(crate) fn start(
    default_filter: &str,
    format: LogFormat,
    traces: Option<&Traces>,
) -> anyhow::Result<()> {
    let text = match std::env::var(VARIABLE) {
        Ok(text) if !text.is_empty() => current_targets(&text),
        _ => default_filter.to_owned(),
    };
    let filter = EnvFilter::try_new(text).map_err(|error| {
        Failure::usage(format!("{VARIABLE} is not a log filter: {error}")).next_step(format!(
            "write it as in {VARIABLE}=info or {VARIABLE}=warn,blixard_node=debug"
        ))
    })?;
    // Without this, every log line would begin with the exported spans around it.
    let off = format!("{TARGET}=off").parse().expect("a directive");
    let filter = filter.add_directive(off);

    let layer = fmt::layer().with_writer(|| WithoutTickets(io::stderr()));
    let layer = match format {
        LogFormat::Json => layer.json().boxed(),
        LogFormat::Pretty => {
            let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
            layer
                .with_ansi(io::stderr().is_terminal() && !no_color)
                .with_target(false)
                .boxed()
        }
    };
    // `StoredLog` is the log in the data directory. Without a node in this process, it keeps only the first few lines.
    #[cfg(feature = "node")]
    let layer = layer.and_then(blixard_node::StoredLog);
    let log = tracing_subscriber::registry().with(layer.with_filter(filter));
    match traces {
        Some(traces) => log.with(traces.layer()).init(),
        // A layer of `None` would still create all spans that the log filters out.
        None => log.init(),
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn filters_of_release_0_1_0_show_the_lines_of_all_crates() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let file = std::fs::File::create(&path).unwrap();
        let filter = EnvFilter::new(current_targets("off,blixard_node=info"));
        let layer = fmt::layer()
            .with_writer(move || file.try_clone().unwrap())
            .with_filter(filter);
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            tracing::info!(target: "blixard_consensus::leader", "from the leader");
            tracing::info!(target: "iroh::socket", "from a library");
        });
        let log = std::fs::read_to_string(path).unwrap();
        assert!(
            log.contains("from the leader") && !log.contains("from a library"),
            "{log}"
        );
    }

    #[test]
    fn warning_is_a_level() {
        assert_eq!(current_targets("WARNING,iroh=off"), "warn,iroh=off");
    }

    #[test]
    fn log_lines_hide_tickets() {
        let ticket = format!("blixard{}", "a2b3c4d5".repeat(16));
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let file = std::fs::File::create(&path).unwrap();
        let layer = fmt::layer()
            .json()
            .with_writer(move || WithoutTickets(file.try_clone().unwrap()));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            tracing::warn!(
                problem = format!("{ticket:?} is no address"),
                "join refused"
            );
        });
        let log = std::fs::read_to_string(&path).unwrap();
        assert!(
            log.contains("(a ticket)") && log.contains("join refused") && !log.contains("a2b3"),
            "{log}"
        );
    }
}
