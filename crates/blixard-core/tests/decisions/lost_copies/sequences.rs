//! Random sequences of steps.

use blixard_core::RestartPolicy;

use super::NODES;
use super::clocks::Skew;
use super::recovery::Choice;
use super::steps::{Step, VMS};
use crate::rng::Rng;

/// Number of kinds of random steps. Frequent steps have several.
const KINDS: u64 = 98;

impl Step {
    /// Returns a random sequence in which a container with a volume gets updates, faults and restores.
    pub(super) fn sequence_with_update(rng: &mut Rng, length: usize) -> Vec<Self> {
        if rng.one_in(8) {
            return Self::sequence_with_new_id(rng, length);
        }
        let mut steps = vec![
            Self::CreateContainer(1),
            Self::DefineVolume(0),
            Self::Attach(1),
        ];
        if rng.one_in(3) {
            steps.extend([1, 2, 3].map(Self::AddPool));
            steps.push(Self::SetPool(1, true));
        }
        steps.extend([
            Self::SetHa(1, rng.one_in(2)),
            Self::SetReplicas(1, rng.below_three()),
            Self::Settle,
            Self::PoolsAreSaved,
            Self::Snapshot(1),
            Self::BackUp(1),
            Self::Settle,
        ]);
        if rng.one_in(4) {
            steps.push(Self::Upgrade);
        }

        for position in 0..length / 2 {
            let kind = if position == 0 { 0 } else { rng.up_to(20) };
            match kind {
                0..=2 => steps.extend([Self::Stop(1), Self::Settle, Self::Update(1)]),
                3 => steps.extend([Self::Stop(1), Self::Settle, Self::RestoreBackup(1)]),
                4 => steps.push(Self::RestoreWithRestart(1)),
                5 | 6 => steps.push(Self::HostOfDies(1)),
                7 => steps.push(Self::Recover(1, Self::any_choice(rng))),
                8 => steps.push(Self::Start(1)),
                9 => steps.push(Self::DeleteImages),
                10 => steps.push(Self::CancelTooLate),
                _ => steps.push(Self::of_kind(rng.up_to(KINDS), Self::any_vm(rng), rng)),
            }
            // The replicas get the new root disk only after its own host has made it.
            match rng.up_to(4) {
                0 => steps.push(Self::HostOfWorks(1)),
                1 => {}
                _ => steps.push(Self::Settle),
            }
        }
        steps
    }

    /// Returns a random sequence in which a container gets faults, an update of feature level 4 and more faults.
    fn sequence_with_new_id(rng: &mut Rng, length: usize) -> Vec<Self> {
        let mut steps = vec![
            Self::CreateContainer(VMS),
            Self::DefineVolume(rng.below_three()),
            Self::Attach(VMS),
            Self::SetHa(VMS, rng.one_in(2)),
            Self::SetReplicas(VMS, 1),
            Self::Settle,
        ];
        let random = |vm, rng: &mut Rng| {
            let step = Self::of_kind(rng.up_to(KINDS), vm, rng);
            [Some(step), rng.one_in(2).then_some(Self::Settle)]
        };
        for _ in 0..rng.up_to(4) {
            steps.extend(random(VMS, rng).into_iter().flatten());
        }

        steps.extend([Self::Stop(VMS), Self::Settle, Self::UpdateWithNewId]);
        // The old VM exists until its host has done its work.
        match rng.up_to(4) {
            0 => steps.extend([Self::Lead, Self::HostOfDies(VMS)]),
            1 => steps.extend(random(VMS, rng).into_iter().flatten()),
            2 => steps.extend([Self::HostOfWorks(VMS), Self::Lead, Self::HostOfDies(1)]),
            _ => steps.extend([Self::Settle, Self::Start(1)]),
        }
        for _ in 0..length / 2 {
            let vm = Self::any_vm(rng);
            steps.extend(random(vm, rng).into_iter().flatten());
        }
        steps
    }

