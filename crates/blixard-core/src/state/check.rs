//! Invariants of the state, which hold after any sequence of commands.
//!
//! Tests check all of them after every command. The capacity of nodes is not among them on purpose: a node may come
//! back with less memory than its VMs were promised, and the state has to show that. Instead, apply asserts that no VM
//! is *placed* beyond the capacity of its node.

use std::collections::{BTreeMap, BTreeSet};

use super::State;
use crate::cluster::{ClientRole, FeatureLevel};
use crate::image::{self, Image, PREFETCHES_MAX, PREFETCHES_PER_NODE_MAX, SITES_MAX};
use crate::limits::{
    self, ANSWERED_MAX, CLIENTS_MAX, EVENTS_MAX, IMAGES_MAX, NODES_MAX, RECOVERIES_MAX,
    REMOVED_MAX, TOKENS_MAX, VMS_MAX,
};
use crate::notification::{self, Notifications};
use crate::vm::{self, Power, Vm};
use crate::{
    AUDIT_MAX, DiskId, NodeId, copies, definition, failover, job, migration, operation, policy,
    project, replica,
};

type Check = Result<(), String>;

fn ensure(holds: bool, broken: impl FnOnce() -> String) -> Check {
    if holds { Ok(()) } else { Err(broken()) }
}

impl State {
    /// Checks every invariant of the state.
    ///
    /// # Errors
    /// A description of the first invariant that does not hold.
    pub fn check(&self) -> Result<(), String> {
        if self.cluster.is_none() {
            let empty = Self {
                answered: self.answered.clone(),
                ..Self::default()
            };
            return ensure(*self == empty, || "there is state without a cluster".into());
        }
        self.check_sizes()?;
        self.check_history()?;
        self.check_nodes()?;
        self.check_hosts()?;
        self.check_versions()?;
        self.check_clients()?;
        self.check_catalog()?;
        self.check_prefetches()?;
        self.check_notifications()?;
        self.check_details()?;
        self.check_teams()?;
        self.check_policies()?;
        vm::check_definitions(self)?;
        self.check_index()?;
        self.check_vms()?;
        self.check_disks()?;
        copies::check_histories(self)?;
        job::check_points(self)?;
        replica::check_storage(self)?;
        failover::check_availability(self)?;
        migration::check_migrations(self)?;
        operation::check_operations(self)?;
        self.check_neighbours()
    }

    /// Checks that the audit trail and the events have no gap, and that only members are noted as lost.
    fn check_history(&self) -> Check {
        let mut numbers = (1..=self.audit.count)
            .rev()
            .zip(self.audit.entries.iter().rev());
        let is_whole = self.audit.count >= self.audit.entries.len() as u64;
        ensure(
            is_whole && numbers.all(|(number, entry)| entry.number == number),
            || "the audit trail has a gap".into(),
        )?;

        let numbers = self.history.events.iter().rev().map(|event| event.number);
        let expected = (1..=self.history.count)
            .rev()
            .take(self.history.events.len());
        ensure(numbers.eq(expected), || {
            "an event is missing or duplicated".into()
        })?;

        let lost = self
            .history
            .lost
            .iter()
            .find(|node| !self.nodes.contains_key(node));
        ensure(lost.is_none(), || {
            format!("node {lost:?} is noted as lost, but is not a member")
        })
    }

    fn check_versions(&self) -> Check {
        let is_readable = self
            .nodes
            .values()
            .all(|node| self.level.is_readable_by(&node.version));
        ensure(is_readable, || {
            format!("a member cannot read feature level {}", self.level)
        })
    }

    fn check_clients(&self) -> Check {
        let has_admin = self
            .clients
            .values()
            .any(|client| client.role == ClientRole::Admin);
        ensure(has_admin, || "the cluster has no admin".into())?;
        ensure(
            self.clients.iter().all(|(key, client)| *key == client.key),
            || "a client has two keys".into(),
        )?;
        ensure(
            self.tokens.iter().all(|(id, token)| *id == token.id),
            || "a token has two ids".into(),
        )
    }

    fn check_catalog(&self) -> Check {
        let names: BTreeSet<_> = self.images.values().map(|image| &image.name).collect();
        ensure(names.len() == self.images.len(), || {
            "two images have one name".into()
        })?;
        for (id, image) in &self.images {
            ensure(*id == image.id, || format!("image {id} has two ids"))?;
            self.check_image(image)?;
        }
        for (id, record) in &self.boots {
            let image = self
                .images
                .get(id)
                .ok_or_else(|| format!("there is a boot record of the unknown image {id}"))?;
            image::check(record, image)
                .map_err(|broken| format!("boot record of image {}: {broken}", image.name))?;
        }
        Ok(())
    }

