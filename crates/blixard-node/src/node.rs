//! Composition root: creates the modules of a node, connects them, and stops them in reverse order. No other module
//! knows all of them.

mod claim;
mod core_services;
mod data_dir;
mod enter;
mod explain;
mod guests;
mod hellos;
mod host_name;
mod hypervisor;
mod join_targets;
mod key_lookups;
mod leave;
mod membership;
mod number;
mod paths;
mod persistent_connections;
mod record;
mod relays;
mod services;
mod signals;
mod tasks;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
mod upkeep;
mod watchdog;
mod work;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};
use blixard_core::{ClusterId, NodeId};

use crate::api::join::JoinRefusal;
use crate::api::state::copies;
use crate::availability::Availability;
use crate::config::NodeConfig;
use crate::http::{self, Stage};
use blixard_agent::transfers::Transfers;
use blixard_api::user::UserState;
use blixard_runtime::damage::Damage;
use blixard_telemetry::logs::Logs;
use blixard_transport::{KEY_LOST, Registry, Ticket, load_or_create_key};
use claim::Claim;
use core_services::CoreServices;
use data_dir::DataDir;
use enter::JoinContext;
pub use explain::{Asked, Finding, JoinPlan, explain_join};
use guests::kill_guests;
pub use hypervisor::examine_host;
pub use number::choose_node_id;
use record::{offered_in, record};
use services::Services;
use signals::Signals;
use tasks::Tasks;
use upkeep::ThisNode;

/// Folder in which the driver keeps the VMs.
const VMS_DIR: &str = "vms";
/// Folder of the stored log.
const LOGS_DIR: &str = "logs";
/// Maximum time for which a starting node waits for a leader before it reports that it is ready.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(10);

/// Reason why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The cluster refused to admit it.
    #[error("the cluster refused this node")]
    Refused(#[source] JoinRefusal),
    /// The data directory belongs to another node or another cluster.
    #[error("{0}")]
    OtherOwner(String),
    /// The cluster has removed this node.
    #[error(
        "node {0} was removed from its cluster: start it with an empty data directory to join anew"
    )]
    Removed(NodeId),
    /// A file in the data directory is damaged or missing.
    #[error(transparent)]
    Damaged(Damage),
    /// Any other failure.
    #[error(transparent)]
    Failed(anyhow::Error),
}

impl From<anyhow::Error> for StartError {
    fn from(error: anyhow::Error) -> Self {
        match error.downcast::<Damage>() {
            Ok(damage) => Self::Damaged(damage),
            Err(error) => Self::Failed(error),
        }
    }
}

/// Reason why a running node ended by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ended {
    /// The cluster removed it, or it left.
    Removed(NodeId),
    /// A failure prevents it from continuing.
    Failed(String),
    /// Its cluster is being recovered with this node, which must shut down and start again for that.
    Recovers,
}

/// Running node.
pub struct Node {
    tasks: Tasks,
    core: CoreServices,
    transfers: Transfers,
    availability: Availability,
    signals: Signals,
    registry: PathBuf,
    cluster: ClusterId,
    logs: Logs,
    // The last field is dropped last, so that the lock is held until everything else is dropped.
    data: Arc<DataDir>,
}

impl Node {
    /// Starts a node and returns when it is a member of its cluster and admits the clients. There is no time limit for
    /// joining.
    ///
    /// # Errors
    /// Fails as described by [`StartError`].
    pub async fn start(config: NodeConfig, user: UserState) -> Result<Self, StartError> {
        Self::start_with_tools(config, user, None).await
    }