    /// Returns a random sequence in which disks of a VM with replicas are in pools, and pools fail often.
    pub(super) fn sequence_with_pools(rng: &mut Rng, length: usize) -> Vec<Self> {
        let is_volume_in_pool = !rng.one_in(3);
        let mut steps = vec![Self::Create(1), Self::DefineVolume(0), Self::Attach(1)];
        steps.extend((1..=2 + u8::from(!rng.one_in(3))).map(Self::AddPool));
        steps.extend([
            Self::SetPool(1, !is_volume_in_pool || rng.one_in(3)),
            Self::SetPoolOfVolume(is_volume_in_pool),
            Self::SetHa(1, rng.one_in(2)),
            Self::SetReplicas(1, 1 + u8::from(rng.one_in(2))),
            Self::Settle,
        ]);
        for _ in 0..length / 2 {
            let host = 1 + rng.below_three();
            steps.push(match rng.up_to(12) {
                0 | 1 => Self::PoolFails(host),
                2 => Self::PoolReturns(host),
                3 | 4 => Self::FailOver(1),
                _ => Self::of_kind(rng.up_to(KINDS), 1, rng),
            });
            steps.extend(rng.one_in(2).then_some(Self::Settle));
        }
        steps
    }

    /// Returns a random sequence in which the files of a VM and the clocks part from the records of the cluster.
    pub(super) fn sequence_with_old_copies(rng: &mut Rng, length: usize) -> Vec<Self> {
        let mut steps = vec![Self::Create(1), Self::DefineVolume(0)];
        steps.extend([1, 2, 3].map(Self::AddPool));
        steps.push(Self::SetPool(1, true));
        if rng.one_in(3) {
            steps.extend([Self::Attach(1), Self::SetPoolOfVolume(rng.one_in(2))]);
        }
        steps.push(match rng.up_to(5) {
            0 => Self::SetReplicas(1, 0),
            1 => Self::SetReplicas(1, 1),
            2 => Self::SetReplicas(1, 2),
            _ => Self::SetHa(1, true),
        });
        steps.extend([Self::Settle, Self::PoolsAreSaved]);
        if rng.one_in(2) {
            steps.push(Self::BackupIsDue(1, 1));
        }
        if rng.one_in(5) {
            steps.push(Self::Upgrade);
        }

        // Faults meet more often if most of them concern one host.
        let favourite = 1 + rng.below_three();
        for _ in 0..length / 2 {
            let mut host = favourite;
            if rng.one_in(3) {
                host = 1 + rng.below_three();
            }
            let step = match rng.up_to(32) {
                0 => Self::PoolsAreSaved,
                1 | 2 => Self::PoolReturnsOld(host),
                3 => Self::PoolFails(host),
                4 => Self::PoolReturns(host),
                5 | 6 => Self::Stop(1),
                7 | 8 => Self::Start(1),
                9 | 10 => Self::Dies(host),
                11 | 12 => Self::HostOfDies(1),
                13 => Self::Returns(host),
                14 | 15 => Self::ReturnsWithoutRtc(host),
                16 => Self::SetClock(host, Self::any_skew(rng)),
                17 => Self::WeekPasses,
                18 => Self::TrashExpires,
                19 | 20 => Self::BackupIsDue(1, 1),
                21 => Self::ForceRemove(host),
                22 | 23 => Self::Recover(1, Self::any_choice(rng)),
                24 => Self::FailOver(1),
                25 => Self::DelaysReports(host),
                _ => Self::of_kind(rng.up_to(KINDS), 1, rng),
            };
            steps.push(step);
            if rng.one_in(2) {
                steps.extend(step.sequel(host));
            }
            if !rng.one_in(3) {
                steps.push(Self::Settle);
            }
        }
        steps
    }

