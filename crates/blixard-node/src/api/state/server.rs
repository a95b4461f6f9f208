//! State that all request handlers share, and their access to Raft: read barriers and proposals.

use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;

use blixard_core::{
    Answer, AuditOperation, Change, DataAccess, EndpointId, FeatureLevel, ImageId, NodeId,
    Rejection, RequestKey, VmId, VmName,
};
use tokio::sync::Semaphore;

use super::audit_queue::AuditQueue;
use super::copies::{self, Outdated};
use super::departure::Departure;
use super::liveness::Liveness;
use super::open_consoles::Consoles;
use super::tunnels::Tunnels;
use super::uploads::Uploads;
use super::vm_versions::VmVersions;
use crate::api::messages::request::{Freshness, RequestContext};
use crate::api::messages::response::EncodedJson;
use crate::availability::Availability;
use crate::catalogs::Catalogs;
use crate::dashboard::Dashboard;
use blixard_agent::agent::Agent;
use blixard_agent::network::{DomainProxy, GuestNetwork};
use blixard_agent::transfers::Transfers;
use blixard_api::Fault;
use blixard_blobs::Images;
use blixard_consensus::Raft;
use blixard_hypervisor::VmDriver;
use blixard_runtime::clock;
use blixard_runtime::metrics::Metrics;
use blixard_sharing::documents::Documents;
use blixard_sharing::shares::Shares;
use blixard_storage::{Runner, Storage};
use blixard_telemetry::history::History;
use blixard_telemetry::logs::Logs;
use blixard_telemetry::notify::Notifier;
use blixard_transport::{PeerAddress, Transport};

/// Most requests that use backup targets at once. The thread of each stays blocked while a network file system does not
/// answer.
const TARGET_REQUESTS_MAX: usize = 16;

/// State that all request handlers share. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) inner: Arc<Inner>,
}

/// Services that request handlers use, and the number of this node.
pub(crate) struct ApiServices {
    pub(crate) me: NodeId,
    pub(crate) raft: Raft,
    pub(crate) transport: Transport,
    pub(crate) images: Images,
    pub(crate) documents: Documents,
    pub(crate) transfers: Transfers,
    pub(crate) shares: Shares,
    pub(crate) catalogs: Catalogs,
    pub(crate) agent: Agent,
    pub(crate) storage: Storage,
    pub(crate) runner: Runner,
    pub(crate) downloads: super::downloads::Downloads,
    pub(crate) availability: Availability,
    pub(crate) network: GuestNetwork,
    pub(crate) proxy: DomainProxy,
    pub(crate) driver: Arc<dyn VmDriver>,
    /// True if the last periodic check has reached a leader.
    pub(crate) contact: tokio::sync::watch::Receiver<bool>,
    pub(crate) liveness: Liveness,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) history: History,
    pub(crate) logs: Logs,
    pub(crate) notifier: Notifier,
    pub(crate) dashboard: Option<Dashboard>,
    pub(crate) host_checks: HostChecks,
    pub(crate) departure: Departure,
}

/// Inputs for the checks of this host.
#[derive(Clone)]
pub(crate) struct HostChecks {
    pub(crate) data_dir: PathBuf,
    pub(crate) probe: crate::doctor::HostProbe,
}

pub(crate) struct Inner {
    services: ApiServices,
    /// Uploaded blobs that are not yet part of an image or a share.
    pub(crate) uploads: Uploads,
    /// Actions for clients that wait to be recorded in the audit trail.
    audit_queue: AuditQueue,
    pub(crate) consoles: Consoles,
    pub(crate) tunnels: Tunnels,
    /// A request holds this lock from its read of the state until it has recorded the list of VMs. So an older list
    /// never replaces a newer one.
    pub(crate) vm_versions: Arc<tokio::sync::Mutex<VmVersions>>,
    /// Limits the threads that wait for a backup target at once.
    pub(crate) target_requests: Arc<Semaphore>,
}

impl Deref for Inner {
    type Target = ApiServices;

    fn deref(&self) -> &ApiServices {
        &self.services
    }
}

impl Server {
    pub(crate) fn new(services: ApiServices) -> Self {
        let audit_queue = AuditQueue::new(services.raft.clone());
        Self {
            inner: Arc::new(Inner {
                services,
                uploads: Uploads::default(),
                audit_queue,
                consoles: Consoles::default(),
                tunnels: Tunnels::default(),
                vm_versions: Arc::default(),
                target_requests: Arc::new(Semaphore::new(TARGET_REQUESTS_MAX)),
            }),
        }
    }

    /// Returns the addresses of up to `max` nodes for a ticket, this node first.
    pub(crate) fn addresses(&self, max: usize) -> Vec<PeerAddress> {
        let me = self.inner.transport.address();
        let others = self.inner.raft.read(|state| {
            let others = state
                .nodes
                .values()
                .filter(|node| node.endpoint != me.endpoint)
                .take(max.saturating_sub(1));
            others.map(copies::address_of).collect::<Vec<_>>()
        });
        std::iter::once(me).chain(others).collect()
    }

