//! Table of all requests of the control API, with the least role that may make each of them. Only this table decides it
//! for requests, as [`Change::least_role`](blixard_core::Change::least_role) does for the changes that they write.
//!
//! A route cannot be added without a role. A viewer sees the state and the history of the cluster. An operator also
//! changes vms and images, and accesses their content. An admin also changes the cluster itself, its nodes and its
//! clients.
//!
//! A key that has its role only in a project is refused, unless the row is `scoped`.
//!
//! A route with `about` concerns one node. That node calls the handler, and the others forward the request to it.
//!
//! Long because it is a table with a row for each request.

use blixard_core::ClientRole::{Admin, Operator, Viewer};
use blixard_core::{NodeId, PlannedMove};
use http::Method;

use super::route::Scope::{Listed, Named, Open};
use super::route::{Route, route};
use crate::api::handlers::{
    attachments, audit, backups, batches, cache, catalogs, changes, clients, cluster, compare,
    console, copies, defaults, definitions, devices, doctor, documents, events, guests, images,
    labels, leadership, logins, logs, monitoring, moves, network, notifications, operations, peers,
    points, policies, pools, projects, protections, queue, rate_limits, reach, recovery, relays,
    replicas, restores, shares, sign_on, tokens, trash, vms, volumes, what_if,
};
use crate::api::messages::openapi::{bytes, json, lines, stream};
use crate::api::services::forward::Subject::{Image, Leader, Node, Transfer, Vm};
use crate::doctor::Checkup;
use blixard_api::{
    AdjustedView, AttachmentView, AuditView, BackupLine, BlobView, CatalogView, ChangeView,
    ClientView, ClusterView, CollectedView, ComparedView, CordonView, CreatedDocumentShare,
    CreatedShare, CreatedToken, DashboardLinkView, DefinedView, DefinitionView, DeviceView,
    DocumentShareView, DocumentView, DrainView, EntryView, EventView, ExplainView, FailoverView,
    HistoryView, HostDevicesView, ImageView, JobView, LanView, LevelView, LimitsView, LogPage,
    LoginView, MountsView, MovePlan, MoveView, NodeCacheView, NodeNameView, NodeSharesView,
    NodeTransfersView, OperationView, PathsView, PeerView, PingView, PointsView, PolicyView,
    PoolView, ProbeView, ProgressView, ProjectView, PullView, RecipientView, RecoveryView,
    RelayedView, ReplicaView, RestoredView, RotationView, RuleView, SignOnView, TargetKeyView,
    TargetView, TokenView, TrashView, VerificationView, VmRecoveryView, VmView, VolumeView,
    WhatIfView,
};