    /// Returns a random sequence in which a VM with an RPO of zero loses hosts and pools, and has other copies than its stream.
    pub(super) fn sequence_with_stream(rng: &mut Rng, length: usize) -> Vec<Self> {
        let mut steps = vec![Self::Create(1), Self::DefineVolume(0)];
        if rng.one_in(2) {
            steps.push(Self::Attach(1));
        }
        let has_pools = rng.one_in(2);
        if has_pools {
            steps.extend([1, 2, 3].map(Self::AddPool));
            steps.push(Self::SetPool(1, true));
        }
        steps.extend([
            Self::SetHa(1, true),
            Self::SetReplicas(1, 1 + u8::from(rng.one_in(2))),
            Self::SetLossless(1, true),
            Self::Settle,
        ]);

        for _ in 0..length / 2 {
            let host = 1 + rng.below_three();
            steps.push(match rng.up_to(if has_pools { 36 } else { 24 }) {
                0..=2 => Self::HostOfDies(1),
                3 => Self::Dies(host),
                4..=6 => Self::Returns(host),
                7 => Self::ForceRemove(host),
                8 => Self::Recover(1, Self::any_choice(rng)),
                9 => Self::FailOver(1),
                10 => Self::BackUp(1),
                11 => Self::SetLossless(1, !rng.one_in(3)),
                12 | 13 => Self::HostOfWorks(1),
                24..=27 => Self::PoolsAreSaved,
                28..=30 => Self::PoolReturnsOld(host),
                31 | 32 => Self::PoolFails(host),
                33 => Self::PoolReturns(host),
                34 | 35 => Self::TimePasses,
                _ => Self::of_kind(rng.up_to(KINDS), 1, rng),
            });
            match rng.up_to(4) {
                0 | 1 => steps.push(Self::Settle),
                2 => steps.push(Self::Work(host)),
                _ => {}
            }
        }
        steps
    }

    /// Returns steps that often follow this one.
    fn sequel(self, host: u8) -> Vec<Self> {
        match self {
            Self::Dies(_) => vec![Self::WeekPasses],
            Self::HostOfDies(_) => vec![Self::ReturnsWithoutRtc(host)],
            Self::ForceRemove(1) => vec![Self::Settle, Self::Start(1), Self::AdoptsPools(2)],
            Self::ForceRemove(_) => vec![Self::AdoptsPools(1)],
            _ => Vec::new(),
        }
    }

    fn any_choice(rng: &mut Rng) -> Choice {
        match rng.up_to(4) {
            0 => Choice::Other(rng.below_three()),
            1 => Choice::Empty,
            _ => Choice::Best,
        }
    }

    fn any_skew(rng: &mut Rng) -> Skew {
        [Skew::Right, Skew::WeekBehind, Skew::YearAhead][usize::from(rng.below_three())]
    }

    fn any_vm(rng: &mut Rng) -> u8 {
        if rng.one_in(5) { VMS } else { 1 }
    }

    /// Returns a random sequence, which begins with a VM that has a replica.
    pub(super) fn sequence(rng: &mut Rng, length: usize) -> Vec<Self> {
        let mut steps = vec![Self::Create(1), Self::DefineVolume(0)];
        if rng.one_in(2) {
            steps.push(Self::Attach(1));
        }
        if rng.one_in(3) {
            steps.extend([1, 2, 3].map(Self::AddPool));
            steps.extend([Self::SetPool(1, true), Self::SetPoolOfVolume(rng.one_in(2))]);
        }
        steps.push(Self::SetLabel(1, true));
        steps.push(match rng.up_to(5) {
            0 => Self::SetReplicas(1, 1),
            1 => Self::SetReplicas(1, 2),
            2 => Self::SetPolicy(true, rng.below_three()),
            _ => Self::SetHa(1, true),
        });
        steps.push(Self::Settle);
        let first = steps.len();

        // Faults that need several rare steps are found only if some sequences have few kinds of steps.
        let kinds: Vec<u64> = match rng.up_to(3) {
            0 => (0..KINDS).collect(),
            _ => (0..KINDS)
                .filter(|_| rng.one_in(4))
                .chain([KINDS - 1])
                .collect(),
        };
        for _ in 0..length {
            let kind = kinds[rng.up_to(kinds.len() as u64) as usize];
            steps.push(Self::of_kind(kind, Self::any_vm(rng), rng));
            // Most faults need a step that comes before the cluster has finished its work.
            match rng.up_to(6) {
                0..=2 => steps.push(Self::Settle),
                3 => steps.extend([Self::Lead, Self::Work(1 + rng.below_three())]),
                _ => {}
            }
        }

        if rng.one_in(4) {
            let position = first + rng.up_to(length as u64) as usize;
            steps.splice(position..position, Self::starts_and_ends(rng, length));
        }
        steps
    }

