//! The end of each sequence: a user does what the product advises, which must bring each living copy back into use.

use blixard_core::{Change, DiskId, NodeId, VmId};

use super::hosts::Host;
use super::recovery::Choice;
use super::steps::{Step, VMS};
use super::{NODES, World};
use crate::generator::vm_id;

/// Commands after which a VM must run. A start may be the first to find a disk old, and a copy may lack a volume.
const ATTEMPTS_MAX: usize = 5;

fn asks_for_stop(refusal: &str) -> bool {
    refusal.contains("stop it first") || refusal.contains("discard the memory")
}

impl World {
    /// Ends the faults, and checks that each VM and volume with a living copy can be used again. The hosts and pools that
    /// have failed stay so at first. Then they return, and must bring back their snapshots.
    pub(super) fn check_recovery(&mut self) {
        for host in self.hosts.values_mut() {
            host.is_full = false;
        }
        self.deliver_late_reports();
        self.cancels_too_late = false;
        self.settle();
        self.import_containers();
        self.settle();
        // Volumes come first, because a VM waits for them.
        for disk in Vec::from_iter(self.oracle.branches.keys().rev().copied()) {
            self.recover(disk);
        }

        for node in Vec::from_iter(self.hosts.keys().copied()) {
            self.set_failure_of_pool(node, false);
            self.boot(node, true);
        }
        self.settle();
        for disk in Vec::from_iter(self.oracle.branches.keys().rev().copied()) {
            self.recover(disk);
        }
        for disk in std::mem::take(&mut self.oracle.found) {
            if self.state.vm_with_disk(disk).is_some() {
                self.recover(disk);
            }
        }
        // A VM without any copy can still start on its image.
        for vm in Vec::from_iter(self.state.vms.keys().copied()) {
            let own = DiskId::of_vm(vm);
            if self.oracle.newest(own).is_none() && self.has_problem(vm) {
                self.bring_back(vm, Choice::Empty);
            }
        }
        for (id, vm) in self.oracle.snapshots.clone() {
            let is_kept = |host: &Host| {
                let mut forgotten = host.trash.values().filter(|entry| entry.is_forgotten);
                forgotten.any(|entry| entry.file.snapshots.contains_key(&id))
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
        let advice = self.state.way_to_recover(disk, &up).unwrap_or_default();
        if advice.contains("looks for a copy") && self.fail_over(disk).is_ok() {
            return Ok(());
        }
        if let Some((_, name)) = advice.split_once("waits for VM vm") {
            let number = name.split(',').next().unwrap().parse().unwrap();
            self.bring_back(vm_id(number), Choice::Best);
            return Ok(());
        }
        if advice.contains("--from disk") {
            if advice.contains("volume detach") {
                self.detach_everywhere(disk);
            }
            self.keep_old_volume(disk);
            return Ok(());
        }
        if !advice.contains("continues from") {
            // `doctor` names the entries of the trash that may be last copies.
            self.state
                .needs_its_copies(disk)
                .then_some(())
                .ok_or("nothing names a copy")?;
            return self.follow_advice_on_trash(disk);
        }
        let mut result = self.fail_over(disk);
        // A node whose pool has failed still answers.
        if result.as_ref().is_err_and(|refusal| asks_for_stop(refusal)) {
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

    /// Attaches a volume to a new VM, and recovers that VM.
    fn keep_old_volume(&mut self, volume: DiskId) {
        // The advice needs a new VM, which a drained host does not take.
        for host in 1..=NODES {
            self.take(Step::Uncordon(host));
        }
        let number = VMS + 1;
        self.take(Step::Create(number));
        self.settle();
        self.take(Step::Attach(number));
        if self.state.storage.volumes[&volume].vm.is_none() {
            // The host of that VM lacks the pool.
            self.take(Step::SetPoolOfVolume(false));
            self.take(Step::Attach(number));
        }
        self.settle();
        self.bring_back(vm_id(number), Choice::Best);
    }

    fn follow_advice_on_trash(&mut self, disk: DiskId) -> Result<(), String> {
        self.detach_everywhere(disk);
        let mut result = self.restore_from_trash(disk);
        if result
            .as_ref()
            .is_err_and(|refusal| refusal.contains("by its id"))
        {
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
            Err(ref refusal) if let Some((_, rest)) = refusal.split_once("host remove ") => {
                let node = rest.split(' ').next().unwrap().parse().unwrap();
                self.remove(NodeId(node), true);
                self.settle();
                self.restore_entry(disk, true)
            }
            result => result,
        }
    }

    /// Follows the advice for a disk, and gives up its pool if a refusal names that. Then lets the cluster work.
    fn follow_advice_with_pools(&mut self, disk: DiskId) -> Result<(), String> {
        let mut result = self.follow_advice(disk);
        if result
            .as_ref()
            .is_err_and(|refusal| refusal.contains("pool fast"))
        {
            self.leave_pool(disk.owning_vm());
            result = self.follow_advice(disk);
        }
        self.settle();
        result
    }

    /// Brings a disk to a node that is up, if such a node or the target has a copy.
    fn recover(&mut self, disk: DiskId) {
        let is_on_host = self.is_on_usable_host(disk);
        // A volume is of no use without the VM that has it.
        if self.state.group_id_of(disk) != disk {
            return;
        }
        let vm = disk.owning_vm();
        if self.state.vms.contains_key(&vm) {
            if is_on_host || self.has_usable_backup(vm) {
                self.bring_back(vm, Choice::Best);
            }
            return;
        }

        if is_on_host && !self.is_at_hand(disk) {
            let refusal = self.follow_advice_with_pools(disk).err();
            if !self.is_at_hand(disk) {
                let detail = format!("disk {disk}: {refusal:?}");
                self.oracle.report("no command uses a living copy", detail);
            }
        }
    }

    /// Returns true if a host that is up has a copy of a disk. A host can take over no VM that needs its failed pool.
    fn is_on_usable_host(&self, disk: DiskId) -> bool {
        self.any_live_host(|host| {
            let unproven = host
                .replicas
                .get(&disk)
                .filter(|file| file.has_lost_its_point);
            host.copies(disk).count() > unproven.iter().count() && !host.has_failed_pool
        })
    }

    fn is_at_hand(&self, disk: DiskId) -> bool {
        let Some(node) = self.state.node_of_disk(disk) else {
            return false;
        };
        self.is_up(node) && self.hosts[&node].can_read_disk(disk) && !self.state.is_outdated(disk)
    }

    /// Returns true if a VM has a backup, and a host could write that backup.
    fn has_usable_backup(&self, vm: VmId) -> bool {
        self.backed_up(DiskId::of_vm(vm)).next().is_some()
            && self.any_live_host(|host| !host.has_failed_pool)
    }

    fn has_problem(&self, vm: VmId) -> bool {
        let vm = &self.state.vms[&vm];
        self.state.problem_of_disks(vm, &self.up_nodes()).is_some()
    }

    /// Follows the advice for a VM until its guest runs.
    fn bring_back(&mut self, vm: VmId, choice: Choice) {
        let own = DiskId::of_vm(vm);
        let mut refusal = None;
        for _ in 0..ATTEMPTS_MAX {
            self.cancel_move(vm);
            let advice = self.state.way_to_recover(own, &self.up_nodes());
            let advice = advice.unwrap_or_default();
            if advice.contains("vm recover") {
                refusal = self.recover_vm(vm, choice).err();
                if refusal
                    .as_ref()
                    .is_some_and(|refusal| refusal.contains("turn its host off"))
                {
                    self.take(Step::HostOfDies(vm.0[0]));
                } else if let Some(refusal) = &refusal {
                    if advice.contains("continues from") && choice == Choice::Best {
                        let detail = format!("{advice}, but {refusal}");
                        return self.oracle.report("advice that does not work", detail);
                    }
                    // A backup with a volume that its VM no longer has is of use only as another VM.
                    if refusal.contains("restore as a new VM") && !self.is_on_usable_host(own) {
                        return;
                    }
                    self.follow_refusal(vm, refusal);
                    if advice.contains("volume detach") {
                        self.stop(vm);
                        self.detach_from(vm);
                    }
                }
            } else if advice.contains("volume detach") {
                self.stop(vm);
                self.detach_from(vm);
            } else if self.runs(vm) {
                return;
            } else {
                self.ask(Change::StartVm(vm));
            }
            self.settle();
        }

        let observed = &self.state.vms[&vm].observed;
        match refusal {
            Some(refusal) => self.oracle.report("no command uses a living copy", refusal),
            None => self
                .oracle
                .report("a VM does not start", format!("{observed:?}")),
        }
    }

    /// Removes the obstacle that the refusal of a recovery names.
    fn follow_refusal(&mut self, vm: VmId, refusal: &str) {
        if refusal.contains("pool fast") {
            // The refusal to change a suspended VM names this command.
            if self.state.moves.suspended.contains_key(&vm) {
                self.stop(vm);
            }
            self.leave_pool(vm);
        }
        if refusal.contains("blixard vm failover") {
            _ = self.fail_over(DiskId::of_vm(vm));
        }
    }
}