    /// Like [`Self::start`]. With `tools`, the node's dashboard can also download and convert images.
    ///
    /// # Errors
    /// Fails as described by [`StartError`].
    pub async fn start_with_tools(
        config: NodeConfig,
        user: UserState,
        tools: Option<blixard_ui::ImageTools>,
    ) -> Result<Self, StartError> {
        let data = Arc::new(DataDir::open(&config.data_dir)?);
        let ticket: Option<Ticket> = match &config.join {
            Some(text) => Some(text.parse().context("read the ticket given with --join")?),
            None => None,
        };
        if let Err(refused) = enter::check_membership(&data, &config, ticket.as_ref()) {
            if matches!(refused, StartError::Removed(_)) {
                // The process that learned of the removal may have ended before it had killed all guests.
                kill_guests(&hypervisor::driver(&config, &data.join(VMS_DIR))?).await;
            }
            return Err(refused);
        }
        let key_path = data.join("node.key");
        let is_in_use = data.membership()?.is_some();
        if is_in_use && !key_path.exists() {
            return Err(StartError::Damaged(Damage::missing(&key_path, KEY_LOST)));
        }
        let key = load_or_create_key(&key_path)?;
        let claim = Claim::take(key.id())?;
        let logs = Logs::open(&data.join(LOGS_DIR), config.logs.max_mib << 20)?;
        logs.capture();
        // On the heap, because these futures are large, and callers put them into their own.
        let core = Box::pin(CoreServices::open(&config, &data, key, is_in_use)).await?;
        let starting = Self::start_with(
            core.clone(),
            config,
            data,
            logs,
            claim,
            (user, tools),
            ticket,
        );
        match Box::pin(starting).await {
            Ok(node) => Ok(node),
            Err(error) => {
                core.close().await;
                Err(error)
            }
        }
    }

    /// Opens the other services, enters the cluster, and returns when the node is ready.
    async fn start_with(
        core: CoreServices,
        config: NodeConfig,
        data: Arc<DataDir>,
        logs: Logs,
        claim: Claim,
        (user, tools): (UserState, Option<blixard_ui::ImageTools>),
        ticket: Option<Ticket>,
    ) -> Result<Self, StartError> {
        let mut tasks = Tasks::new(core.metrics.clone());
        // This task only holds the claim until the node stops.
        tasks.keep("claim", &Arc::new(claim), |_| std::future::pending());
        let http_listener = http::listen(config.bind).await?;
        relays::start_own(&config, &core.transport, &mut tasks).await?;
        let services = Services::open(config, data, core, logs, tools).await?;
        services.start_tasks(&mut tasks, http_listener);
        services.accept_connections();

        let me = tokio::select! {
            entered = enter_cluster(&services, &user, ticket.as_ref()) => entered?,
            // Joining has no time limit, and cannot succeed after a failure of the endpoint.
            end = services.signals.ended() => return Err(start_error(end)),
        };
        services.start_member_tasks(&mut tasks, &me);
        wait_for_membership(&me, &services.signals).await?;

        let registry = become_ready(&services, &me, &user).await?;
        if let Some(limit) = sd_notify::watchdog_enabled() {
            tasks.keep("watchdog", &services.core.metrics, move |metrics| {
                watchdog::feed(metrics, limit)
            });
        }
        let Services {
            core,
            transfers,
            availability,
            signals,
            logs,
            data,
            ..
        } = services;
        Ok(Self {
            tasks,
            core,
            transfers,
            availability,
            signals,
            registry,
            cluster: me.cluster,
            logs,
            data,
        })
    }

    /// Returns the path of the registry file, by which tools on this host find the node.
    pub fn registry(&self) -> &std::path::Path {
        &self.registry
    }

    /// Returns the id of the node's cluster.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Waits until the node ends by itself, and returns the reason.
    pub async fn ended(&self) -> Ended {
        self.signals.ended().await
    }

    /// Stops the modules in the reverse order of their start. Guests keep running under their guards. When this
    /// returns, the next process can use the port and the files.
    pub async fn shutdown(self) {
        tracing::info!("stopping");
        let Self {
            mut tasks,
            core,
            transfers,
            availability,
            logs,
            data,
            ..
        } = self;
        // After a recovery of the cluster, the same process starts the node again. It must not send this message then,
        // because systemd would end it.
        if core.raft.pending_rewrite().is_none() {
            // Without systemd this call does nothing.
            let _ = sd_notify::notify(&[sd_notify::NotifyState::Stopping]);
        }
        availability.prepare_stop().await;
        tasks.end().await;
        drop((tasks, availability));
        tracing::debug!("background tasks have stopped");
        transfers.shutdown().await;
        drop(transfers);
        tracing::debug!("transfers have stopped");
        if core.raft.view().is_leader() {
            core.transfer_leadership().await;
        }
        core.close().await;
        // If the host shuts down, this ends the remaining guests. The agent has stopped by now, so it cannot take their
        // end for a failure.
        let vms = data.path().join(VMS_DIR);
        let _ = blixard_runtime::tasks::blocking(move || {
            blixard_hypervisor::stop_guests_with_host(&vms)
        })
        .await;
        tracing::info!(data_dir = %data.path().display(), "stopped");
        logs.close();
    }
}