    /// Waits until reads on this node see every write that was acknowledged before. Does not wait if the caller accepts
    /// stale data.
    pub(crate) async fn read_barrier(&self, freshness: Freshness) -> Result<(), Fault> {
        if !freshness.stale {
            self.inner.raft.barrier().await?;
        }
        Ok(())
    }

    /// Builds a response from the state and its index on another thread. It may take seconds in a large cluster.
    pub(crate) async fn long_response<T: serde::Serialize + Send + 'static>(
        &self,
        look: impl FnOnce(&blixard_core::State, u64) -> Result<T, Fault> + Send + 'static,
    ) -> Result<EncodedJson, Fault> {
        let value = self
            .inner
            .raft
            .read_slowly(look)
            .await
            .map_err(anyhow::Error::from)??;
        Ok(
            blixard_runtime::tasks::blocking(move || EncodedJson::of(&value))
                .await
                .map_err(anyhow::Error::from)?,
        )
    }

    /// Returns the earlier answer if this request was already carried out, or a fault if its id belongs to another
    /// request. Handlers call this before they look up objects by name: an object that the first try removed no longer
    /// exists, and must not be reported as missing.
    pub(crate) fn earlier_answer(&self, context: RequestContext) -> Option<Result<Answer, Fault>> {
        let request = RequestKey {
            id: context.id?,
            content: context.content,
        };
        Some(
            self.inner
                .raft
                .read(|state| state.answer_to(request))?
                .map_err(Fault::from),
        )
    }

    /// Proposes a change in the name of the caller. A grant or revocation holds on this node when this returns.
    pub(crate) async fn change(
        &self,
        context: RequestContext,
        change: Change,
    ) -> Result<Answer, Fault> {
        // A leader of an older release cannot decode a command of a later level, so it could not say why it fails.
        let raft = &self.inner.raft;
        if raft.read(|state| state.check_level(&change)).is_err() {
            // This node may not have applied the latest level yet.
            raft.barrier().await?;
            raft.read(|state| state.check_level(&change))?;
        }

        let command = context.command(change)?;
        let answer = raft.propose(&command).await??;
        if let Some(outdated) = Outdated::by(&command.change) {
            self.update_copies(outdated, context.caller.0);
        }
        Ok(answer)
    }

    /// Updates the copies of the state after a change by `caller` that this node has applied.
    fn update_copies(&self, outdated: Outdated, caller: EndpointId) {
        let ApiServices {
            raft,
            transport,
            documents,
            ..
        } = &self.inner.services;
        match outdated {
            // The caller has changed its own role. An update of the access list with a lower role would close the
            // caller's connection, and lose the answer. The change holds anyway, because each request checks the role
            // in the replicated state.
            Outdated::Client(key) if key == caller => {}
            Outdated::Client(key) => copies::update_client(raft, transport, key),
            Outdated::Clients => copies::update_clients(raft, transport),
            Outdated::Passes => copies::update_passes(raft, transport),
            Outdated::Members => {
                copies::update_members(raft, transport, true);
                copies::update_document_peers(raft, documents, transport.id(), &[]);
            }
        }
    }

    /// Describes an image on this node for the audit trail: the name of the image and the number of the node.
    pub(crate) fn image_here(&self, image: ImageId) -> String {
        let name = self
            .inner
            .raft
            .read(|state| state.images.get(&image).map(|image| image.name.clone()));
        let name = name.map_or_else(|| image.short(), |name| name.to_string());
        format!("{name} node={}", self.inner.me)
    }

    /// Records in the audit trail that this node did something for a client.
    pub(crate) fn record(&self, client: EndpointId, operation: AuditOperation, object: String) {
        tracing::info!(client = %client.short(), %operation, object, "carried out a request of a client");
        let node = self.inner.me;
        let change = Change::RecordDeed {
            node,
            client,
            deed: operation,
            object,
        };
        self.inner.audit_queue.push(node, change);
    }

    /// Records in the audit trail that this node has let a client read or destroy data. Below feature level 4, only the
    /// node's log has that.
    pub(crate) fn record_access(&self, client: EndpointId, access: DataAccess) {
        tracing::info!(client = %client.short(), %access, "gave a client access to data");
        let needs_entry = self.inner.raft.read(|state| {
            state.level >= FeatureLevel::FOURTH
                && !state.audit.has_session(client, &access, clock::now())
        });
        if needs_entry {
            let node = self.inner.me;
            let change = Change::RecordAccess {
                node,
                client,
                access,
            };
            self.inner.audit_queue.push(node, change);
        }
    }

    /// Like [`Self::record_access`], for a VM that is known by its id.
    pub(crate) fn record_access_to(
        &self,
        client: EndpointId,
        vm: VmId,
        access: fn(VmName) -> DataAccess,
    ) {
        let raft = &self.inner.raft;
        if let Some(name) = raft.read(|state| Some(state.vms.get(&vm)?.name.clone())) {
            self.record_access(client, access(name));
        }
    }
}

pub(crate) fn endpoint_of(server: &Server, node: NodeId) -> Result<EndpointId, Fault> {
    let key = server
        .inner
        .raft
        .read(|state| state.nodes.get(&node).map(|node| node.endpoint));
    Ok(key.ok_or(Rejection::UnknownNode(node))?)
}
