//! Table of all requests of the control API, with the least role that may make each of them. Only this table decides it
//! for requests, as [`Change::least_role`](blixard_core::Change::least_role) does for the changes that they write.
//!
//! A route cannot be added without a role. A viewer sees the state and the history of the cluster. An operator also
//! changes vms and images, and accesses their content. An admin also changes the cluster itself, its nodes and its
//! clients.
//!
//! A route with `about` concerns one node. That node calls the handler, and the others forward the request to it.
//!
//! Long because it is a table with a row for each request.

use axum::Router;
use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, on};
use blixard_core::ClientRole::{self, Admin, Operator, Viewer};
use blixard_core::{NodeId, PlannedMove};
use http::Method;
use schemars::SchemaGenerator;

use super::extract::{Inputs, Operation, reader};
use super::forward::Subject::{self, Image, Leader, Node, Transfer, Vm};
use super::forward::{self, Forwarding};
use super::handler::BoxedHandler;
use super::openapi::{DescribeResponse, Document, bytes, json, lines, stream};
use super::state::Server;
use super::{
    audit, backups, cache, catalogs, changes, clients, cluster, compare, console, definitions, doctor, documents,
    events, guests, images, leadership, logins, logs, monitoring, moves, network, notifications, peers, points, queue,
    rate_limits, reach, recovery, relays, replicas, restores, shares, tokens, vms, volumes, what_if,
};
use crate::doctor::Checkup;
use blixard_api::{
    AdjustedView, AuditView, BackupLine, BlobView, CatalogView, ChangeView, ClientView, ClusterView, CollectedView,
    ComparedView, CordonView, CreatedDocumentShare, CreatedShare, CreatedToken, DashboardLinkView, DefinedView,
    DefinitionView, DocumentShareView, DocumentView, DrainView, EntryView, EventView, ExplainView, FailoverView, Fault,
    FaultKind, HistoryView, ImageView, JobView, LanView, LevelView, LimitsView, LogPage, LoginView, MountsView,
    MovePlan, MoveView, NodeCacheView, NodeSharesView, NodeTransfersView, PathsView, PeerView, PingView, PointsView,
    ProgressView, PullView, RecipientView, RecoveryView, RelayedView, ReplicaView, RotationView, TargetView, TokenView,
    VerificationView, VmView, VolumeView, WhatIfView,
};
use blixard_transport::http::Caller;

/// Row of the table.
struct Route {
    rule: Rule,
    handler: MethodRouter<Server>,
    reader: MethodRouter,
    summary: &'static str,
    describe: fn(&mut Operation, &mut SchemaGenerator),
    answer: DescribeResponse,
    /// `None` if the queried node calls the handler.
    forwarding: Option<Forwarding>,
}

/// Request between members.
pub(super) struct MemberRoute {
    pub(super) path: &'static str,
    /// Least role of the client for which the request is made; `None` if a node makes it for itself.
    pub(super) least: Option<ClientRole>,
    pub(super) handler: MethodRouter<Server>,
    pub(super) reader: MethodRouter,
}

/// Role that a request needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// Method of the request.
    pub method: Method,
    /// Path of the request, with the names of its parameters in braces.
    pub path: &'static str,
    /// Least role of a client that may make the request.
    pub least: ClientRole,
}

/// Creates a row of the table. The type of the handler defines the inputs of the request, and `answer` describes its
/// response.
fn route<T: Inputs + 'static>(
    least: ClientRole,
    method: Method,
    path: &'static str,
    handler: impl Handler<T, Server>,
    summary: &'static str,
    answer: DescribeResponse,
) -> Route {
    let filter = MethodFilter::try_from(method.clone()).expect("the methods of this table are those of HTTP");
    let (handler, reader) = (on(filter, BoxedHandler::new(handler)), reader::<T>(filter));
    let rule = Rule { method, path, least };
    Route { rule, handler, reader, summary, describe: T::describe, answer, forwarding: None }
}

impl Route {
    /// Has the node that the request concerns call the handler. Members forward the request to each other at
    /// `member_path`. Nodes of all releases use these paths, so they must not change.
    fn about(self, subject: Subject, member_path: &'static str) -> Self {
        let forwarding = Some(Forwarding { subject, path: self.rule.path, member_path });
        Self { reader: self.reader.route_layer(from_fn(forward::read)), forwarding, ..self }
    }
}

