//! What users may expect. The expectations come from the files of the hosts and from what users have asked for, and never
//! from the state, which is only compared with them.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use blixard_core::{Change, DiskGroup, DiskId, NodeId, PointId, Power, UnixMs, VmId};

use super::World;
use super::hosts::{Content, File, Host, Trashed, is_running};
use super::pools::Place;

/// A broken expectation.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) kind: &'static str,
    pub(super) detail: String,
}

#[derive(Default)]
pub(super) struct Oracle {
    /// The first broken expectation.
    pub(super) finding: Option<Finding>,
    /// For each disk that must not be lost: all contents that have led to its newest, which comes last.
    branches: BTreeMap<DiskId, Vec<Content>>,
    /// Content before each write.
    parents: BTreeMap<Content, Content>,
    /// Time at which each disk last got back content that it had given up, by a restore from the trash or a failover. That
    /// counts as a write.
    restored_ms: BTreeMap<DiskId, u64>,
    /// Files of detached volumes that a user has left behind in a failover. They count as part of the trash.
    left_volumes: BTreeSet<(NodeId, DiskId)>,
    /// Disks that a user has deleted.
    given_up: BTreeSet<DiskId>,
    /// Snapshots and saved guests that must not be lost.
    pub(super) snapshots: BTreeMap<PointId, VmId>,
    pub(super) memories: BTreeMap<VmId, NodeId>,
    /// The snapshot that the guest of each VM reads, with the node and the start of that guest.
    pub(super) readers: BTreeMap<VmId, (PointId, NodeId, UnixMs)>,
}

impl Oracle {
    pub(super) fn report(&mut self, kind: &'static str, detail: String) {
        self.finding.get_or_insert(Finding { kind, detail });
    }

    pub(super) fn give_up(&mut self, disk: DiskId) {
        self.given_up.insert(disk);
        self.forget(disk);
    }

    fn forget(&mut self, disk: DiskId) {
        self.branches.remove(&disk);
        self.snapshots.retain(|_, vm| DiskId::of_vm(*vm) != disk);
        self.memories.remove(&disk.owning_vm());
    }

    pub(super) fn is_given_up(&self, disk: DiskId) -> bool {
        self.given_up.contains(&disk)
    }

    pub(super) fn expect_snapshot(&mut self, id: PointId, vm: VmId) {
        if !self.is_given_up(DiskId::of_vm(vm)) {
            self.snapshots.insert(id, vm);
        }
    }

    pub(super) fn newest(&self, disk: DiskId) -> Option<Content> {
        self.branches.get(&disk)?.last().copied()
    }

    pub(super) fn is_on_present_branch(&self, disk: DiskId, content: Content) -> bool {
        let branch = self.branches.get(&disk);
        branch.is_some_and(|branch| branch.contains(&content))
    }

    /// Returns the last write that has led both to a content and to the newest one.
    fn last_common_write(&self, disk: DiskId, content: Content) -> Option<Content> {
        std::iter::successors(Some(content), |it| self.parents.get(it).copied())
            .find(|it| self.is_on_present_branch(disk, *it))
    }

    pub(super) fn record_write(&mut self, disk: DiskId, before: Content, after: Content) {
        if self.is_given_up(disk) {
            return;
        }
        if let Some(newest) = self.newest(disk).filter(|newest| *newest != before) {
            let detail = format!("disk {disk} has {before} in place of {newest}");
            self.report("a guest with another content", detail);
        }
        self.parents.insert(after, before);
        self.branches.entry(disk).or_default().push(after);
    }

    /// Makes an earlier content of a disk its newest.
    fn continue_from(&mut self, disk: DiskId, content: Content) {
        let ancestors = std::iter::successors(Some(content), |it| self.parents.get(it).copied());
        let mut branch: Vec<Content> = ancestors.collect();
        branch.reverse();
        self.branches.insert(disk, branch);
    }
}