    fn check_notifications(&self) -> Check {
        let Notifications {
            recipients,
            queue,
            full_disks,
            ..
        } = &self.notifications;
        for queued in queue {
            let is_awaited = recipients
                .values()
                .any(|known| notification::awaits(known, queued));
            ensure(is_awaited, || {
                "a notification waits for no recipient".into()
            })?;
        }
        ensure(
            full_disks.iter().all(|node| self.nodes.contains_key(node)),
            || "a full disk has no node".into(),
        )
    }

    /// Checks that the facts which the state keeps beside VMs and images have their VM or image.
    fn check_details(&self) -> Check {
        let are_of_vms = self
            .guests
            .keys()
            .chain(self.logins.unfinished.keys())
            .all(|id| self.vms.contains_key(id));
        let are_of_images = self
            .boot_modes
            .keys()
            .chain(self.architectures.keys())
            .all(|id| self.images.contains_key(id));
        ensure(are_of_vms && are_of_images, || {
            "there are details of an unknown vm or image".into()
        })
    }

    fn check_vms(&self) -> Check {
        let names: BTreeSet<_> = self.vms.values().map(|vm| &vm.name).collect();
        ensure(names.len() == self.vms.len(), || {
            "two vms have one name".into()
        })?;
        for (id, vm) in &self.vms {
            ensure(*id == vm.id, || format!("vm {id} has two ids"))?;
            self.check_vm(vm)?;
        }
        Ok(())
    }

    fn check_disks(&self) -> Check {
        if self.level < FeatureLevel::THIRD {
            return ensure(self.disks.is_empty(), || {
                "there are records of disks below feature level 3".into()
            });
        }

        for vm in self.vms.values().filter(|vm| vm.placement.is_some()) {
            let has_record = self
                .disks
                .get(&DiskId::of_vm(vm.id))
                .is_some_and(|disk| disk.vm == vm.id);
            ensure(has_record, || {
                format!("vm {} is placed, but its disk has no record", vm.name)
            })?;
        }
        for (id, disk) in &self.disks {
            ensure(self.vms.contains_key(&disk.vm), || {
                format!("disk {id} belongs to an unknown vm")
            })?;
            ensure(disk.is_made || disk.holders.is_empty(), || {
                format!("disk {id} is held, but was never made")
            })?;
            let are_members = disk
                .holders
                .iter()
                .all(|node| self.nodes.contains_key(node));
            ensure(are_members, || {
                format!("disk {id} is on a node that is not a member")
            })?;
        }
        Ok(())
    }

    /// Checks that all names of projects, images and rules exist, and that each VM stays within its project.
    fn check_teams(&self) -> Check {
        let teams = &self.teams;
        let mut grants = teams.keys.values().flat_map(|key| &key.grants);
        let volumes = self.storage.volumes.values();
        let named = grants
            .clone()
            .filter_map(|grant| grant.project.clone())
            .chain(teams.rules.values().filter_map(|rule| rule.project.clone()))
            .chain(teams.image_projects.values().flatten().cloned())
            .chain(volumes.map(|volume| volume.definition.name.project_name()));
        for project in named {
            self.check_project(&project)
                .map_err(|broken| broken.to_string())?;
        }

        ensure(
            grants.all(|grant| grant.rule.is_none_or(|id| teams.rules.contains_key(&id))),
            || "a grant has outlived its rule".into(),
        )?;
        ensure(
            teams.keys.values().all(|key| !key.grants.is_empty()),
            || "a key has no grant".into(),
        )?;
        for (image, projects) in &teams.image_projects {
            ensure(
                self.images.contains_key(image) && !projects.is_empty(),
                || format!("image {image} or its projects are gone"),
            )?;
        }

        for (id, names) in &teams.image_names {
            for (project, name) in names {
                let named = self.image_in(project.as_str(), name);
                ensure(
                    named.is_some_and(|image| image.id == *id)
                        && teams.has_image(project.as_str(), *id),
                    || format!("the name {name} of project {project} does not lead to image {id}"),
                )?;
            }
        }

        for id in self
            .storage
            .first_images
            .keys()
            .chain(self.storage.later_mounts.keys())
        {
            ensure(self.vms.contains_key(id), || {
                format!("the unknown VM {id} has a first image")
            })?;
        }
        for (id, update) in &self.storage.updates {
            let is_deleting = self.vms.get(id).is_some_and(|vm| vm.desired.deleting);
            ensure(
                is_deleting && self.images.contains_key(&update.image),
                || format!("the update of VM {id} lacks its VM or its image"),
            )?;
        }

        for vm in self.vms.values().filter(|vm| !vm::is_leaving(self, vm)) {
            let project = vm.name.project();
            project::check_confinement(self, &self.definition(vm))
                .map_err(|broken| format!("VM {}: {broken}", vm.name))?;
            ensure(
                self.images_of(vm)
                    .all(|image| teams.has_image(project, image)),
                || format!("VM {} has an image of another project", vm.name),
            )?;
        }
        Ok(())
    }