fn table() -> Vec<Route> {
    vec![
        route(Viewer, Method::GET, "/v1/cluster", cluster::show, "Show the cluster.", json::<ClusterView>),
        route(Viewer, Method::GET, "/v1/cluster/level", cluster::level, "Show the feature level.", json::<LevelView>),
        route(
            Admin,
            Method::PUT,
            "/v1/cluster/settings",
            cluster::change_settings,
            "Change the settings of the cluster.",
            json::<ClusterView>,
        ),
        route(
            Admin,
            Method::POST,
            "/v1/cluster/leader",
            leadership::transfer,
            "Transfer the leadership to another voter.",
            json::<NodeId>,
        )
        .about(Leader, "/leader"),
        route(
            Admin,
            Method::GET,
            "/v1/cluster/recovery",
            recovery::show,
            "Plan how the cluster would continue without a majority.",
            json::<RecoveryView>,
        ),
        route(
            Admin,
            Method::POST,
            "/v1/cluster/recovery",
            recovery::recover,
            "Continue the cluster without nodes that are lost for good and were a majority.",
            json::<RecoveryView>,
        ),
        route(
            Admin,
            Method::POST,
            "/v1/cluster/leave",
            cluster::leave,
            "Remove the node that serves the request from the cluster.",
            json::<NodeId>,
        ),
        route(
            Admin,
            Method::POST,
            "/v1/nodes/{node}/remove",
            cluster::remove,
            "Remove a node from the cluster.",
            json::<()>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/peers",
            peers::list,
            "List the other nodes, as a node sees them.",
            json::<Vec<PeerView>>,
        )
        .about(Node, "/peers"),
        route(Viewer, Method::GET, "/v1/peers/{peer}/ping", reach::ping, "Ping a node from another.", json::<PingView>)
            .about(Node, "/peers/{peer}/ping"),
        route(Viewer, Method::GET, "/v1/peers/{peer}/paths", reach::paths, "List a node's paths.", json::<PathsView>)
            .about(Node, "/peers/{peer}/paths"),
        route(Viewer, Method::GET, "/v1/net", doctor::net, "Check a node's network.", json::<Checkup>)
            .about(Node, "/net"),
        route(Operator, Method::GET, "/v1/doctor", doctor::doctor, "Check a node for problems.", json::<Checkup>)
            .about(Node, "/doctor"),
        route(
            Viewer,
            Method::GET,
            "/v1/history",
            monitoring::node_history,
            "Show a node's figures over time.",
            json::<HistoryView>,
        )
        .about(Node, "/history"),
        route(Operator, Method::GET, "/v1/logs", monitoring::log, "Search a node's log.", json::<LogPage>)
            .about(Node, "/logs"),
        route(Viewer, Method::GET, "/v1/changes", changes::watch, "Follow notices of changes.", lines::<ChangeView>),
        route(
            Viewer,
            Method::POST,
            "/v1/dashboard/links",
            monitoring::dashboard_link,
            "Create a link that logs in to a node's dashboard.",
            json::<DashboardLinkView>,
        )
        .about(Node, "/dashboard/links"),
        route(
            Viewer,
            Method::GET,
            "/v1/relayed",
            relays::relayed,
            "Show the keys that relays of the cluster accept.",
            json::<RelayedView>,
        ),
        route(Viewer, Method::GET, "/v1/events", events::list, "List events.", json::<Vec<EventView>>),
        route(Viewer, Method::GET, "/v1/events/watch", events::watch, "Follow events.", lines::<EventView>),
        route(Admin, Method::GET, "/v1/tokens", tokens::list, "List the join tokens.", json::<Vec<TokenView>>),
        route(Admin, Method::POST, "/v1/tokens", tokens::create, "Create a join token.", json::<CreatedToken>),
        route(Admin, Method::DELETE, "/v1/tokens/{token}", tokens::revoke, "Revoke a join token.", json::<()>),
        route(Admin, Method::GET, "/v1/clients", clients::list, "List the clients.", json::<Vec<ClientView>>),
        route(
            Admin,
            Method::PUT,
            "/v1/clients/{client}",
            clients::grant,
            "Grant a role to a client.",
            json::<ClientView>,
        ),
        route(Admin, Method::DELETE, "/v1/clients/{client}", clients::revoke, "Revoke a client.", json::<()>),
        route(
            Admin,
            Method::GET,
            "/v1/recipients",
            notifications::list,
            "List the recipients of notifications.",
            json::<Vec<RecipientView>>,
        )
        .about(Leader, "/recipients"),
        route(Admin, Method::PUT, "/v1/recipients/{name}", notifications::add, "Add a recipient.", json::<()>),
        route(Admin, Method::DELETE, "/v1/recipients/{name}", notifications::remove, "Remove a recipient.", json::<()>),
        route(Admin, Method::POST, "/v1/recipients/{name}/test", notifications::test, "Test a recipient.", json::<()>)
            .about(Leader, "/recipients/{name}/test"),
        route(Admin, Method::GET, "/v1/logins", logins::show, "List guests with an old secret.", json::<RotationView>),
        route(
            Admin,
            Method::POST,
            "/v1/logins/rotate",
            logins::rotate,
            "Replace the login secret.",
            json::<RotationView>,
        ),
        route(Admin, Method::POST, "/v1/logins/report", logins::report, "Report a guest's new secret.", json::<()>),
        route(Viewer, Method::GET, "/v1/audit", audit::list, "List the audit trail.", json::<Vec<AuditView>>),
        route(Viewer, Method::GET, "/v1/audit/watch", audit::watch, "Follow the audit trail.", lines::<AuditView>),
        route(Operator, Method::POST, "/v1/blobs", images::upload, "Upload a blob for an image.", json::<BlobView>),
        route(Viewer, Method::GET, "/v1/images", images::list, "List the images.", json::<Vec<ImageView>>),
        route(
            Operator,
            Method::POST,
            "/v1/images",
            images::add,
            "Create an image from uploaded blobs.",
            json::<ImageView>,
        ),
        route(Viewer, Method::GET, "/v1/images/{name}", images::show, "Show an image.", json::<ImageView>),
        route(
            Operator,
            Method::DELETE,
            "/v1/images/{name}",
            images::delete,
            "Remove an image from the catalog.",
            json::<()>,
        ),
        route(
            Operator,
            Method::GET,
            "/v1/images/{name}/compare",
            compare::compare,
            "Compare an image's disk with that of another.",
            json::<ComparedView>,
        ),
        route(
            Operator,
            Method::GET,
            "/v1/images/{name}/parts/{part}",
            images::export,
            "Read a part of an image.",
            bytes,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/images/{name}/fetch",
            queue::fetch,
            "Fetch an image to a node.",
            json::<NodeId>,
        )
        .about(Transfer, "/transfers/{id}/fetch"),
        route(Operator, Method::POST, "/v1/images/{name}/pin", cache::pin, "Pin an image on a node.", json::<NodeId>)
            .about(Image, "/cache/{id}/pin"),
        route(
            Operator,
            Method::POST,
            "/v1/images/{name}/unpin",
            cache::unpin,
            "Unpin an image on a node.",
            json::<NodeId>,
        )
        .about(Image, "/cache/{id}/unpin"),
        route(
            Operator,
            Method::POST,
            "/v1/images/{name}/verify",
            cache::verify,
            "Verify a node's copy of an image, and repair it if it is damaged.",
            json::<VerificationView>,
        )
        .about(Image, "/cache/{id}/verify"),
        route(
            Viewer,
            Method::GET,
            "/v1/images/{name}/verify",
            cache::verification,
            "Show the running or last verification of a node's copy.",
            json::<VerificationView>,
        )
        .about(Image, "/cache/{id}/verify"),
        route(
            Viewer,
            Method::GET,
            "/v1/cache",
            cache::list,
            "List the image cache of each node, and the next images to be removed.",
            json::<Vec<NodeCacheView>>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/cache/gc",
            cache::collect,
            "Remove the image data of a node that nothing references.",
            json::<CollectedView>,
        )
        .about(Node, "/cache/gc"),
        route(
            Viewer,
            Method::GET,
            "/v1/transfers",
            queue::list,
            "List the transfers to each node.",
            json::<Vec<NodeTransfersView>>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/transfers/{name}/pause",
            queue::pause,
            "Pause a transfer to a node.",
            json::<NodeId>,
        )
        .about(Transfer, "/transfers/{id}/pause"),
        route(
            Operator,
            Method::POST,
            "/v1/transfers/{name}/resume",
            queue::resume,
            "Resume or retry a transfer to a node.",
            json::<NodeId>,
        )
        .about(Transfer, "/transfers/{id}/resume"),
        route(
            Operator,
            Method::POST,
            "/v1/transfers/{name}/cancel",
            queue::cancel,
            "Cancel a requested transfer to a node.",
            json::<NodeId>,
        )
        .about(Transfer, "/transfers/{id}/cancel"),
        route(
            Viewer,
            Method::GET,
            "/v1/transfers/limits",
            rate_limits::limits,
            "Show a node's bandwidth limits for image content.",
            json::<LimitsView>,
        )
        .about(Node, "/transfers/limits"),
        route(
            Operator,
            Method::PUT,
            "/v1/transfers/limits",
            rate_limits::set_limits,
            "Set a node's bandwidth limits for image content.",
            json::<LimitsView>,
        )
        .about(Node, "/transfers/limits"),
        route(
            Viewer,
            Method::GET,
            "/v1/shares",
            shares::list,
            "List the files that each node shares.",
            json::<Vec<NodeSharesView>>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/shares",
            shares::create,
            "Share uploaded files: a listing, and the content that it names.",
            json::<CreatedShare>,
        ),
        route(
            Operator,
            Method::DELETE,
            "/v1/shares/{share}",
            shares::stop,
            "End a share, and the fetches that use it.",
            json::<NodeId>,
        )
        .about(Node, "/shares/{share}"),
        route(
            Viewer,
            Method::GET,
            "/v1/catalogs",
            catalogs::list,
            "List the published images of this cluster and of followed clusters.",
            json::<Vec<CatalogView>>,
        ),
        route(
            Operator,
            Method::PUT,
            "/v1/catalogs/catalog/images/{name}",
            catalogs::publish,
            "Publish an image for clusters with the catalog's ticket.",
            json::<()>,
        ),
        route(
            Operator,
            Method::DELETE,
            "/v1/catalogs/catalog/images/{name}",
            catalogs::withdraw,
            "Withdraw a published image. Clusters that have pulled it keep it.",
            json::<()>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/catalogs/{document}/images/{name}/pull",
            catalogs::pull,
            "Pull an image of a followed cluster, or show the progress of the pull.",
            json::<PullView>,
        ),
        route(Viewer, Method::GET, "/v1/documents", documents::list, "List the documents.", json::<Vec<DocumentView>>),
        route(
            Operator,
            Method::PUT,
            "/v1/documents/{document}",
            documents::create,
            "Create a document, unless it exists.",
            json::<()>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/documents/{document}/shares",
            documents::shares,
            "List the tickets of a document.",
            json::<Vec<DocumentShareView>>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/documents/{document}/shares",
            documents::share,
            "Create a ticket that lets other clusters read a document, or write it too.",
            json::<CreatedDocumentShare>,
        ),
        route(
            Operator,
            Method::DELETE,
            "/v1/documents/{document}/shares/{share}",
            documents::stop_share,
            "Revoke a ticket of a document.",
            json::<()>,
        ),
        route(
            Operator,
            Method::PUT,
            "/v1/documents/{document}/origin",
            documents::join,
            "Join a document of another cluster with its ticket, under a free name.",
            json::<()>,
        ),
        route(
            Operator,
            Method::DELETE,
            "/v1/documents/{document}/origin",
            documents::leave,
            "Leave a document of another cluster, and remove the local replica.",
            json::<()>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/documents/{document}/entries",
            documents::entries,
            "List the keys of a document, with author and time.",
            json::<Vec<EntryView>>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/documents/{document}/watch",
            documents::watch,
            "Follow the keys of a document.",
            lines::<EntryView>,
        ),
        route(Viewer, Method::GET, "/v1/documents/{document}/value", documents::get, "Read the value of a key.", bytes),
        route(
            Operator,
            Method::PUT,
            "/v1/documents/{document}/value",
            documents::set,
            "Write the value of a key, of at most 1 MiB.",
            json::<EntryView>,
        ),
        route(
            Operator,
            Method::DELETE,
            "/v1/documents/{document}/value",
            documents::delete,
            "Delete a key.",
            json::<EntryView>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/definitions",
            definitions::list,
            "List the definitions of the VMs.",
            json::<Vec<DefinitionView>>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/definitions/{name}",
            definitions::show,
            "Show the definition of a VM.",
            json::<DefinitionView>,
        ),
        route(
            Operator,
            Method::PUT,
            "/v1/definitions/{name}",
            definitions::put,
            "Create a VM, or replace its definition.",
            json::<DefinedView>,
        ),
        route(
            Operator,
            Method::DELETE,
            "/v1/definitions/{name}",
            definitions::delete,
            "Delete a VM with its disk, if it has the expected id and revision.",
            json::<()>,
        ),
        route(Viewer, Method::GET, "/v1/vms", vms::list, "List the vms.", json::<Vec<VmView>>),
        route(Operator, Method::POST, "/v1/vms", vms::create, "Create a vm.", json::<VmView>),
        route(Viewer, Method::GET, "/v1/vms/{name}", vms::show, "Show a vm.", json::<VmView>),
        route(Operator, Method::DELETE, "/v1/vms/{name}", vms::delete, "Delete a vm with its disk.", json::<()>),
        route(Operator, Method::POST, "/v1/vms/{name}/start", vms::start, "Start a vm.", json::<VmView>),
        route(Operator, Method::POST, "/v1/vms/{name}/stop", vms::stop, "Stop a vm.", json::<VmView>),
        route(Operator, Method::POST, "/v1/vms/{name}/restart", vms::restart, "Restart a vm.", json::<VmView>),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/explain",
            vms::explain,
            "Explain for each node why the vm can run there or not.",
            json::<ExplainView>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/watch",
            vms::watch,
            "Follow a vm until it is deleted.",
            lines::<VmView>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/logs",
            logs::show,
            "Read the output of the guest's serial console. `x-blixard-log-position` is where it begins.",
            bytes,
        )
        .about(Vm, "/vms/{id}/logs"),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/history",
            monitoring::vm_history,
            "Show a vm's figures over time.",
            json::<HistoryView>,
        )
        .about(Vm, "/vms/{id}/history"),
        route(Operator, Method::GET, "/v1/vms/{name}/console", console::show, "Open the serial console.", stream)
            .about(Vm, "/vms/{id}/console"),
        route(Operator, Method::POST, "/v1/vms/{name}/change", vms::alter, "Change a vm.", json::<VmView>),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/adjust",
            guests::adjust,
            "Apply changes to the guest.",
            json::<AdjustedView>,
        )
        .about(Vm, "/vms/{id}/adjust"),
        route(Operator, Method::POST, "/v1/vms/{name}/login", guests::log_in, "Sign an ssh login.", json::<LoginView>),
        route(Operator, Method::GET, "/v1/vms/{name}/tunnel", guests::port, "Connect to a port of the guest.", stream)
            .about(Vm, "/vms/{id}/tunnel"),
        route(Operator, Method::GET, "/v1/vms/{name}/screen", guests::screen, "Connect to the screen by VNC.", stream)
            .about(Vm, "/vms/{id}/screen"),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/points",
            points::show,
            "List the snapshots and jobs of a VM.",
            json::<PointsView>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/progress",
            points::progress,
            "Show the progress of a VM's job.",
            json::<ProgressView>,
        )
        .about(Vm, "/vms/{id}/progress"),
        route(
            Operator,
            Method::PUT,
            "/v1/vms/{name}/snapshots/{snapshot}",
            points::create,
            "Begin a snapshot.",
            json::<JobView>,
        ),
        route(
            Operator,
            Method::DELETE,
            "/v1/vms/{name}/snapshots/{snapshot}",
            points::delete,
            "Delete a snapshot. The job frees its space.",
            json::<JobView>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/snapshots/{snapshot}/restore",
            points::restore,
            "Begin to replace the disk of a stopped VM by a snapshot.",
            json::<JobView>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/clone",
            points::clone,
            "Create a stopped copy of a VM.",
            json::<JobView>,
        ),
        route(
            Operator,
            Method::GET,
            "/v1/vms/{name}/disk",
            points::export,
            "Read the parts of a VM's disk or volume that differ from its image, as frames.",
            bytes,
        )
        .about(Vm, "/vms/{id}/disk"),
        route(Operator, Method::POST, "/v1/vms/{name}/backups", backups::create, "Begin a backup.", json::<JobView>),
        route(
            Viewer,
            Method::GET,
            "/v1/targets",
            backups::targets,
            "List the targets for backups.",
            json::<Vec<TargetView>>,
        ),
        route(
            Admin,
            Method::PUT,
            "/v1/targets/{target}",
            backups::add_target,
            "Add a target for backups, or replace its credentials.",
            json::<()>,
        ),
        route(
            Admin,
            Method::DELETE,
            "/v1/targets/{target}",
            backups::remove_target,
            "Remove a target. Its backups stay.",
            json::<()>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/targets/{target}/backups",
            backups::list,
            "List the backups on a target.",
            lines::<BackupLine>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/targets/{target}/verify",
            backups::verify,
            "Read all content of backups, and report their damage.",
            lines::<BackupLine>,
        ),
        route(
            Admin,
            Method::DELETE,
            "/v1/targets/{target}/backups/{backup}",
            backups::delete,
            "Delete a backup. The answer is a job if the node of the backup's VM does that.",
            json::<Option<JobView>>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/targets/{target}/backups/{backup}/image",
            restores::import_image,
            "Import the image of a backup, unless the cluster has it.",
            lines::<BackupLine>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/targets/{target}/backups/{backup}/restore",
            restores::restore,
            "Begin to restore a backup whose image the cluster has.",
            json::<JobView>,
        ),
        route(Viewer, Method::GET, "/v1/volumes", volumes::list, "List the volumes.", json::<Vec<VolumeView>>),
        route(Viewer, Method::GET, "/v1/volumes/{volume}", volumes::show, "Show a volume.", json::<VolumeView>),
        route(
            Operator,
            Method::PUT,
            "/v1/volumes/{volume}",
            volumes::put,
            "Create or change a volume.",
            json::<VolumeView>,
        ),
        route(
            Operator,
            Method::DELETE,
            "/v1/volumes/{volume}",
            volumes::delete,
            "Delete a volume that no VM has.",
            json::<()>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/mounts",
            volumes::mounts,
            "Ask a guest where it has mounted a volume.",
            json::<MountsView>,
        )
        .about(Vm, "/vms/{id}/mounts"),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/unplug",
            volumes::unplug,
            "Take a volume that the VM no longer lists from its guest, even while it is mounted.",
            json::<()>,
        )
        .about(Vm, "/vms/{id}/unplug"),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/replicas",
            replicas::of_vm,
            "Show the ages of a VM's replicas.",
            json::<Vec<ReplicaView>>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/volumes/{volume}/replicas",
            replicas::of_volume,
            "Show the ages of a volume's replicas.",
            json::<Vec<ReplicaView>>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/failover",
            replicas::fail_over_vm,
            "Continue a VM from one of its replicas.",
            json::<FailoverView>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/volumes/{volume}/failover",
            replicas::fail_over_volume,
            "Continue a detached volume from one of its replicas.",
            json::<FailoverView>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/cluster/what-if",
            what_if::show,
            "Show what the loss of nodes would do to their VMs.",
            json::<WhatIfView>,
        ),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/move",
            moves::begin,
            "Move a VM to another node.",
            json::<MovePlan>,
        ),
        route(Viewer, Method::GET, "/v1/vms/{name}/move", moves::show, "Show the move of a VM.", json::<MoveView>),
        route(Operator, Method::DELETE, "/v1/vms/{name}/move", moves::cancel, "Cancel the move of a VM.", json::<()>),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/suspend",
            vms::suspend,
            "Save the memory of a guest, and end it. The next start continues it.",
            json::<VmView>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/cluster/cordons",
            moves::cordons,
            "List the cordoned nodes, as the queried node knows them.",
            json::<Vec<CordonView>>,
        ),
        route(Admin, Method::PUT, "/v1/nodes/{node}/cordon", moves::cordon, "Cordon or drain a node.", json::<()>),
        route(
            Admin,
            Method::DELETE,
            "/v1/nodes/{node}/cordon",
            moves::uncordon,
            "End the cordon of a node.",
            json::<()>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/nodes/{node}/drain",
            moves::drain_plan,
            "Show what a drain of a node has to move.",
            json::<DrainView>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/cluster/rebalance",
            moves::rebalancing,
            "Plan moves that restore placement rules and even out the load.",
            json::<Vec<PlannedMove>>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/reach",
            network::reach,
            "Say whether a VM may connect to another.",
            json::<blixard_core::Reachability>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/net/router",
            network::router,
            "Show the guests' router on a node.",
            json::<blixard_api::RouterView>,
        )
        .about(Node, "/net/router"),
        route(
            Admin,
            Method::POST,
            "/v1/net/restart",
            network::restart,
            "Replace the guests' router on a node.",
            json::<NodeId>,
        )
        .about(Node, "/net/restart"),
        route(Viewer, Method::GET, "/v1/lans", network::list_lans, "List the LANs.", json::<Vec<LanView>>),
        route(Admin, Method::PUT, "/v1/lans/{name}", network::put_lan, "Create or change a LAN.", json::<LanView>),
        route(Admin, Method::DELETE, "/v1/lans/{name}", network::delete_lan, "Delete a LAN.", json::<()>),
        route(
            Operator,
            Method::POST,
            "/v1/net/join",
            network::join,
            "Place the client in the private network.",
            json::<blixard_api::JoinedNetworkView>,
        ),
        route(Operator, Method::GET, "/v1/net/tunnel", network::tunnel, "Carry the client's packets.", stream),
    ]
}

