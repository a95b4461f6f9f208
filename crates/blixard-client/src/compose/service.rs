//! The result of the translation for one service.

use std::collections::BTreeSet;

use blixard_core::{Architecture, Mebibytes, VmDefinition, VmName};
use blixard_images::registry::Reference;

use crate::wait::Readiness;

/// A service of a Compose file.
#[derive(Debug)]
pub(crate) struct Service {
    /// Name of the service in the file.
    pub(crate) name: String,
    /// File and line of the service.
    pub(crate) position: String,
    /// The VM. Its `image` has no meaning until `reference` is looked up.
    pub(crate) definition: VmDefinition,
    /// `None` only in a service that is refused.
    pub(crate) reference: Option<Reference>,
    pub(crate) architecture: Option<Architecture>,
    /// True if each apply looks for newer content of the tag.
    pub(crate) follows_tag: bool,
    pub(crate) dependencies: Vec<Dependency>,
    /// Name of the only host that may run the VM.
    pub(crate) host: Option<String>,
    /// Hosts that listen for the published ports, as after the `@` of `--publish`.
    pub(crate) publish_on: Option<String>,
    /// Domains as for `--domain`, whose hosts may be names.
    pub(crate) domains: Vec<String>,
    /// Least size of each of its volumes that has no size of its own.
    pub(crate) volume_size: Option<Mebibytes>,
    /// Further names by which other containers reach the service under Docker.
    pub(super) aliases: BTreeSet<String>,
    /// Paths of the config files that are executable on this computer.
    pub(super) executables: BTreeSet<String>,
}

impl Service {
    pub(super) fn new(name: &str, vm: VmName, position: String) -> Self {
        let image = "unresolved".parse().expect("this is a valid name");
        Self {
            name: name.to_owned(),
            position,
            definition: VmDefinition::new(vm, image),
            reference: None,
            architecture: None,
            follows_tag: false,
            dependencies: Vec::new(),
            host: None,
            publish_on: None,
            domains: Vec::new(),
            volume_size: None,
            aliases: BTreeSet::new(),
            executables: BTreeSet::new(),
        }
    }

    /// Returns true if the service may have the name of a host, which only the cluster can turn into a number.
    pub(crate) fn names_hosts(&self) -> bool {
        self.host.is_some() || self.publish_on.is_some() || !self.domains.is_empty()
    }
}

/// A service that has to be ready before another one starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Dependency {
    pub(crate) vm: VmName,
    pub(crate) readiness: Readiness,
    /// False if the other service starts even if this one fails.
    pub(crate) is_required: bool,
    /// True if the other service restarts whenever an apply restarts this one.
    pub(crate) passes_restart: bool,
}