    fn check_policies(&self) -> Check {
        for policy in self.policies.all() {
            self.check_project(&policy.name.project_name())
                .and(policy::check_policy_and_target(self, policy))
                .map_err(|broken| format!("policy {}: {broken}", policy.name))?;
        }
        let mut keeping = self.policies.kept_replicas.keys();
        ensure(keeping.all(|id| self.vms.contains_key(id)), || {
            "an unknown VM keeps replicas".into()
        })
    }

    fn check_sizes(&self) -> Check {
        for (what, count, max) in [
            ("nodes", self.nodes.len(), NODES_MAX),
            ("removed nodes", self.removed.len(), REMOVED_MAX),
            ("recoveries", self.recoveries.len(), RECOVERIES_MAX),
            ("tokens", self.tokens.len(), TOKENS_MAX),
            ("clients", self.clients.len(), CLIENTS_MAX),
            ("images", self.images.len(), IMAGES_MAX),
            ("vms", self.vms.len(), VMS_MAX),
            ("answers", self.answered.len(), ANSWERED_MAX),
            (
                "entries of the audit trail",
                self.audit.entries.len(),
                AUDIT_MAX,
            ),
            ("events", self.history.events.len(), EVENTS_MAX),
        ] {
            ensure(count <= max, || {
                format!("{count} {what} are more than {max}")
            })?;
        }
        let requests: BTreeSet<_> = self
            .answered
            .iter()
            .map(|(request, _)| request.id)
            .collect();
        ensure(requests.len() == self.answered.len(), || {
            "one request id has two answers".into()
        })?;
        limits::settings(&self.settings).map_err(|broken| broken.to_string())
    }

    /// Checks that pools, devices and the places of copies belong to members.
    fn check_hosts(&self) -> Check {
        let of_pools = self.pools.by_node.keys().chain(self.pools.locations.keys());
        let mut nodes = of_pools.chain(self.devices.by_node.keys());
        ensure(nodes.all(|node| self.nodes.contains_key(node)), || {
            "a pool or device belongs to no member".into()
        })
    }

    fn check_nodes(&self) -> Check {
        ensure(!self.nodes.is_empty(), || "the cluster has no node".into())?;
        let keys: BTreeSet<_> = self.nodes.values().map(|node| node.endpoint).collect();
        ensure(keys.len() == self.nodes.len(), || {
            "two nodes have one key".into()
        })?;
        for (id, node) in &self.nodes {
            ensure(*id == node.id, || format!("node {id} has two ids"))?;
            ensure(!self.removed.contains(&node.endpoint), || {
                format!("node {id} is both a member and removed")
            })?;
            limits::node(node).map_err(|broken| format!("node {id}: {broken}"))?;
        }
        for (id, labels) in &self.node_labels {
            let own = self.nodes.get(id).map(|node| &node.labels);
            ensure(
                !labels.assigned.is_empty() && own == Some(&labels.merged()),
                || format!("node {id} does not have its assigned labels"),
            )?;
        }
        Ok(())
    }

    fn check_image(&self, image: &Image) -> Check {
        let name = &image.name;
        limits::image(image).map_err(|broken| format!("image {name}: {broken}"))?;
        ensure(image.holders.is_disjoint(&image.wanted), || {
            format!("image {name} is wanted on a node that holds it")
        })?;
        for node in image.holders.union(&image.wanted) {
            ensure(self.nodes.contains_key(node), || {
                format!("image {name} is on node {node}, which is not a member")
            })?;
        }
        Ok(())
    }