/// Makes this node a member of its cluster, and returns its identity there.
async fn enter_cluster(
    services: &Services,
    user: &UserState,
    ticket: Option<&Ticket>,
) -> Result<ThisNode, StartError> {
    let Services {
        config,
        data,
        core: CoreServices {
            transport, raft, ..
        },
        signals,
        ..
    } = services;
    let record = record(config, data, transport)?;
    let architecture = config.guest_architecture();
    let is_new = data.membership()?.is_none();
    let context = JoinContext {
        config,
        data,
        user,
        transport,
        raft,
        record: raft.read(|state| offered_in(state, architecture, record.clone())),
        signals,
    };
    let cluster = context.enter(ticket).await?;
    transport.introduce(cluster, config.id);
    if is_new {
        // The key of a new node is in use nowhere else, so the node may start guests at once.
        guests::start_from(&signals.begin, Instant::now());
    }
    Ok(ThisNode {
        record,
        architecture,
        cluster,
        transport: transport.clone(),
        raft: raft.clone(),
    })
}

/// Waits until this node's own replica shows it as a member. Fails when the node has to end before that.
async fn wait_for_membership(me: &ThisNode, signals: &Signals) -> Result<(), StartError> {
    signals.set_progress("joined the cluster; waiting for its state");
    tokio::select! {
        () = me.is_member() => Ok(()),
        end = signals.ended() => Err(start_error(end)),
    }
}

/// Returns the error of a node that has to end before it has started.
fn start_error(end: Ended) -> StartError {
    match end {
        Ended::Removed(node) => StartError::Removed(node),
        Ended::Failed(reason) => StartError::Failed(anyhow!(reason)),
        Ended::Recovers => StartError::Failed(anyhow!(
            "restart the node, because its cluster is being recovered"
        )),
    }
}

/// Publishes the addresses of this member, waits for a leader, and reports that the node is ready. Returns the path of
/// the registry file.
async fn become_ready(
    services: &Services,
    me: &ThisNode,
    user: &UserState,
) -> anyhow::Result<PathBuf> {
    let Services {
        config,
        data,
        core,
        signals,
        ..
    } = services;
    // Tools connect as soon as they find the node, so the access list and the peers of the documents must be current
    // now. The tasks that update them may be pausing.
    let has_contact = *signals.contact.borrow();
    copies::update_access(&core.raft, &core.transport, has_contact);
    copies::update_document_peers(&core.raft, &core.documents, core.transport.id(), &[]);

    let facts = me.bootstrap();
    me.registry().write(data.path())?;
    let registry = Registry::path(data.path(), config.id);
    if let Err(error) = user.remember_node(&registry) {
        tracing::warn!(
            error = format!("{error:#}"),
            "failed to register this node for its user: commands need --addr"
        );
    }
    signals.stage.send_replace(Stage::Member(facts));
    // The wait for a leader is limited. When most members are down, each node must keep running, so that they can find
    // each other.
    let mut contact = signals.contact.subscribe();
    tokio::select! {
        found = tokio::time::timeout(LEADER_WAIT_MAX, contact.wait_for(|contact| *contact)) => if found.is_err() {
            tracing::warn!("no leader answers: fewer than a majority of the voters may be running");
        },
        // The node was removed while it was down, for example. `Node::ended` returns the reason.
        _ = signals.ended() => return Ok(registry),
    }
    tracing::info!(node = %config.id, cluster = %me.cluster, registry = %registry.display(), "ready");
    // Without systemd this call does nothing and succeeds.
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "failed to notify systemd that the node is ready");
    }
    Ok(registry)
}

/// Sets the cgroup limits of running guests again. Before systemd 254, a stop of the node's service deletes them. A
/// program calls this before anything that may wait or fail, such as [`Node::start`].
pub fn restore_limits(config: &NodeConfig) {
    if let Err(error) = blixard_hypervisor::restore_limits(&config.data_dir.join(VMS_DIR)) {
        tracing::warn!(error, "failed to restore the limits of running VMs");
    }
}