fn asks_for_stop(refusal: &str) -> bool {
    refusal.contains("stop it first") || refusal.contains("discard the memory")
}

impl Host {
    /// Returns the contents of the intact copies of a disk, also those in the trash.
    fn copies(&self, disk: DiskId) -> impl Iterator<Item = Content> {
        let trashed = self.trash.values().filter(move |it| it.disk == disk);
        self.copies_in_use(disk)
            .chain(trashed.map(|it| it.file.content))
    }

    fn copies_in_use(&self, disk: DiskId) -> impl Iterator<Item = Content> {
        let files = [&self.disks, &self.replicas].into_iter();
        let files = files.filter_map(move |files| files.get(&disk));
        files
            .filter(|it| it.place != Place::Gone)
            .map(|it| it.content)
    }

    fn has_snapshot(&self, id: PointId) -> bool {
        let mut trashed = self.trash.values();
        self.has_snapshot_in_use(id) || trashed.any(|it| it.file.snapshots.contains_key(&id))
    }

    fn has_snapshot_in_use(&self, id: PointId) -> bool {
        let mut files = self.disks.values().chain(self.replicas.values());
        files.any(|file| file.snapshots.contains_key(&id))
    }
}

impl World {
    /// Returns the hosts that are up, each with the files that it can read.
    fn live_hosts(&self) -> impl Iterator<Item = Cow<'_, Host>> {
        let hosts = self.hosts.values().filter(|host| !host.is_dead);
        hosts.map(Host::within_reach)
    }

    fn any_live_host(&self, has: impl Fn(&Host) -> bool) -> bool {
        self.live_hosts().any(|host| has(&host))
    }

    /// Notes that an admin has given up a failed pool, with all that only this pool had.
    pub(super) fn expect_loss_of_pool(&mut self) {
        for disk in Vec::from_iter(self.oracle.branches.keys().copied()) {
            if self
                .hosts
                .values()
                .all(|it| it.copies(disk).next().is_none())
            {
                self.oracle.forget(disk);
            }
        }
        let hosts = &self.hosts;
        let is_left = |id: PointId| hosts.values().any(|host| host.has_snapshot_in_use(id));
        self.oracle.snapshots.retain(|id, _| is_left(*id));
    }

    /// Returns true if a host that is up has the newest content of a disk, or if that does not matter.
    fn has_newest_in_reach(&self, disk: DiskId) -> bool {
        self.oracle.newest(disk).is_none_or(|newest| {
            self.live_hosts()
                .any(|host| host.copies(disk).any(|content| content == newest))
        })
    }

    /// Returns the newest content that a host has of a disk. Writes that a failover has given up do not count.
    fn best_copy(&self, host: &Host, disk: DiskId) -> Option<Content> {
        let is_present = |content: &Content| self.oracle.is_on_present_branch(disk, *content);
        host.copies(disk).filter(is_present).max()
    }

    /// Notes that a user has emptied the trash of the hosts that are up, after a question that names each entry.
    pub(super) fn expect_empty_trash(&mut self, deleted: &[Trashed]) {
        for Trashed { disk, file, .. } in deleted {
            for id in file.snapshots.keys() {
                if !self
                    .hosts
                    .values()
                    .any(|host| host.has_snapshot_in_use(*id))
                {
                    self.oracle.snapshots.remove(id);
                }
            }
            if self
                .hosts
                .values()
                .all(|host| host.copies(*disk).next().is_none())
            {
                self.oracle.forget(*disk);
            }
        }
    }

    /// Notes that a node is about to give up a whole replica.
    pub(super) fn expect_drop(&mut self, node: NodeId, disk: DiskId) {
        let newest = self.oracle.newest(disk);
        let has_newest = |host: &Host| host.copies(disk).any(|it| Some(it) == newest);
        // A forced removal has given the original up. The trash then keeps the replica.
        if !self.has_newest_in_reach(disk) && self.hosts.values().any(has_newest) {
            let detail = format!("node {node} drops disk {disk}");
            self.oracle
                .report("a replica goes while its original is away", detail);
        }
    }

    /// Notes that a user has got a disk back from the trash.
    pub(super) fn expect_restore(&mut self, disk: DiskId, content: Content) {
        self.oracle.given_up.remove(&disk);
        self.oracle.restored_ms.insert(disk, self.now_ms);
        self.oracle.continue_from(disk, content);
    }

    /// Checks that no replica has more writes than the entry of the trash that is about to replace a lost group.
    pub(super) fn check_entry(&mut self, group: &DiskGroup, content: Content) {
        let disk = group.disks[0].id;
        for node in self.state.replicas_of(group).into_keys() {
            if self.is_up(node)
                && self.point_on(node, group).is_some()
                && self.hosts[&node].replicas[&disk].content > content
            {
                let detail = format!("disk {disk} on node {node}");
                self.oracle.report("a restore hides a newer copy", detail);
            }
        }
    }

    /// Notes that a node has deleted a file for good.
    pub(super) fn expect_deletion(&mut self, node: NodeId, disk: DiskId, file: &File) {
        let is_as_new = |host: &Host| host.copies(disk).any(|content| content >= file.content);
        if !self.has_newest_in_reach(disk) && !self.any_live_host(is_as_new) {
            let detail = format!("node {node} has deleted disk {disk}");
            self.oracle
                .report("the best living copy is deleted", detail);
        }
    }

    /// Notes that a new point has replaced a content of a replica.
    pub(super) fn expect_overwrite(&mut self, node: NodeId, disk: DiskId, before: Content) {
        if before != 0 && !self.has_newest_in_reach(disk) {
            let detail = format!("node {node} has overwritten disk {disk}");
            self.oracle.report("a copy is overwritten", detail);
        }
    }

    /// Notes that a node is about to create a disk.
    pub(super) fn expect_empty_disk(&mut self, disk: DiskId) {
        let has_copy = |host: &Host| host.copies(disk).next().is_some();
        if self.oracle.newest(disk).is_some() && self.hosts.values().any(has_copy) {
            let detail = format!("a host has a copy of disk {disk}");
            self.oracle.report("a start on an empty disk", detail);
        }
        self.oracle.forget(disk);
    }

    /// Notes that a group continues from the copy on a node.
    pub(super) fn expect_failover(&mut self, group: &DiskGroup, to: NodeId) {
        if let Some(from) = group.node.filter(|_| group.vm().is_none()) {
            self.oracle.left_volumes.insert((from, group.id));
            self.oracle.left_volumes.remove(&(to, group.id));
        }
        self.check_choice(group, to);
        for disk in &group.disks {
            let content = self.hosts[&to].replicas[&disk.id].content;
            if !self.oracle.is_on_present_branch(disk.id, content) {
                self.oracle.restored_ms.insert(disk.id, self.now_ms);
            }
            self.oracle.continue_from(disk.id, content);
        }
    }

    /// Checks that no replica that could have taken over has more writes than the chosen one.
    fn check_choice(&mut self, group: &DiskGroup, chosen: NodeId) {
        let disk = group.disks[0].id;
        let content_on = |node: NodeId| {
            self.point_on(node, group)?;
            let content = self.hosts[&node].replicas[&disk].content;
            self.oracle.last_common_write(disk, content)
        };
        let mut others = self.state.replicas_of(group);
        others
            .retain(|node, it| it.is_whole() && self.is_up(*node) && !self.state.is_fenced(*node));
        // A failover undoes a restore that has not reached the replica. The latest point before the restore is right then.
        let instant_on = |node: NodeId| self.point_on(node, group).map(|(at, _)| at.0);
        if instant_on(chosen) < self.oracle.restored_ms.get(&disk).copied() {
            others.retain(|node, _| instant_on(*node) >= instant_on(chosen));
        }
        if let Some(better) = others
            .keys()
            .find(|it| content_on(**it) > content_on(chosen))
        {
            let detail = format!("disk {disk} goes to node {chosen}, and not to node {better}");
            self.oracle.report("a failover to an older copy", detail);
        }
    }

    /// Notes the removal of a host. A forced removal gives up all that only this host had.
    pub(super) fn expect_removal(&mut self, node: NodeId, removed: Host, is_forced: bool) {
        for disk in Vec::from_iter(self.oracle.branches.keys().copied()) {
            let has_copy = |host: &Host| host.copies(disk).next().is_some();
            let is_left = self.oracle.left_volumes.contains(&(node, disk));
            let had_copy = removed.copies_in_use(disk).next().is_some();
            let is_last = had_copy && !self.any_live_host(has_copy);
            let best_left = self
                .live_hosts()
                .filter_map(|it| self.best_copy(&it, disk))
                .max();
            let is_newest = !removed.is_dead && self.best_copy(&removed, disk) > best_left;
            if !is_forced && !is_left && (is_last || is_newest) {
                let detail = format!("node {node} had disk {disk}");
                self.oracle
                    .report("the best living copy is removed", detail);
            }
            if !self.hosts.values().any(has_copy) {
                self.oracle.forget(disk);
            }
        }
        // The cluster cannot ask a host that is dead, and its user knows that it is gone.
        if is_forced || removed.is_dead {
            let hosts = &self.hosts;
            let is_left = |id: PointId| hosts.values().any(|host| host.has_snapshot_in_use(id));
            self.oracle.snapshots.retain(|id, _| is_left(*id));
            self.oracle
                .memories
                .retain(|_, node| hosts.contains_key(node));
        }
    }

    /// Checks what holds at each moment: nothing has disappeared, and what the status claims is true.
    pub(super) fn check_claims(&mut self) {
        let mut findings = Vec::new();
        for id in self.oracle.snapshots.keys() {
            if !self.hosts.values().any(|host| host.has_snapshot(*id)) {
                findings.push(("a snapshot is gone", format!("snapshot {id}")));
            }
        }
        for vm in self.oracle.memories.keys() {
            if !self.state.moves.suspended.contains_key(vm) {
                findings.push(("saved memory is gone", format!("VM {vm}")));
            }
        }

        for id in self.oracle.branches.keys() {
            let Some(group) = self.state.disk_group(*id) else {
                continue;
            };
            for node in self.state.replicas_of(&group).into_keys() {
                findings.extend(self.false_claim(&group, node));
            }
        }
        for (vm, gap) in self.state.protection_gaps(|_| true) {
            let is_wanted = self.state.vms[&vm].desired.power == Power::On;
            if gap.is_none() && is_wanted && self.runs(vm) && !self.would_fail_over(vm) {
                findings.push(("a false \"protected\"", format!("VM {vm}")));
            }
        }

        for (kind, detail) in findings {
            self.oracle.report(kind, detail);
        }
    }

    /// Compares the age of a replica, and its claim to have all data, with its content.
    fn false_claim(&self, group: &DiskGroup, node: NodeId) -> Option<(&'static str, String)> {
        let (at, version) = self.point_on(node, group)?;
        let has_all_data = version.is_some() && version == self.state.version_at_rest(group);
        for disk in &group.disks {
            let content = self.hosts[&node].replicas[&disk.id].content;
            let detail = || format!("disk {} on node {node}", disk.id);
            if has_all_data && self.oracle.newest(disk.id) != Some(content) {
                return Some(("a false \"has all data\"", detail()));
            }
        }

        // A copy from another branch has its own writes, of which the age says nothing.
        let own = group.disks[0].id;
        let content = self.hosts[&node].replicas[&own].content;
        let branch = self.oracle.branches.get(&own)?;
        let lacked = branch.iter().find(|write| **write > content)?;
        let lacked_ms = self
            .oracle
            .restored_ms
            .get(&own)
            .unwrap_or(lacked)
            .max(lacked);
        (*lacked_ms < at.0 && branch.contains(&content))
            .then(|| ("a false age", format!("disk {own} on node {node}")))
    }

    fn runs(&self, vm: VmId) -> bool {
        let host = self.node_of(vm).map(|node| &self.hosts[&node]);
        host.is_some_and(|host| host.vms.get(&vm).is_some_and(is_running))
    }

    fn would_fail_over(&self, vm: VmId) -> bool {
        let lost = self.node_of(vm).into_iter().collect();
        self.state.movable_vms(&lost).iter().any(|it| it.id == vm)
    }

    /// Ends the faults, and checks that each VM and volume with a living copy can be used again. The hosts and pools that
    /// have failed stay so at first. Then they return, and must bring back their snapshots.
    pub(super) fn check_recovery(&mut self) {
        for host in self.hosts.values_mut() {
            host.is_full = false;
        }
        self.settle();
        // Volumes come first, because a VM waits for them.
        for disk in Vec::from_iter(self.oracle.branches.keys().rev().copied()) {
            self.recover(disk);
        }

        for host in self.hosts.values_mut() {
            host.is_dead = false;
            host.has_failed_pool = false;
        }
        self.settle();
        for disk in Vec::from_iter(self.oracle.branches.keys().rev().copied()) {
            self.recover(disk);
        }
        for (id, vm) in self.oracle.snapshots.clone() {
            let is_kept = |host: &Host| {
                let mut forgotten = host.trash.values().filter(|it| it.is_forgotten);
                forgotten.any(|it| it.file.snapshots.contains_key(&id))
            };
            if !self.listed_snapshots(vm).contains(&id) && !self.hosts.values().any(is_kept) {
                let detail = format!("snapshot {id} of VM {vm}");
                self.oracle.report("a snapshot is not listed", detail);
            }
        }
    }

    /// Runs the commands that the status, `doctor` and the refusals name for a disk that is out of reach.
    fn follow_advice(&mut self, disk: DiskId) -> Result<(), String> {
        let up = self.up_nodes();
        let vm = disk.owning_vm();
        self.cancel_move(vm);
        let advice = self.state.way_to_recover(disk, &up);
        if !advice.is_some_and(|advice| advice.contains("continues from")) {
            // `doctor` names the entries of the trash that may be last copies.
            self.state
                .needs_its_copies(disk)
                .then_some(())
                .ok_or("nothing names a copy")?;
            return self.follow_advice_on_trash(disk);
        }
        let mut result = self.fail_over(disk);
        // A node whose pool has failed still answers.
        if result.as_ref().is_err_and(|it| asks_for_stop(it)) {
            self.stop(vm);
            self.settle();
            result = self.fail_over(disk);
        }
        let result = match result {
            Err(refusal) if refusal.contains("volume detach") => {
                if refusal.contains("vm stop") {
                    self.stop(vm);
                }
                self.detach_from(vm);
                self.fail_over(disk)
            }
            result => result,
        };
        match result {
            Err(refusal) if refusal.contains("trash restore") => self.follow_advice_on_trash(disk),
            result => result,
        }
    }

    fn follow_advice_on_trash(&mut self, disk: DiskId) -> Result<(), String> {
        self.detach_everywhere(disk);
        let mut result = self.restore_from_trash(disk);
        if result.as_ref().is_err_and(|it| it.contains("by its id")) {
            result = self
                .fail_over(disk)
                .or_else(|_| self.restore_entry(disk, true));
        }
        match result {
            Err(refusal) if asks_for_stop(&refusal) => {
                self.stop(disk.owning_vm());
                self.settle();
                self.restore_from_trash(disk)
            }
            Err(ref refusal) if let Some((_, rest)) = refusal.split_once("cluster remove ") => {
                let node = rest.split(' ').next().unwrap().parse().unwrap();
                self.remove(NodeId(node), true);
                self.settle();
                self.restore_entry(disk, true)
            }
            result => result,
        }
    }

    /// Returns a volume of a VM that is on the VM's node, and that this node cannot read.
    fn unreadable_volume(&self, vm: VmId) -> Option<DiskId> {
        let node = self.node_of(vm)?;
        let host = &self.hosts[&node];
        let mut volumes = self.state.volumes_of(vm);
        let (id, _) = volumes.find(|(id, volume)| {
            let is_listed = volume.node == Some(node) && !self.state.is_detaching(volume);
            // A volume is a replica until its promotion.
            let file = host.disks.get(id).or(host.replicas.get(id));
            is_listed && file.is_some_and(|it| !host.can_read(it))
        })?;
        Some(id)
    }

    /// Follows the advice for a VM whose volume is in a failed pool. If the VM has to go on without the volume, a living
    /// copy of that must still be of use.
    fn recover_from_failed_volume(&mut self, vm: VmId) {
        let Some(volume) = self.unreadable_volume(vm) else {
            return;
        };
        let own = DiskId::of_vm(vm);
        let advice = self.state.way_to_recover(own, &self.up_nodes());
        let advice = advice.unwrap_or_default();
        if advice.contains("continues from") {
            let refusal = self.follow_advice_with_pools(own).err();
            if self.unreadable_volume(vm).is_some() {
                let detail = format!("disk {volume}: {refusal:?}");
                self.oracle.report("no command uses a living copy", detail);
            }
        } else if advice.contains("volume detach") {
            self.stop(vm);
            self.detach_from(vm);
            self.settle();
        }
        self.recover(volume);
    }

    /// Follows the advice for a disk, and gives up its pool if a refusal names that. Then lets the cluster work.
    fn follow_advice_with_pools(&mut self, disk: DiskId) -> Result<(), String> {
        let mut result = self.follow_advice(disk);
        if result.as_ref().is_err_and(|it| it.contains("pool fast")) {
            self.leave_pool(disk.owning_vm());
            result = self.follow_advice(disk);
        }
        self.settle();
        result
    }

    /// Brings a disk to a node that is up, if such a node has a copy.
    fn recover(&mut self, disk: DiskId) {
        let is_usable = |world: &Self| {
            let group = world.state.disk_group(world.state.group_id_of(disk));
            let node = group.and_then(|group| group.node);
            node.is_some_and(|it| world.is_up(it) && world.hosts[&it].can_read_disk(disk))
        };
        let has_copy = |host: &Host| host.copies(disk).next().is_some();
        // A volume is of no use without the VM that has it.
        let group = self.state.group_id_of(disk);
        // A host can take over no VM that needs its failed pool.
        if group != disk || !self.any_live_host(|it| has_copy(it) && !it.has_failed_pool) {
            return;
        }

        if !is_usable(self) {
            let refusal = self.follow_advice_with_pools(disk).err();
            if !is_usable(self) {
                let detail = format!("disk {disk}: {refusal:?}");
                return self.oracle.report("no command uses a living copy", detail);
            }
        }

        let vm = disk.owning_vm();
        self.recover_from_failed_volume(vm);
        if let Some(volume) = self.state.awaited_volume(vm) {
            // The failure of a start names the commands for a volume whose node was removed.
            let advice = self.state.way_to_recover(disk, &self.up_nodes());
            if volume.node.is_some() && !advice.is_some_and(|it| it.contains("volume detach")) {
                return self
                    .oracle
                    .report("a wait without a reason", format!("{volume:?}"));
            }
            self.stop(vm);
            self.detach_from(vm);
        }
        if self.state.vms.contains_key(&vm) {
            self.ask(Change::StartVm(vm));
            self.settle();
            if !self.runs(vm) {
                let detail = format!("{:?}", self.state.vms[&vm].observed);
                self.oracle.report("a VM does not start", detail);
            }
        }
    }
}