pub(crate) fn table() -> Vec<Route> {
    vec![
        route(Viewer, Method::GET, "/v1/cluster", cluster::show, "Show the cluster.", json::<ClusterView>)
            .scoped(Open),
        route(Viewer, Method::GET, "/v1/cluster/level", cluster::level, "Show the feature level.", json::<LevelView>)
            .scoped(Open),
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
            Admin,
            Method::POST,
            "/v1/nodes/{node}/labels",
            labels::change,
            "Assign labels to a node, or remove some.",
            json::<()>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/cluster/names",
            labels::names,
            "List the names of the nodes, as the queried node knows them.",
            json::<Vec<NodeNameView>>,
        )
        .scoped(Open),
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
        route(
            Viewer,
            Method::GET,
            "/v1/usage",
            monitoring::usage,
            "List the resources that VMs use now.",
            json::<Vec<blixard_api::UsageView>>,
        )
        .scoped(Listed),
        route(Operator, Method::GET, "/v1/logs", monitoring::log, "Search a node's log.", json::<LogPage>)
            .about(Node, "/logs"),
        route(Viewer, Method::GET, "/v1/changes", changes::watch, "Follow notices of changes.", lines::<ChangeView>)
            .scoped(Open),
        route(
            Viewer,
            Method::POST,
            "/v1/dashboard/links",
            monitoring::dashboard_link,
            "Create a link that logs in to a node's dashboard.",
            json::<DashboardLinkView>,
        )
        .about(Node, "/dashboard/links")
        .scoped(Open),
        route(
            Viewer,
            Method::GET,
            "/v1/relayed",
            relays::relayed,
            "Show the keys that relays of the cluster accept.",
            json::<RelayedView>,
        ),
        route(Viewer, Method::GET, "/v1/events", events::list, "List events.", json::<Vec<EventView>>)
            .scoped(Listed),
        route(Viewer, Method::GET, "/v1/events/watch", events::watch, "Follow events.", lines::<EventView>)
            .scoped(Listed),
        route(Admin, Method::GET, "/v1/tokens", tokens::list, "List the join tokens.", json::<Vec<TokenView>>),
        route(Admin, Method::POST, "/v1/tokens", tokens::create, "Create a join token.", json::<CreatedToken>),
        route(Admin, Method::DELETE, "/v1/tokens/{token}", tokens::revoke, "Revoke a join token.", json::<()>),
        route(Viewer, Method::GET, "/v1/caller", clients::caller, "Show the client that asks.", json::<ClientView>)
            .scoped(Open),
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
            Method::PUT,
            "/v1/clients/{client}/grants",
            clients::put_grant,
            "Grant a role that may end, or hold for one project.",
            json::<ClientView>,
        ),
        route(
            Admin,
            Method::DELETE,
            "/v1/clients/{client}/grants",
            clients::delete_grant,
            "Revoke the roles of a client in one project, or those for the whole cluster.",
            json::<()>,
        ),
        route(Viewer, Method::GET, "/v1/projects", projects::list, "List the projects.", json::<Vec<ProjectView>>)
            .scoped(Open),
        route(Viewer, Method::GET, "/v1/projects/{project}", projects::show, "Show a project.", json::<ProjectView>)
            .scoped(Open),
        route(
            Admin,
            Method::PUT,
            "/v1/projects/{project}",
            projects::put,
            "Create a project, or replace its definition.",
            json::<ProjectView>,
        ),
        route(Admin, Method::DELETE, "/v1/projects/{project}", projects::delete, "Delete an empty project.", json::<()>),
        route(Admin, Method::GET, "/v1/sign-on", sign_on::show, "Show the identity provider and its rules.", json::<SignOnView>),
        route(Admin, Method::PUT, "/v1/sign-on", sign_on::set, "Set the identity provider.", json::<SignOnView>),
        route(Admin, Method::DELETE, "/v1/sign-on", sign_on::unset, "Remove the identity provider.", json::<SignOnView>),
        route(Admin, Method::POST, "/v1/sign-on/rules", sign_on::add_rule, "Add a rule of single sign-on.", json::<RuleView>),
        route(
            Admin,
            Method::DELETE,
            "/v1/sign-on/rules/{rule}",
            sign_on::remove_rule,
            "Remove a rule of single sign-on, and the roles that it has given.",
            json::<()>,
        ),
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
        route(Operator, Method::POST, "/v1/blobs", images::upload, "Upload a blob for an image.", json::<BlobView>)
            .scoped(Open),
        route(
            Operator,
            Method::POST,
            "/v1/blobs/local",
            images::upload_file,
            "Read a blob from an open file on the node's host.",
            json::<BlobView>,
        )
        .scoped(Open),
        route(Viewer, Method::GET, "/v1/images", images::list, "List the images.", json::<Vec<ImageView>>)
            .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/images",
            images::add,
            "Create an image from uploaded blobs.",
            json::<ImageView>,
        )
        .scoped(Listed),
        route(Viewer, Method::GET, "/v1/images/{name}", images::show, "Show an image.", json::<ImageView>)
            .scoped(Listed),
        route(
            Operator,
            Method::DELETE,
            "/v1/images/{name}",
            images::delete,
            "Remove an image from the catalog.",
            json::<()>,
        )
        .scoped(Listed),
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
        )
        .scoped(Listed),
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
        )
        .scoped(Listed),
        route(
            Viewer,
            Method::GET,
            "/v1/definitions/{name}",
            definitions::show,
            "Show the definition of a VM.",
            json::<DefinitionView>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/defaults",
            defaults::show,
            "Show the definition that a new VM of an image gets.",
            json::<blixard_core::VmDefinition>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/definitions",
            defaults::create,
            "Create a VM with the defaults for its image and system.",
            json::<DefinedView>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::PUT,
            "/v1/definitions/{name}",
            definitions::put,
            "Create a VM, or replace its definition.",
            json::<DefinedView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::DELETE,
            "/v1/definitions/{name}",
            definitions::delete,
            "Delete a VM with its disk, if it has the expected id and revision.",
            json::<()>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vm-batches",
            batches::run,
            "Create, change, start, stop or delete many VMs.",
            json::<Vec<blixard_api::VmStepView>>,
        )
        .scoped(Listed),
        route(Viewer, Method::GET, "/v1/vms", vms::list, "List the vms.", json::<Vec<VmView>>)
            .scoped(Listed),
        route(
            Viewer,
            Method::GET,
            "/v1/vm-changes",
            vms::changes,
            "List the VMs that have changed, as the queried node knows them.",
            json::<blixard_api::VmChangesView>,
        )
        .scoped(Listed),
        route(Operator, Method::POST, "/v1/vms", vms::create, "Create a vm.", json::<VmView>)
            .scoped(Listed),
        route(Viewer, Method::GET, "/v1/vms/{name}", vms::show, "Show a vm.", json::<VmView>)
            .scoped(Named),
        route(Operator, Method::DELETE, "/v1/vms/{name}", vms::delete, "Delete a vm with its disk.", json::<()>)
            .scoped(Named),
        route(Operator, Method::POST, "/v1/vms/{name}/start", vms::start, "Start a vm.", json::<VmView>)
            .scoped(Named),
        route(Operator, Method::POST, "/v1/vms/{name}/stop", vms::stop, "Stop a vm.", json::<VmView>)
            .scoped(Named),
        route(Operator, Method::POST, "/v1/vms/{name}/restart", vms::restart, "Restart a vm.", json::<VmView>)
            .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/explain",
            vms::explain,
            "Explain for each node why the vm can run there or not.",
            json::<ExplainView>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/watch",
            vms::watch,
            "Follow a vm until it is deleted.",
            lines::<VmView>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/logs",
            logs::show,
            "Read the output of the guest's serial console. `x-blixard-log-position` is where it begins.",
            bytes,
        )
        .about(Vm, "/vms/{id}/logs")
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/history",
            monitoring::vm_history,
            "Show a vm's figures over time.",
            json::<HistoryView>,
        )
        .about(Vm, "/vms/{id}/history")
        .scoped(Named),
        route(Operator, Method::GET, "/v1/vms/{name}/console", console::show, "Open the serial console.", stream)
            .about(Vm, "/vms/{id}/console")
            .scoped(Named),
        route(Operator, Method::POST, "/v1/vms/{name}/change", vms::alter, "Change a vm.", json::<VmView>)
            .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/adjust",
            guests::adjust,
            "Apply changes to the guest.",
            json::<AdjustedView>,
        )
        .about(Vm, "/vms/{id}/adjust")
        .scoped(Named),
        route(Operator, Method::POST, "/v1/vms/{name}/login", guests::log_in, "Sign an ssh login.", json::<LoginView>)
            .scoped(Named),
        route(Operator, Method::GET, "/v1/vms/{name}/tunnel", guests::port, "Connect to a port of the guest.", stream)
            .about(Vm, "/vms/{id}/tunnel")
            .scoped(Named),
        route(Operator, Method::GET, "/v1/vms/{name}/screen", guests::screen, "Connect to the screen by VNC.", stream)
            .about(Vm, "/vms/{id}/screen")
            .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/points",
            points::show,
            "List the snapshots and jobs of a VM.",
            json::<PointsView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::DELETE,
            "/v1/vms/{name}/jobs",
            points::cancel,
            "Cancel the snapshots and backups of a VM that are in progress.",
            json::<()>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/progress",
            points::progress,
            "Show the progress of a VM's job.",
            json::<ProgressView>,
        )
        .about(Vm, "/vms/{id}/progress")
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/attachments",
            attachments::list,
            "List the snapshots and backups that the guest of a VM has as read-only disks.",
            json::<Vec<AttachmentView>>,
        )
        .about(Vm, "/vms/{id}/attachments")
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/attachments",
            attachments::attach,
            "Begin to give a running guest the disks of a snapshot or backup, until it ends.",
            json::<AttachmentView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::DELETE,
            "/v1/vms/{name}/attachments/{point}",
            attachments::detach,
            "Begin to take the disks of a snapshot or backup from a guest, also if it has them mounted.",
            json::<()>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::PUT,
            "/v1/vms/{name}/snapshots/{snapshot}",
            points::create,
            "Begin a snapshot.",
            json::<JobView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::DELETE,
            "/v1/vms/{name}/snapshots/{snapshot}",
            points::delete,
            "Delete a snapshot. The job frees its space.",
            json::<JobView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/snapshots/{snapshot}/restore",
            points::restore,
            "Begin to replace the disk of a stopped VM by a snapshot.",
            json::<JobView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/clone",
            points::clone,
            "Create a stopped copy of a VM.",
            json::<JobView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::GET,
            "/v1/vms/{name}/disk",
            points::export,
            "Read the parts of a VM's disk or volume that differ from its image, as frames.",
            bytes,
        )
        .about(Vm, "/vms/{id}/disk")
        .scoped(Named),
        route(Operator, Method::POST, "/v1/vms/{name}/backups", backups::create, "Begin a backup.", json::<JobView>)
            .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/targets",
            backups::targets,
            "List the targets for backups.",
            json::<Vec<TargetView>>,
        )
        .scoped(Listed),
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
            Admin,
            Method::POST,
            "/v1/targets/{target}/probe",
            backups::probe_target,
            "Write and delete an object on a target, and report why retention would free no space.",
            json::<ProbeView>,
        ),
        route(
            Admin,
            Method::GET,
            "/v1/targets/{target}/key",
            backups::export_key,
            "Read the key that encrypts the backups on a target.",
            json::<TargetKeyView>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/targets/{target}/backups",
            backups::list,
            "List the backups on a target.",
            lines::<BackupLine>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/targets/{target}/verify",
            backups::verify,
            "Read all content of backups, and report their damage.",
            lines::<BackupLine>,
        )
        .scoped(Listed),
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
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/targets/{target}/backups/{backup}/restore",
            restores::restore,
            "Begin to restore a backup whose image the cluster has.",
            json::<JobView>,
        )
        .scoped(Listed),
        route(Viewer, Method::GET, "/v1/operations", operations::list, "List operations.", json::<Vec<OperationView>>)
            .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/operations",
            operations::begin,
            "Begin a restore, a rebalancing, the detachment of a volume, or the download of an image.",
            json::<OperationView>,
        )
        .scoped(Listed),
        route(
            Viewer,
            Method::GET,
            "/v1/operations/{operation}",
            operations::show,
            "Show an operation with its progress.",
            json::<OperationView>,
        )
        .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/operations/{operation}/cancel",
            operations::cancel,
            "Cancel an operation. That of a drain needs the role admin.",
            json::<OperationView>,
        )
        .scoped(Listed),
        route(Viewer, Method::GET, "/v1/trash", trash::list, "List the trash of all nodes.", json::<TrashView>)
            .scoped(Listed),
        route(
            Operator,
            Method::POST,
            "/v1/trash/restore",
            trash::restore,
            "Restore a VM or volume from the trash.",
            json::<RestoredView>,
        )
        .scoped(Listed),
        route(Operator, Method::POST, "/v1/trash/empty", trash::empty, "Delete entries of the trash.", json::<TrashView>)
            .scoped(Listed),
        route(Operator, Method::POST, "/v1/vms/{name}/purge", trash::purge_vm, "Delete a VM without the trash.", json::<()>)
            .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/volumes/{volume}/purge",
            trash::purge_volume,
            "Delete a volume that no VM has, without the trash.",
            json::<()>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/nodes/{node}/losses",
            cluster::losses,
            "Say what the forced removal of a node would give up.",
            json::<Vec<String>>,
        ),
        route(
            Viewer,
            Method::POST,
            "/v1/ended-protections",
            protections::ended,
            "Say which protections some changes would end. Changes nothing.",
            json::<Vec<String>>,
        )
        .scoped(Listed),
        route(Viewer, Method::GET, "/v1/policies", policies::list, "List the policies.", json::<Vec<PolicyView>>)
            .scoped(Listed),
        route(Viewer, Method::GET, "/v1/policies/{policy}", policies::show, "Show a policy.", json::<PolicyView>)
            .scoped(Named),
        route(
            Operator,
            Method::PUT,
            "/v1/policies/{policy}",
            policies::put,
            "Create a policy, or replace it.",
            json::<PolicyView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::DELETE,
            "/v1/policies/{policy}",
            policies::delete,
            "Delete a policy. Its VMs keep their replicas, backups and snapshots.",
            json::<()>,
        )
        .scoped(Named),
        route(Viewer, Method::GET, "/v1/pools", pools::list, "List the pools of all hosts.", json::<Vec<PoolView>>)
            .scoped(Open),
        route(
            Admin,
            Method::PUT,
            "/v1/pools/{pool}",
            pools::put,
            "Add a pool to a host. The dry run of a new pool answers with `null`.",
            json::<Option<PoolView>>,
        )
        .about(Node, "/pools/{pool}"),
        route(
            Admin,
            Method::DELETE,
            "/v1/pools/{pool}",
            pools::delete,
            "Remove a pool from a host. Its files stay.",
            json::<()>,
        ),
        route(
            Viewer,
            Method::GET,
            "/v1/devices",
            devices::list,
            "List the named devices of all hosts.",
            json::<Vec<DeviceView>>,
        )
        .scoped(Listed),
        route(
            Admin,
            Method::GET,
            "/v1/host-devices",
            devices::find,
            "List the USB and PCI devices that a host has now.",
            json::<HostDevicesView>,
        )
        .about(Node, "/host-devices"),
        route(
            Admin,
            Method::PUT,
            "/v1/devices/{device}",
            devices::put,
            "Name a device of a host, so that VMs can get it.",
            json::<DeviceView>,
        )
        .about(Node, "/devices/{device}"),
        route(
            Admin,
            Method::DELETE,
            "/v1/devices/{device}",
            devices::delete,
            "Remove the name of a device from a host.",
            json::<()>,
        ),
        route(Viewer, Method::GET, "/v1/volumes", volumes::list, "List the volumes.", json::<Vec<VolumeView>>)
            .scoped(Listed),
        route(Viewer, Method::GET, "/v1/volumes/{volume}", volumes::show, "Show a volume.", json::<VolumeView>)
            .scoped(Named),
        route(
            Operator,
            Method::PUT,
            "/v1/volumes/{volume}",
            volumes::put,
            "Create or change a volume.",
            json::<VolumeView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::DELETE,
            "/v1/volumes/{volume}",
            volumes::delete,
            "Delete a volume that no VM has.",
            json::<()>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/mounts",
            volumes::mounts,
            "Ask a guest where it has mounted a volume.",
            json::<MountsView>,
        )
        .about(Vm, "/vms/{id}/mounts")
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/unplug",
            volumes::unplug,
            "Take a volume that the VM no longer lists from its guest, even while it is mounted.",
            json::<()>,
        )
        .about(Vm, "/vms/{id}/unplug")
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/vms/{name}/replicas",
            replicas::of_vm,
            "Show the ages of a VM's replicas.",
            json::<Vec<ReplicaView>>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/volumes/{volume}/replicas",
            replicas::of_volume,
            "Show the ages of a volume's replicas.",
            json::<Vec<ReplicaView>>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/failover",
            replicas::fail_over_vm,
            "Continue a VM from one of its replicas.",
            json::<FailoverView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/recover",
            copies::recover,
            "List the copies of a VM whose disks are lost, and continue from one of them.",
            json::<VmRecoveryView>,
        )
        .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/volumes/{volume}/failover",
            replicas::fail_over_volume,
            "Continue a detached volume from one of its replicas.",
            json::<FailoverView>,
        )
        .scoped(Named),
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
        )
        .scoped(Named),
        route(Viewer, Method::GET, "/v1/vms/{name}/move", moves::show, "Show the move of a VM.", json::<MoveView>)
            .scoped(Named),
        route(Operator, Method::DELETE, "/v1/vms/{name}/move", moves::cancel, "Cancel the move of a VM.", json::<()>)
            .scoped(Named),
        route(
            Operator,
            Method::POST,
            "/v1/vms/{name}/suspend",
            vms::suspend,
            "Save the memory of a guest, and end it. The next start continues it.",
            json::<VmView>,
        )
        .scoped(Named),
        route(
            Viewer,
            Method::GET,
            "/v1/cluster/cordons",
            moves::cordons,
            "List the cordoned nodes, as the queried node knows them.",
            json::<Vec<CordonView>>,
        )
        .scoped(Open),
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
        )
        .scoped(Named),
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
        route(Viewer, Method::GET, "/v1/subnet", network::subnet, "Show the guests' subnet.", json::<blixard_api::SubnetView>)
            .scoped(Open),
        route(Admin, Method::PUT, "/v1/subnet", network::put_subnet, "Choose the guests' subnet.", json::<blixard_api::SubnetView>),
        route(Viewer, Method::GET, "/v1/lans", network::list_lans, "List the LANs.", json::<Vec<LanView>>)
            .scoped(Listed),
        route(Admin, Method::PUT, "/v1/lans/{name}", network::put_lan, "Create or change a LAN.", json::<LanView>),
        route(Admin, Method::DELETE, "/v1/lans/{name}", network::delete_lan, "Delete a LAN.", json::<()>),
        route(
            Operator,
            Method::POST,
            "/v1/net/join",
            network::join,
            "Place the client in the private network.",
            json::<blixard_api::JoinedNetworkView>,
        )
        .scoped(Open),
        route(Operator, Method::GET, "/v1/net/tunnel", network::tunnel, "Carry the client's packets.", stream)
            .scoped(Open),
    ]
}
