//! Reasons to refuse a command about projects.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;
use crate::vm::VmName;
use crate::{ErrorCode, PolicyName, ProjectName, RefusalClass, TargetName};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ProjectRefusal {
    TargetInUse {
        policy: PolicyName,
        target: TargetName,
        project: ProjectName,
    },
    AllowanceInUse {
        project: ProjectName,
        vms: String,
    },
    IsDefault,
    InUse {
        project: ProjectName,
        objects: String,
    },
    ImageHasAnotherName,
    OtherProject {
        vm: VmName,
        project: String,
        new_name: VmName,
    },
    NameIsReserved {
        project: String,
    },
    DefaultHasAllowances,
    DefaultPoolIsOpen,
    ImageIsShared {
        image: String,
    },
    MayNotUse {
        project: String,
        what: String,
        flags: String,
    },
    OverQuota {
        project: String,
        sum: String,
        unit: String,
        limit: String,
        flag: String,
    },
}

impl ProjectRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::TargetInUse {
                policy,
                target,
                project,
            } => Explanation::new(
                ErrorCode::InUse,
                format!(
                    "policy {policy} uses target {target}, which project {project} would \
                     lose"
                ),
            )
            .then(format!("first `blixard policy set {policy}`")),
            Self::AllowanceInUse { project, vms } => Explanation::new(
                ErrorCode::InUse,
                format!(
                    "VMs use a network, port, device or target that project {project} would \
                     lose"
                ),
            )
            .then(format!("first `blixard vm set` for {vms}")),
            Self::IsDefault => {
                Explanation::new(ErrorCode::Conflict, "project default always exists")
                    .with_hint("`blixard project list` shows the other projects")
            }
            Self::InUse { project, objects } => {
                Explanation::new(ErrorCode::InUse, format!("project {project} has {objects}"))
                    .then("delete them first")
            }
            Self::ImageHasAnotherName => Explanation::new(
                ErrorCode::Conflict,
                "another project has the same content under another name",
            )
            .then("ask an admin to import it for all projects"),
            Self::OtherProject {
                vm,
                project,
                new_name,
            } => Explanation::new(
                ErrorCode::Conflict,
                format!(
                    "VM {vm} and its copies stay in project {project}, and {new_name} is a \
                     name in another"
                ),
            )
            .then("choose a name without a dot"),
            Self::NameIsReserved { project } => {
                Explanation::invalid(format!("{project} is the domain of all guests"))
                    .then("choose another name")
            }
            Self::DefaultHasAllowances => Explanation::invalid(
                "project default may use all networks, ports, devices and targets",
            )
            .then("give it only limits, and outbound all"),
            Self::DefaultPoolIsOpen => Explanation::invalid("each project may use pool default")
                .then("limit its use with --disk"),
            Self::ImageIsShared { image } => {
                Explanation::not_allowed(format!("all projects share image {image}"))
                    .then("an operator of the whole cluster can delete it, without --project")
            }
            Self::MayNotUse {
                project,
                what,
                flags,
            } => Explanation::not_allowed(format!("project {project} may not use {what}")).then(
                format!("an admin allows it with `blixard project set {project} {flags}`"),
            ),
            Self::OverQuota {
                project,
                sum,
                unit,
                limit,
                flag,
            } => Explanation::new(
                ErrorCode::OverQuota,
                format!("project {project} would have {sum} {unit}, and its limit is {limit}"),
            )
            .in_class(RefusalClass::OverQuota)
            .then(format!(
                "delete something, or ask an admin for `blixard project set {project} {flag} \
                     {sum}`"
            )),
        }
    }
}
