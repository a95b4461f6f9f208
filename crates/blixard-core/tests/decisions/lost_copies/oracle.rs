//! What users may expect. The expectations come from the files of the hosts and from what users have asked for, and never
//! from the state or the stamps, which are only compared with them.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use blixard_core::{DiskGroup, DiskId, ImageId, NodeId, PointId, Power, UnixMs, Vm, VmId};

use super::World;
use super::files::{Content, File, Trashed};
use super::hosts::{Host, is_running};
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
    pub(super) branches: BTreeMap<DiskId, Vec<Content>>,
    /// Newest contents that commands have passed over since the last write to each disk.
    passed_over: BTreeMap<DiskId, Vec<Content>>,
    /// Content before each write.
    parents: BTreeMap<Content, Content>,
    /// Contents that changes have left on a replica for which they were not computed.
    pub(super) mixtures: BTreeSet<Content>,
    /// Contents that a stream has copied and no point has, each with the content of the last checkpoint before it.
    streamed: BTreeMap<Content, Content>,
    /// Those of them that a pool has lost by going back to after that checkpoint.
    lost_since_checkpoint: BTreeSet<Content>,
    /// Contents that a user's command has replaced, with all that has led to them.
    replaced: BTreeSet<Content>,
    /// Own disks of VMs that the status has shown as made.
    pub(super) shown_disks: BTreeSet<DiskId>,
    /// Time at which each disk last got back content that it had given up, by a restore or a failover. That
    /// counts as a write.
    restored_ms: BTreeMap<DiskId, u64>,
    /// Files of detached volumes that a user has left behind in a failover. They count as part of the trash.
    left_volumes: BTreeSet<(NodeId, DiskId)>,
    /// Disks that were lost, until a pool without its host brought a copy.
    pub(super) found: BTreeSet<DiskId>,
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

    /// Returns a content, and then all that have led to it.
    fn lineage(&self, content: Content) -> impl Iterator<Item = Content> {
        std::iter::successors(Some(content), |later| self.parents.get(later).copied())
    }

    fn descends_from(&self, content: Content, earlier: Content) -> bool {
        // Each write is later than the content that it changes.
        self.lineage(content).find(|own| *own <= earlier) == Some(earlier)
    }

    /// Returns true if writes have led from the first content to the second, and from that to the third.
    pub(super) fn lies_between(&self, first: Content, content: Content, last: Content) -> bool {
        self.descends_from(content, first) && self.descends_from(last, content)
    }

    pub(super) fn expect_replacement(&mut self, content: Content) {
        self.replaced.extend(Vec::from_iter(self.lineage(content)));
    }

    /// Returns the last write that has led both to a content and to the newest one.
    pub(super) fn last_common_write(&self, disk: DiskId, content: Content) -> Option<Content> {
        self.lineage(content)
            .find(|write| self.is_on_present_branch(disk, *write))
    }

    pub(super) fn record_write(&mut self, disk: DiskId, before: Content, after: Content) {
        // All empty disks have the content 0, which must not make them relatives.
        if before != 0 {
            self.parents.insert(after, before);
        }
        if self.is_given_up(disk) {
            return;
        }
        if let Some(newest) = self.newest(disk).filter(|newest| *newest != before) {
            let detail = format!("disk {disk} has {before} in place of {newest}");
            self.report("a guest with another content", detail);
        }
        if self.mixtures.contains(&before) {
            self.report("a guest on a mixture", format!("disk {disk}"));
        }
        self.passed_over.remove(&disk);
        self.branches.entry(disk).or_default().push(after);
    }

    pub(super) fn record_streamed(&mut self, before: Content, after: Content) {
        if after != before {
            self.streamed.insert(after, self.at_last_point(before));
        }
    }

    pub(super) fn record_point(&mut self, content: Content) {
        self.streamed.remove(&content);
    }

    /// Returns the content of a copy without the writes that only its stream has brought.
    fn at_last_point(&self, content: Content) -> Content {
        self.streamed.get(&content).copied().unwrap_or(content)
    }

    /// Notes that a copy has turned up. A disk that had none left must now be usable again.
    pub(super) fn expect_found(&mut self, disk: DiskId) {
        if !self.is_given_up(disk) && self.newest(disk).is_none() {
            self.found.insert(disk);
        }
    }

    /// Makes an earlier content of a disk its newest.
    fn continue_from(&mut self, disk: DiskId, content: Content) {
        let newest = self.newest(disk);
        self.passed_over.entry(disk).or_default().extend(newest);
        let mut branch = Vec::from_iter(self.lineage(content));
        branch.reverse();
        self.branches.insert(disk, branch);
    }
}

