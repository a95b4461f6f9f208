//! Reasons to refuse a command about domains.

use serde::{Deserialize, Serialize};

use crate::explanation::Explanation;
use crate::vm::{DomainName, DomainProtocol};
use crate::{ErrorCode, ProjectName};

/// The state stores a variant by its position, so a new variant comes last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DomainRefusal {
    NotFound {
        name: DomainName,
    },
    InUse {
        name: DomainName,
        vms: String,
    },
    InvalidHealthPath,
    GivenTwice {
        name: DomainName,
    },
    OfAnotherProject {
        name: DomainName,
    },
    PortTaken {
        port: String,
    },
    MixedProtocols {
        name: DomainName,
        protocol: DomainProtocol,
    },
    GrantsOverlap {
        name: DomainName,
        project: ProjectName,
    },
    WouldChangeProject {
        name: DomainName,
    },
    NeedsPrivateNetwork,
    NeedsNoCertificate {
        name: DomainName,
    },
    NoAuthority {
        name: DomainName,
    },
    IsPrivate {
        name: DomainName,
    },
    InvalidSuffix,
    AuthorityNotFound,
    StepIsStale,
}

impl DomainRefusal {
    pub(crate) fn explain(&self) -> Explanation {
        match self {
            Self::NotFound { name } => {
                Explanation::not_found(format!("there is no domain {name}"))
                    .then("see `blixard domain list`")
            }
            Self::InUse { name, vms } => {
                Explanation::new(ErrorCode::InUse, format!("VMs have the domain {name}")).then(
                    format!("first `blixard vm set --remove-domain {name}` for {vms}"),
                )
            }
            Self::InvalidHealthPath => Explanation::invalid(
                "the path of a health check begins with `/`, and has at most 256 characters of a URL",
            )
            .then("give a path such as /up"),
            Self::GivenTwice { name } => {
                Explanation::invalid(format!("the VM has the domain {name} twice"))
                    .then("give it once, with a label for several hosts")
            }
            Self::OfAnotherProject { name } => {
                Explanation::invalid(format!("the domain {name} is granted to another project"))
                    .then("choose another name, or create the VM in that project")
            }
            Self::PortTaken { port } => Explanation::invalid(format!(
                "domains need the ports 80 and 443 of their hosts, and the published port {port} may meet one of them"
            ))
            .with_code(ErrorCode::PortTaken)
            .then("give the VM with that port a domain instead, or name different hosts for both"),
            Self::MixedProtocols { name, protocol } => Explanation::invalid(format!(
                "another VM serves the domain {name} with the protocol {protocol}"
            ))
            .then("give all VMs of one domain the same protocol"),
            Self::GrantsOverlap { name, project } => Explanation::invalid(format!(
                "project {project} has the domain {name} with all names below it"
            ))
            .then("grant a domain that is neither above nor below that one"),
            Self::WouldChangeProject { name } => Explanation::new(
                ErrorCode::InUse,
                format!("the domain {name} is in use, and would pass to another project"),
            )
            .then(format!(
                "first remove it from its VMs, and run `blixard domain delete {name}`"
            )),
            Self::NeedsPrivateNetwork => {
                Explanation::invalid("a domain needs a card in the private network")
                    .then("add `--net private`")
            }
            Self::NeedsNoCertificate { name } => Explanation::invalid(format!(
                "no VM needs a certificate of the cluster for the domain {name}"
            ))
            .then("see `blixard domain list`"),
            Self::NoAuthority { name } => {
                Explanation::invalid(format!("the cluster has no CA for the domain {name}")).then(format!(
                    "run `blixard acme set --agree-terms`, or `blixard domain set {name} --certificate FILE --key FILE`"
                ))
            }
            Self::IsPrivate { name } => Explanation::invalid(format!(
                "Let's Encrypt issues no certificate for the private name {name}"
            ))
            .then("upload a certificate, or add your own CA with `blixard acme set URL --suffix SUFFIX`"),
            Self::InvalidSuffix => {
                Explanation::invalid("a suffix has lower-case letters, digits and `-` between its dots")
                    .then("give a suffix such as home.arpa")
            }
            Self::AuthorityNotFound => Explanation::not_found("there is no CA for that suffix")
                .then("see `blixard acme list`"),
            Self::StepIsStale => {
                Explanation::new(ErrorCode::Conflict, "the domain or its CA has changed meanwhile")
                    .then("see `blixard domain list`")
            }
        }
    }
}