    fn check_prefetches(&self) -> Check {
        for (id, nodes) in &self.prefetches {
            let image = self
                .images
                .get(id)
                .ok_or_else(|| format!("there is a prefetch of the unknown image {id}"))?;
            ensure(!nodes.is_empty(), || {
                format!("image {} has an empty list of prefetches", image.name)
            })?;
            for node in nodes.keys() {
                let is_free = !image.holders.contains(node) && !image.wanted.contains(node);
                ensure(self.nodes.contains_key(node) && is_free, || {
                    format!(
                        "image {} is prefetched by node {node}, which is not a member or already has it",
                        image.name
                    )
                })?;
            }
        }
        let in_progress = image::prefetches_in_progress(self);
        ensure(
            in_progress.values().sum::<usize>() <= PREFETCHES_MAX,
            || "there are too many prefetches".into(),
        )?;
        let busy = in_progress
            .iter()
            .find(|(_, count)| **count > PREFETCHES_PER_NODE_MAX);
        ensure(busy.is_none(), || {
            format!("a node has too many prefetches: {busy:?}")
        })?;
        ensure(
            self.starts.keys().all(|id| self.images.contains_key(id)),
            || "starts of an unknown image are counted".into(),
        )?;
        ensure(
            self.starts.values().all(|sites| sites.len() <= SITES_MAX),
            || "starts at too many sites are counted".into(),
        )
    }

    fn check_vm(&self, vm: &Vm) -> Check {
        let name = &vm.name;
        let image = self
            .images
            .get(&vm.image())
            .ok_or_else(|| format!("the image of vm {name} is unknown"))?;
        let definition = self.definition(vm);
        definition::definition(&definition, vm.config_files(), image, self.level)
            .map_err(|broken| format!("vm {name}: {broken}"))?;
        ensure(vm.desired.power == Power::Off || vm.desired.run > 0, || {
            format!("vm {name} is on, but was never started")
        })?;
        let Some(placement) = vm.placement else {
            ensure(vm.observed.is_none(), || {
                format!("vm {name} has a report, but no placement")
            })?;
            return ensure(!vm.desired.deleting, || {
                format!("vm {name} is being deleted, but has no placement")
            });
        };
        ensure(placement.epoch == vm.epoch && vm.epoch > 0, || {
            format!("vm {name} has two epochs")
        })?;
        ensure(self.nodes.contains_key(&placement.node), || {
            format!("vm {name} is on a node that is not a member")
        })?;
        ensure(
            self.may_change_rules()
                || definition
                    .placement
                    .node
                    .is_none_or(|pinned| pinned == placement.node),
            || format!("vm {name} is not on the node that it is pinned to"),
        )?;
        if let Some(observed) = &vm.observed {
            ensure(observed.epoch == vm.epoch, || {
                format!("the report on vm {name} is stale")
            })?;
            ensure(observed.run <= vm.desired.run, || {
                format!("the reported run of vm {name} is later than the requested one")
            })?;
        }
        ensure(
            !vm.desired.deleting || vm.desired.power == Power::Off,
            || format!("vm {name} is on and being deleted"),
        )
    }

    /// Returns true if the placement rules of a VM may have changed after it was placed.
    fn may_change_rules(&self) -> bool {
        self.level >= FeatureLevel::THIRD
    }

    /// Checks that VMs on one node share neither an anti-affinity group nor a published port.
    fn check_neighbours(&self) -> Check {
        let mut placed: BTreeMap<NodeId, Vec<&Vm>> = BTreeMap::new();
        for vm in self.vms.values() {
            if let Some(placement) = vm.placement {
                placed.entry(placement.node).or_default().push(vm);
            }
        }
        for (node, vms) in placed {
            let mut groups = BTreeSet::new();
            let mut ports = Vec::new();
            for vm in vms {
                let definition = self.definition(vm);
                let group = definition.placement.anti_affinity.clone();
                ensure(
                    self.may_change_rules()
                        || group.is_none_or(|group| groups.insert((vm.name.project(), group))),
                    || format!("two vms of one anti-affinity group are on node {node}"),
                )?;
                for port in definition.ports() {
                    ensure(!ports.iter().any(|taken| port.collides_with(taken)), || {
                        format!("{port} of node {node} is published twice")
                    })?;
                    ports.push(*port);
                }
            }
        }
        Ok(())
    }
}