impl Host {
    /// Returns the contents of the intact copies of a disk, also those in the trash.
    pub(super) fn copies(&self, disk: DiskId) -> impl Iterator<Item = Content> {
        let trashed = self
            .trash
            .values()
            .filter(move |entry| entry.disk == disk && entry.file.place != Place::Gone);
        self.copies_in_use(disk)
            .chain(trashed.map(|entry| entry.file.content))
    }

    fn copies_in_use(&self, disk: DiskId) -> impl Iterator<Item = Content> {
        let files = [&self.disks, &self.replicas].into_iter();
        let files = files.filter_map(move |files| files.get(&disk));
        files
            .filter(|file| file.place != Place::Gone)
            .map(|file| file.content)
    }

    fn has_snapshot(&self, id: PointId) -> bool {
        let mut trashed = self.trash.values();
        self.has_snapshot_in_use(id) || trashed.any(|entry| entry.file.snapshots.contains_key(&id))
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

    pub(super) fn any_live_host(&self, has: impl Fn(&Host) -> bool) -> bool {
        self.live_hosts().any(|host| has(&host))
    }

    /// Returns the contents that the backups have of a disk.
    pub(super) fn backed_up(&self, disk: DiskId) -> impl Iterator<Item = Content> {
        let backups = self.backups.values();
        backups.filter_map(move |backup| backup.saved.contents.get(&disk).copied())
    }

    /// Returns the contents of all copies of a disk, in reach or not, apart from one snapshot.
    fn all_contents(&self, disk: DiskId, apart_from: Option<PointId>) -> Vec<Content> {
        let mut contents = Vec::from_iter(self.backed_up(disk));
        for host in self.hosts.values() {
            contents.extend(host.copies(disk));
            let trashed = host.trash.values().map(|entry| &entry.file);
            let files = host
                .disks
                .values()
                .chain(host.replicas.values())
                .chain(trashed);
            for (id, snapshot) in files.flat_map(|file| &file.snapshots) {
                if Some(*id) != apart_from {
                    contents.extend(snapshot.contents.get(&disk));
                }
            }
        }
        contents
    }

    fn has_no_copy(&self, disk: DiskId) -> bool {
        let mut on_hosts = self.hosts.values().flat_map(|host| host.copies(disk));
        on_hosts.next().is_none() && self.backed_up(disk).next().is_none()
    }

    /// Checks that a copy which has just gone without a command has left a descendant.
    pub(super) fn expect_descendant(&mut self, disk: DiskId, content: Content, kind: &'static str) {
        self.expect_descendant_apart_from(None, disk, content, kind);
    }

    fn expect_descendant_apart_from(
        &mut self,
        snapshot: Option<PointId>,
        disk: DiskId,
        content: Content,
        kind: &'static str,
    ) {
        let oracle = &self.oracle;
        let is_named = oracle.is_given_up(disk) || oracle.replaced.contains(&content);
        let is_untraceable = oracle.lost_since_checkpoint.contains(&content);
        if content == 0 || is_named || is_untraceable || oracle.mixtures.contains(&content) {
            return;
        }
        let mut others = self.all_contents(disk, snapshot).into_iter();
        if !others.any(|other| oracle.descends_from(other, content)) {
            self.oracle
                .report(kind, format!("content {content} of disk {disk}"));
        }
    }

    /// Notes that a schedule is about to delete a snapshot.
    pub(super) fn expect_expiry_of_snapshot(&mut self, vm: VmId, id: PointId) {
        let own = DiskId::of_vm(vm);
        let mut files = self.hosts.values().filter_map(|host| host.disks.get(&own));
        let Some(snapshot) = files.find_map(|file| file.snapshots.get(&id)) else {
            return;
        };
        for (disk, content) in snapshot.contents.clone() {
            self.expect_descendant_apart_from(Some(id), disk, content, "a last snapshot expires");
        }
    }

    /// Returns true if a disk belongs to a node, or if no guest has written since the disk has left that node.
    pub(super) fn is_last_user_of(&self, node: NodeId, disk: DiskId) -> bool {
        let file = self.hosts[&node].disks.get(&disk);
        self.state.node_of_disk(disk) == Some(node)
            || file.is_some_and(|file| Some(file.content) == self.oracle.newest(disk))
    }

    /// Notes that the pool of a disk has gone back to an instant at which a guest had the disk open. No write changes a
    /// stamp. So unless a point has one of the later writes, no stamp can show that they were made. That also holds for
    /// the writes that a stream has copied since its last checkpoint.
    pub(super) fn expect_loss_without_trace(&mut self, node: NodeId, disk: DiskId) {
        let Some(file) = self.hosts[&node].disks.get(&disk) else {
            return;
        };
        let content = file.content;
        let oracle = &self.oracle;
        let is_later = |other: Content| other != content && oracle.descends_from(other, content);
        let mut later = self.all_contents(disk, None);
        later.retain(|other| is_later(*other));
        let has_trace = later
            .iter()
            .any(|other| is_later(oracle.at_last_point(*other)));

        if has_trace || !oracle.is_on_present_branch(disk, content) {
            return;
        }

        // After a failover, the disk continues with the writes of the stream.
        if later.is_empty() || self.state.node_of_disk(disk) == Some(node) {
            self.oracle.continue_from(disk, content);
        }
        self.oracle.lost_since_checkpoint.extend(later);
    }

    /// Notes that a command has chosen the content from which a disk continues.
    pub(super) fn expect_choice(&mut self, disk: DiskId, content: Content) {
        if !self.oracle.is_given_up(disk) {
            self.oracle.restored_ms.insert(disk, self.now_ms);
            self.oracle.continue_from(disk, content);
        }
    }

    /// Returns true if the disk has changed since a command has last chosen its content. Until a copy has such a change,
    /// a later loss undoes that command, and the best copy is the one with the most writes from before.
    pub(super) fn knows_last_choice(&self, disk: DiskId) -> bool {
        let Some(chosen_ms) = self.oracle.restored_ms.get(&disk) else {
            return true;
        };
        let mut contents = self
            .live_hosts()
            .flat_map(|host| Vec::from_iter(host.copies(disk)));
        contents.any(|content| content > *chosen_ms)
    }

    /// Checks that a file which is in use lies on the image of its VM.
    pub(super) fn check_image(&mut self, disk: DiskId, image: Option<ImageId>, kind: &'static str) {
        let expected = self.state.vm_with_disk(disk).map(Vm::image);
        if image != expected {
            self.oracle.report(kind, format!("disk {disk}"));
        }
    }

    /// Notes that a user has accepted the loss of the snapshots of a VM whose node was removed.
    pub(super) fn expect_loss_of_snapshots(&mut self, vm: VmId) {
        self.oracle.snapshots.retain(|_, own| *own != vm);
    }

    /// Checks that an automatic failover gives up no more writes than the VM allows.
    pub(super) fn check_max_loss(&mut self, group: &DiskGroup, to: NodeId) {
        let vm = &self.state.vms[&group.vm().unwrap()];
        let limit_ms = self.state.definition(vm).max_loss().ms();
        for disk in group.disk_ids() {
            let Some(branch) = self.oracle.branches.get(&disk) else {
                continue;
            };
            let content = self.hosts[&to].replicas[&disk].content;
            let common = self.oracle.last_common_write(disk, content);
            let Some(first_lost) = branch.iter().find(|write| Some(**write) > common) else {
                continue;
            };
            // The restore of an old backup is a recent change, however old its writes are.
            let restored_ms = self.oracle.restored_ms.get(&disk).unwrap_or(first_lost);
            let lost_ms = branch
                .last()
                .unwrap()
                .saturating_sub(*first_lost.max(restored_ms));
            if lost_ms > limit_ms || limit_ms == 0 {
                let detail = format!("disk {disk} loses {lost_ms} ms on node {to}");
                self.oracle.report("a failover beyond --max-loss", detail);
            }
        }
    }

    /// Notes that a pool has lost files, with all that only those files had.
    pub(super) fn expect_loss_of_pool(&mut self) {
        for disk in Vec::from_iter(self.oracle.branches.keys().copied()) {
            if self.has_no_copy(disk) {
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
            if self.has_no_copy(*disk) {
                self.oracle.forget(*disk);
            }
        }
    }

    /// Notes that a node is about to give up a whole replica.
    pub(super) fn expect_drop(&mut self, node: NodeId, disk: DiskId) {
        let newest = self.oracle.newest(disk);
        let has_newest = |host: &Host| host.copies(disk).any(|copy| Some(copy) == newest);
        // A user has chosen another copy for this node. The trash keeps the replica.
        if self.state.node_of_disk(disk) == Some(node) {
            return;
        }
        // A forced removal has given the original up. The trash then keeps the replica.
        if !self.has_newest_in_reach(disk) && self.hosts.values().any(has_newest) {
            let detail = format!("node {node} drops disk {disk}");
            self.oracle
                .report("a replica goes while its original is away", detail);
        }
    }

    /// Checks that a replica which is about to be deleted in a failed pool is not the best copy that is left.
    pub(super) fn check_unreadable_replica(&mut self, node: NodeId, disk: DiskId) {
        let host = &self.hosts[&node];
        let Some(file) = host
            .replicas
            .get(&disk)
            .filter(|file| host.is_in_failed_pool(file))
        else {
            return;
        };
        let mut others = self.hosts.iter().filter(|(other, _)| **other != node);
        let is_only = others.all(|(_, other)| other.copies_in_use(disk).next().is_none());
        // A user has chosen another copy for this node. The trash keeps the replica.
        let is_chosen = self.state.node_of_disk(disk) == Some(node);
        if is_only && !is_chosen && self.oracle.is_on_present_branch(disk, file.content) {
            let detail = format!("disk {disk} on node {node}");
            self.oracle
                .report("a replica in a failed pool is given up", detail);
        }
    }

    /// Notes that a user has got a disk back from the trash.
    pub(super) fn expect_restore(&mut self, disk: DiskId, content: Content) {
        self.oracle.given_up.remove(&disk);
        self.expect_choice(disk, content);
    }

    /// Checks that no replica has more writes than the entry of the trash that is about to replace a lost group.
    pub(super) fn check_entry(&mut self, group: &DiskGroup, content: Content) {
        let disk = group.disks[0].id;
        for node in self.state.replicas_of(group).into_keys() {
            let common_with = |content| self.oracle.last_common_write(disk, content);
            if self.is_up(node)
                && self.point_on(node, group).is_some()
                && common_with(self.hosts[&node].replicas[&disk].content) > common_with(content)
                && self.knows_last_choice(disk)
            {
                let detail = format!("disk {disk} on node {node}");
                self.oracle.report("a restore hides a newer copy", detail);
            }
        }
    }

    /// Notes that a node has deleted a file for good.
    pub(super) fn expect_deletion(&mut self, node: NodeId, disk: DiskId, file: &File) {
        let is_as_new = |host: &Host| host.copies(disk).any(|content| content >= file.content);
        let is_replaced = self.oracle.replaced.contains(&file.content);
        if !is_replaced && !self.has_newest_in_reach(disk) && !self.any_live_host(is_as_new) {
            let detail = format!("node {node} has deleted disk {disk}");
            self.oracle
                .report("the best living copy is deleted", detail);
        }
        self.expect_descendant(disk, file.content, "a last copy expires");
    }

    /// Notes that a node is about to create a disk.
    pub(super) fn expect_empty_disk(&mut self, disk: DiskId) {
        let has_copy = |host: &Host| host.copies(disk).next().is_some();
        if self.oracle.newest(disk).is_some() && self.hosts.values().any(has_copy) {
            let detail = format!("a host has a copy of disk {disk}");
            self.oracle.report("a start on an empty disk", detail);
        }
        if self.oracle.shown_disks.contains(&disk) {
            let kind = match self.backed_up(disk).next() {
                Some(_) => "an empty disk in place of a backup",
                None => "an empty disk in place of a lost one",
            };
            self.oracle.report(kind, format!("disk {disk}"));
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
        others.retain(|node, replica| {
            replica.is_whole() && self.is_up(*node) && !self.state.is_fenced(*node)
        });
        if !self.knows_last_choice(disk) {
            return;
        }
        if let Some(better) = others
            .keys()
            .find(|other| content_on(**other) > content_on(chosen))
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
            // No command can use such a replica, and only its own node knows of it.
            let replica = removed.replicas.get(&disk);
            let is_unknown = removed.is_dead && replica.is_some_and(|file| file.has_lost_its_point);
            let had_copy = removed.copies_in_use(disk).next().is_some() && !is_unknown;
            let is_last = had_copy && !self.any_live_host(has_copy);
            let best_left = self
                .live_hosts()
                .filter_map(|host| self.best_copy(&host, disk))
                .max();
            let is_newest = !removed.is_dead && self.best_copy(&removed, disk) > best_left;
            if !is_forced && !is_left && (is_last || is_newest) {
                let detail = format!("node {node} had disk {disk}");
                self.oracle
                    .report("the best living copy is removed", detail);
            }
            if self.has_no_copy(disk) {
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
        findings.extend(self.state.vms.keys().filter_map(|vm| self.false_sync(*vm)));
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

    /// Returns true if a copy has the newest content. If a user has chosen another copy that then could not be used, the
    /// content from before that choice lacks nothing either.
    pub(super) fn lacks_nothing(&self, disk: DiskId, content: Content) -> bool {
        let mut passed_over = self.oracle.passed_over.get(&disk).into_iter().flatten();
        let newest = self.oracle.newest(disk);
        let has_more = self.oracle.lost_since_checkpoint.contains(&content)
            && newest.is_some_and(|newest| self.oracle.descends_from(content, newest));
        newest == Some(content)
            || has_more
            || self.state.is_outdated(disk) && passed_over.any(|earlier| *earlier == content)
    }

    /// Compares the age of a replica, and its claim to have all data, with its content.
    fn false_claim(&self, group: &DiskGroup, node: NodeId) -> Option<(&'static str, String)> {
        let point = self.point_on(node, group)?;
        let stamps = self.replica_stamps(node, group);
        let has_all_data = point.is_current(self.state.version_at_rest(group))
            || !stamps.is_empty() && stamps.iter().all(|stamp| self.state.has_all_writes(stamp));
        for disk in &group.disks {
            let content = self.hosts[&node].replicas[&disk.id].content;
            let detail = || format!("disk {} on node {node}", disk.id);
            if has_all_data && !self.lacks_nothing(disk.id, content) {
                return Some(("a false \"has all data\"", detail()));
            }
        }

        // The time of day is for people, and is only as good as the clocks.
        if self.has_had_wrong_clock {
            return None;
        }
        // A copy from another branch has its own writes, of which the age says nothing.
        let own = group.disks[0].id;
        let file = &self.hosts[&node].replicas[&own];
        let content = file.content;
        let branch = self.oracle.branches.get(&own)?;
        let lacked = branch.iter().find(|write| **write > content)?;
        // No stamp shows that a pool has gone back to after the last checkpoint.
        if file.is_rolled_back() && self.oracle.at_last_point(*branch.last()?) <= content {
            return None;
        }
        let lacked_ms = self
            .oracle
            .restored_ms
            .get(&own)
            .unwrap_or(lacked)
            .max(lacked);
        (*lacked_ms < point.at.0 && branch.contains(&content))
            .then(|| ("a false age", format!("disk {own} on node {node}")))
    }

    pub(super) fn runs(&self, vm: VmId) -> bool {
        let host = self.node_of(vm).map(|node| &self.hosts[&node]);
        host.is_some_and(|host| host.vms.get(&vm).is_some_and(is_running))
    }

    fn would_fail_over(&self, vm: VmId) -> bool {
        let lost = self.node_of(vm).into_iter().collect();
        self.state
            .movable_vms(&lost)
            .iter()
            .any(|movable| movable.id == vm)
    }
}
