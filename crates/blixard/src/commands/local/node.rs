//! `blixard node`: runs a node in this process until a signal stops it.

mod backoff;

use anyhow::anyhow;
use blixard_api::user::UserState;
use blixard_core::{NodeId, Rejection};
use blixard_node::config::NodeConfig;
use blixard_node::{Ended, JoinRefusal, Node, StartError, choose_node_id, restore_limits};
use blixard_runtime::tasks;
use blixard_transport::{Registry, endpoint_panic};
use clap::Args;
use futures::FutureExt;

use super::config::{self, NodeSettings};
use crate::commands::image::dashboard::tools_of_node;
use crate::failure::{Exit, Failure, exit_of};
use crate::support::interrupt::StopSignals;
use crate::support::log::{self, LogFormat};
use crate::support::output;
use crate::support::traces::Traces;
use backoff::StartBackoff;

/// Arguments of `blixard node`.
#[derive(Debug, Args)]
pub(in crate::commands) struct NodeArgs {
    #[command(flatten)]
    settings: NodeSettings,
    /// Select the format of the log on standard error. BLIXARD_LOG selects what is logged, as in BLIXARD_LOG=debug.
    #[arg(long, value_name = "FORMAT", value_enum, default_value_t = LogFormat::Pretty, env = "BLIXARD_LOG_FORMAT")]
    log_format: LogFormat,
}

/// Runs the node.
pub(in crate::commands) async fn run(args: NodeArgs) -> anyhow::Result<()> {
    let backoff = StartBackoff::of_this_service();
    let result = run_until_ended(args, &backoff).await;

    // The systemd unit does not restart the node after these exit codes. So an operator makes the next start, which
    // should not wait.
    let exit = match &result {
        Ok(()) => Exit::Success,
        Err(error) => exit_of(error),
    };
    if matches!(
        exit,
        Exit::Success | Exit::Usage | Exit::JoinRefused | Exit::ForeignData | Exit::Removed
    ) {
        backoff.reset();
    }
    result
}

/// Reads the settings and starts the log. Returns the settings, true if they name the node's number, and the traces.
fn prepare(args: &NodeArgs) -> anyhow::Result<(NodeConfig, bool, Option<Traces>)> {
    let (config, has_id) = config::of_node(&args.settings)?;
    let name = if has_id {
        format!("node {}", config.id)
    } else {
        format!("node at {}", config.bind)
    };
    let traces = Traces::of_node(&config.tracing, name)
        .map_err(|error| Failure::usage(format!("{error:#}")))?;
    log::start(log::NODE_FILTER, args.log_format, traces.as_ref())?;

    restore_limits(&config);
    Ok((config, has_id, traces))
}

async fn run_until_ended(args: NodeArgs, backoff: &StartBackoff) -> anyhow::Result<()> {
    let mut signals = StopSignals::listen()?;
    // An error of `prepare` is returned only after the backoff. Otherwise systemd would restart the failing node
    // without any delay.
    let prepared = prepare(&args);
    tokio::select! {
        () = backoff.wait() => {}
        name = signals.received() => {
            tracing::info!("{name} received before the node had started");
            return Ok(());
        }
    }

    // Dropping `traces` after the node has stopped sends the remaining spans.
    let (config, has_id, traces) = prepared?;
    let mut panicked = std::pin::pin!(
        endpoint_panic().map(|text| format!("the network endpoint has panicked: {text}"))
    );
    let (node, id) = tokio::select! {
        started = start(config, has_id, UserState::locate()?) => started.map_err(start_failure)?,
        reason = &mut panicked => return Err(anyhow!(reason).context("start the node")),
        // Joining waits for as long as the other nodes are unreachable. An aborted start leaves no more behind than a
        // crash would, and the next start continues from that.
        name = signals.received() => {
            tracing::info!("{name} received before the node had started");
            return Ok(());
        }
    };
    if matches!(args.log_format, LogFormat::Pretty) {
        output::note(&next_steps(&node, id));
    }
    tasks::spawn(backoff.clone().reset_when_stable());

    let ended = tokio::select! {
        ended = node.ended() => Some(ended),
        reason = panicked => Some(Ended::Failed(reason)),
        name = signals.received() => {
            tracing::info!("{name} received");
            None
        }
    };
    tokio::select! {
        () = node.shutdown() => {}
        // A second signal means that the user does not want to wait for an orderly stop.
        name = signals.received() => tracing::warn!("{name} received while stopping: exiting at once"),
    }

    match ended {
        None => Ok(()),
        Some(Ended::Recovers) => {
            tracing::info!("restarting node {id} to finish the recovery of its cluster");
            drop(traces);
            backoff.reset();
            // This replaces the current process, so a service manager does not notice the restart.
            let error = blixard_hypervisor::reexec();
            Err(anyhow!(error).context(
                "restart this node to finish the recovery of its cluster: start it by hand",
            ))
        }
        Some(Ended::Removed(id)) => Err(removed(format!(
            "node {id} is no longer part of the cluster"
        ))),
        Some(Ended::Failed(reason)) => Err(anyhow!("node {id} failed: {reason}")),
    }
}

/// Starts the node. Without `has_id`, it takes the number of its data directory, or a free one.
async fn start(
    mut config: NodeConfig,
    has_id: bool,
    user: UserState,
) -> Result<(Node, NodeId), StartError> {
    if !has_id {
        config.id = choose_node_id(&config, &user).await?;
    }
    loop {
        let tools = Some(tools_of_node());
        let started = Node::start_with_tools(config.clone(), user.clone(), tools).await;
        config.id = match started {
            // Another node has taken the number meanwhile.
            Err(StartError::Refused(JoinRefusal::Rejected(Rejection::NodeIdTaken(_))))
                if !has_id =>
            {
                choose_node_id(&config, &user).await?
            }
            // An earlier run of this node was admitted under this number, and ended before it had stored the number.
            Err(StartError::Refused(JoinRefusal::Rejected(Rejection::NodeKnownAs(id))))
                if !has_id =>
            {
                id
            }
            started => return Ok((started?, config.id)),
        };
    }
}

fn next_steps(node: &Node, id: NodeId) -> String {
    let addresses = Registry::read(node.registry())
        .map(|registry| registry.address().addresses)
        .unwrap_or_default();
    let at = match addresses.first() {
        Some(address) => format!(" at {address}"),
        None => String::new(),
    };
    format!(
        "Node {id} is ready{at}.\n  Get a shell in a new VM: blixard run debian\n  Add a host:              blixard cluster token create"
    )
}

fn removed(message: String) -> anyhow::Error {
    let next_step = "to join again, start it with an empty data directory and a ticket";
    Failure::new(Exit::Removed, message)
        .next_step(next_step)
        .into()
}

fn is_about_invalid_value(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<blixard_core::Rejection>()
        .is_some_and(|rejection| rejection.explain().class == blixard_core::RefusalClass::Invalid)
}

fn start_failure(error: StartError) -> anyhow::Error {
    match error {
        StartError::Refused(refusal) => Failure::new(
            Exit::JoinRefused,
            format!("the cluster refused this node: {refusal}"),
        )
        .into(),
        StartError::OtherOwner(message) => Failure::new(Exit::ForeignData, message).into(),
        StartError::Removed(id) => removed(format!("node {id} was removed from its cluster")),
        StartError::Damaged(damage) => damage.into(),
        // Only the settings of a new cluster can be invalid.
        StartError::Failed(error) if is_about_invalid_value(&error) => {
            Failure::usage(format!("start the node: {error:#}")).into()
        }
        StartError::Failed(error) => error.context("start the node"),
    }
}