    /// Returns starts and ends of the first VM's guest, of which its replicas miss some.
    fn starts_and_ends(rng: &mut Rng, length: usize) -> Vec<Self> {
        let choices = [
            Self::Start(1),
            Self::Stop(1),
            Self::GuestEnds(1),
            Self::SetRestart(1, RestartPolicy::Always),
            Self::SetRestart(1, RestartPolicy::Never),
        ];
        let mut steps = Vec::new();
        for _ in 0..length {
            steps.push(choices[rng.up_to(choices.len() as u64) as usize]);
            if rng.one_in(2) {
                steps.push(Self::Settle);
            } else {
                // The node reports that it prepares a guest before it starts one.
                steps.extend([Self::HostOfWorks(1); 2]);
            }
        }
        steps
    }

    fn of_kind(kind: u64, vm: u8, rng: &mut Rng) -> Self {
        let host = 1 + rng.up_to(NODES.into()) as u8;
        match kind {
            0 => Self::Create(vm),
            1 | 2 => Self::SetHa(vm, rng.one_in(2)),
            3 | 4 => Self::SetReplicas(vm, rng.below_three()),
            5 | 6 => Self::SetRestart(vm, RestartPolicy::Always),
            7 => Self::SetRestart(vm, RestartPolicy::Never),
            8 | 9 => Self::Start(vm),
            10..=12 => Self::Stop(vm),
            13 => Self::Restart(vm),
            14 => Self::Suspend(vm),
            15 if rng.one_in(2) => Self::Delete(vm),
            15 => Self::Clone,
            16 | 17 => Self::Snapshot(vm),
            18 => Self::DeleteSnapshot(vm),
            19 => Self::RestoreSnapshot(vm),
            20 | 21 => Self::Migrate(vm, host),
            22..=25 => Self::FailOver(vm),
            26 => Self::DefineVolume(rng.below_three()),
            27 => Self::Attach(vm),
            28 => Self::Detach(vm),
            29 => Self::DeleteVolume,
            30 => Self::FailOverVolume,
            31 if rng.one_in(2) => Self::Drain(host),
            31 => Self::Uncordon(host),
            32 => Self::Remove(host),
            33 => Self::ForceRemove(host),
            34 | 35 => Self::GuestEnds(vm),
            36 => Self::GuestPrintsPanic(vm),
            37 | 38 => Self::Dies(host),
            39..=41 => Self::HostOfDies(vm),
            42 => Self::Fills(host),
            43 => Self::Frees(host),
            44 => Self::TimePasses,
            45 => Self::TrashExpires,
            46 | 47 => Self::RestoreFromTrash(vm),
            48 if rng.one_in(4) => Self::Purge(vm),
            48 => Self::RestoreVolume,
            49 => Self::BackUp(vm),
            50 => Self::RestoreBackup(vm),
            51 => Self::CancelJobs(vm),
            52 => Self::Grow(vm),
            53 => Self::CancelMove(vm),
            54 => Self::ForceDetach(vm),
            55 => Self::EmptyTrash,
            56 => Self::Join,
            57 => Self::OthersDie(host),
            58 => Self::RestoreWithRestart(vm),
            59 => Self::CancelOperation,
            60 => Self::TakeOver,
            61 => Self::SetPolicy(rng.one_in(2), rng.below_three()),
            62 => Self::DeletePolicy,
            63 | 64 => Self::SetLabel(vm, rng.one_in(2)),
            65 | 66 => Self::HourPasses(vm),
            67 => Self::AttachSnapshot(vm),
            68 => Self::AddPool(host),
            69 => Self::RemovePool(host),
            70 => Self::SetPool(vm, rng.one_in(2)),
            71 => Self::SetPoolOfVolume(rng.one_in(2)),
            72..=74 => Self::PoolFails(host),
            75 => Self::PoolReturns(host),
            76..=78 => Self::Recover(vm, Self::any_choice(rng)),
            79 | 80 => Self::BackupIsDue(vm, 1 + u8::from(rng.one_in(2))),
            81 | 82 => Self::PoolsAreSaved,
            83 | 84 => Self::PoolReturnsOld(host),
            85 => Self::PoolReturnsEmpty(host),
            86 => Self::SetClock(host, Self::any_skew(rng)),
            87 => Self::ReturnsWithoutRtc(host),
            88 => Self::WeekPasses,
            89 => Self::DelaysReports(host),
            90 => Self::ReportsArrive,
            91 => Self::AdoptsPools(host),
            _ => Self::Returns(host),
        }
    }
}
