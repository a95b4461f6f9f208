//! Gives each variant of [`Rejection`] its code, message and next step.
//!
//! Below feature level 5, the record of a failed restore stores such a message, so the messages stay as they were released.

use std::fmt;

use crate::explanation::Explanation;
use crate::{ErrorCode, RefusalClass, Rejection, Text, text};

const NEW_TICKET: &str = "make a new one with `blixard cluster token create`";

impl Rejection {
    /// Returns the class, the code, the message and the next step. A sentence of an earlier release has only the general
    /// code of its class, and no next step.
    #[doc(hidden)]
    pub fn explain(&self) -> Explanation {
        match self {
            Self::Refused(refusal) => refusal.explain(),
            Self::Invalid(sentence) => Explanation::invalid(sentence.as_str()),
            Self::NotAllowed(sentence) => Explanation::not_allowed(sentence.as_str()),
            Self::Impossible(sentence) => conflict(sentence.as_str()),
            Self::OverQuota(sentence) => Explanation::new(ErrorCode::OverQuota, sentence.as_str())
                .in_class(RefusalClass::OverQuota),

            // The cluster, and requests to it.
            Self::NoCluster => conflict("the cluster has not been created yet"),
            Self::ClusterExists(cluster) => conflict(format!("the cluster {cluster} exists already")),
            Self::RequestIdTaken => Explanation::new(ErrorCode::RequestIdTaken, "another request had this id")
                .then("give each request an id of its own"),
            Self::LimitReached { what, limit } => Explanation::new(
                ErrorCode::LimitReached,
                format!("the cluster has {limit} {what} already, which is the limit"),
            )
            .with_hint("delete those that are no longer needed"),

            // Tickets and members.
            Self::UnknownToken(token) => Explanation::not_found(format!("no token {token} is known"))
                .then("make one with `blixard cluster token create`"),
            Self::WrongSecret => conflict("the ticket's secret is wrong")
                .then("make a new ticket with `blixard cluster token create`"),
            Self::TokenExpired => conflict("the ticket has expired").then(NEW_TICKET),
            Self::TokenUsedUp => conflict("the ticket has been used up").then(NEW_TICKET),
            Self::TokenRevoked => conflict("the ticket was revoked").then(NEW_TICKET),
            Self::TokenMissing => conflict("a node that is not a member needs a ticket")
                .then("make one with `blixard cluster token create`"),
            // These two are about the number itself, so they mention no host.
            Self::NodeIdTaken(node) => conflict(format!("node {node} is already in the cluster with another key"))
                .then("choose another --id"),
            Self::NodeKnownAs(node) => conflict(format!("this node is already in the cluster as node {node}"))
                .then(format!("start it with --id {node}")),
            Self::NodeRemoved => conflict("this node was removed from the cluster")
                .then("start it with an empty data directory to join anew"),
            Self::UnknownNode(node) => Explanation::not_found(format!("there is no node {node} in the cluster"))
                .with_hint("`blixard host list` shows the hosts"),
            Self::LastNode(node) => conflict(text!("{node} is the only node of the cluster", node)),
            Self::NodeHasVms { node, vms } => Explanation::new(
                ErrorCode::NodeHasVms,
                text!("{node} has vms placed on it ({vms})", node),
            )
            .then("delete them, or use --force to give up their disks")
            // The advice in the message is older than the drain.
            .with_hint(text!(
                "`blixard host drain {node:#}` migrates them to other hosts; if the host is dead, run `blixard vm recover --host {node:#}`",
                node
            )),
            Self::NodeHasLastCopy { node, images } => conflict(text!("{node} holds the last copy of {images}", node))
                .then("wait for the copy elsewhere, or use --force to give it up"),

            // Clients, projects and rules.
            Self::LastAdmin => conflict("this is the only admin")
                .then("make another client admin first with `blixard client grant`"),
            Self::UnknownClient => Explanation::not_found("no such client key")
                .with_hint("`blixard client list` shows the keys"),
            Self::UnknownProject(project) => Explanation::not_found(format!("there is no project named {project}"))
                .then("see `blixard project list`"),
            Self::ProjectNameTaken(project) => name_taken(format!("a project named {project} exists already"))
                .then(format!("`blixard project set {project}` changes it")),
            Self::UnknownRule(rule) => Explanation::not_found(format!("there is no rule {rule}"))
                .then("see `blixard sso list`"),

            // Images.
            Self::ImageNameTaken(image) => name_taken(format!("an image named {image} exists with other content"))
                .then("choose another name, or delete it first"),
            Self::ImageKnownAs(image) => conflict(format!("the same image is in the catalog as {image}"))
                .with_hint(format!("use image {image}")),
            Self::UnknownImage => Explanation::not_found("there is no such image")
                .with_code(ErrorCode::ImageNotFound)
                .with_hint("`blixard image list` shows the images"),
            Self::ImageInUse { image, vms } => Explanation::new(ErrorCode::InUse, format!("image {image} is used by {vms}"))
                .then("delete them first"),
            Self::CopyNeeded { image, node, reason } => conflict(text!("{node} keeps its copy of image {image}: {reason}", node)),

            // VMs.
            Self::VmNameTaken(vm) => name_taken(format!("a vm named {vm} exists already"))
                .with_hint("choose another name"),
            Self::UnknownVm => Explanation::not_found("there is no such vm")
                .with_code(ErrorCode::VmNotFound)
                .with_hint("`blixard vm list` shows the VMs"),
            Self::VmDeleting(vm) => conflict(format!("vm {vm} is being deleted")),
            Self::StaleEpoch { epoch } => conflict(format!("the placement is stale: the vm is at epoch {epoch}")),
            Self::AlreadyPlaced(node) => conflict(text!("the vm is placed on {node} already", node)),
            Self::DoesNotFit { node, reason } => Explanation::new(
                ErrorCode::DoesNotFit,
                text!("{node} cannot carry the vm: {reason}", node),
            )
            .with_hint("`blixard vm explain NAME` shows what each node lacks"),
            Self::StaleRevision { vm, revision } => Explanation::new(
                ErrorCode::StaleRevision,
                format!("VM {vm} was changed since it was read, and has revision {revision}"),
            )
            .then("read it again"),
            Self::VmProtected(vm) => Explanation::new(ErrorCode::Protected, format!("VM {vm} is locked"))
                .then(format!("`blixard vm set {vm} --locked=off` allows its deletion")),

            // Policies and notifications.
            Self::UnknownPolicy(policy) => Explanation::not_found(format!("there is no policy named {policy}"))
                .then("see `blixard policy list`"),
            Self::PolicyNameTaken(policy) => name_taken(format!("a policy named {policy} exists already"))
                .then(format!("`blixard policy set {policy}` changes it")),
            Self::StalePolicy(policy) => Explanation::new(ErrorCode::StaleRevision, format!("policy {policy} was changed meanwhile"))
                .then("read it again, and repeat the change"),
            Self::RecipientNameTaken(recipient) => name_taken(format!("a recipient named {recipient} exists already"))
                .then("choose another name with --name, or remove it first"),
            Self::UnknownRecipient(recipient) => Explanation::not_found(format!("there is no recipient named {recipient}"))
                .then("see `blixard notify list`"),

            // Storage and devices.
            Self::UnknownTarget(target) => Explanation::not_found(format!("there is no target named {target}"))
                .then("see `blixard backup target list`"),
            Self::UnknownSnapshot { vm, snapshot } => Explanation::not_found(format!("VM {vm} has no snapshot {snapshot}"))
                .then(format!("see `blixard vm snapshot list {vm}`")),
            Self::UnknownVolume(volume) => Explanation::not_found(format!("there is no volume named {volume}"))
                .then("see `blixard volume list`"),
            Self::NotAttached { vm, point } => Explanation::not_found(format!("{point} is not attached to VM {vm}"))
                .then(format!("see `blixard backup attachments {vm}`")),
            Self::UnknownPool(node, pool) => Explanation::not_found(text!("{node} has no pool named {pool}", node))
                .then("see `blixard pool list`"),
            Self::UnknownDevice(node, device) => Explanation::not_found(text!("{node} has no device named {device}", node))
                .then("see `blixard device list`"),
        }
    }
}

fn conflict(problem: impl Into<Text>) -> Explanation {
    Explanation::new(ErrorCode::Conflict, problem)
}

fn name_taken(problem: String) -> Explanation {
    Explanation::new(ErrorCode::NameTaken, problem)
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.explain().message.fmt(f)
    }
}

impl std::error::Error for Rejection {}