/// Returns the role that each request needs, in the order of the table.
pub fn rules() -> Vec<Rule> {
    table().into_iter().map(|route| route.rule).collect()
}

/// Returns the OpenAPI document of the whole table.
pub fn openapi() -> serde_json::Value {
    let mut document = Document::new();
    for Route { rule, summary, describe, answer, forwarding, .. } in table() {
        let least = rule.least.to_string();
        let describe = |operation: &mut Operation, schemas: &mut SchemaGenerator| {
            if let Some(forwarding) = forwarding {
                forwarding.subject.describe(operation, schemas);
            }
            describe(operation, schemas);
        };
        document.add((rule.method.as_str(), rule.path, &least), summary, describe, answer);
    }
    document.finish()
}

/// Returns for each request a route that parses its inputs and does nothing with them.
pub(super) fn readers() -> impl Iterator<Item = (&'static str, MethodRouter)> {
    table().into_iter().map(|route| (route.rule.path, route.reader))
}

/// Returns the requests that members forward to each other.
pub(super) fn forwarded() -> impl Iterator<Item = MemberRoute> {
    table().into_iter().filter_map(|Route { rule, handler, reader, forwarding, .. }| {
        Some(MemberRoute { path: forwarding?.member_path, least: Some(rule.least), handler, reader })
    })
}

/// Returns the router of the whole table.
pub(super) fn all(server: &Server) -> Router<Server> {
    table().into_iter().fold(Router::new(), |router, Route { rule, handler, forwarding, .. }| {
        let handler = match forwarding {
            Some(forwarding) => forwarding.layer(server, handler),
            None => handler,
        };
        let authorize = from_fn_with_state((server.clone(), rule.least), authorize);
        router.route(rule.path, handler.route_layer(authorize))
    })
}

/// Calls the handler if the caller has the required role.
async fn authorize(
    State((server, least)): State<(Server, ClientRole)>,
    request: Request,
    next: Next,
) -> Result<Response, Fault> {
    let caller = request.extensions().get::<Caller>().copied();
    let caller = caller.ok_or_else(|| Fault::new(FaultKind::Forbidden, "the caller is unknown"))?;
    if let Err(fault) = server.check_role(caller.0, least).await {
        let path = request.uri().path();
        tracing::info!(client = %caller.0.short(), method = %request.method(), path, "request forbidden");
        return Err(fault);
    }
    Ok(next.run(request).await)
}
