//! Feature level and role that each kind of change needs.

use super::Change;
use crate::VolumeName;
use crate::cluster::{ClientRole, FeatureLevel};
use crate::device::DeviceChange;
use crate::disk::StorageReport;
use crate::domain::{AuthorityChange, DomainChange};
use crate::host::HostFeature;
use crate::lease::AvailabilityChange;
use crate::migration::{MigrationChange, MigrationStep};
use crate::operation::OperationChange;
use crate::point::{Job, JobKind, JobResult};
use crate::pool::PoolChange;
use crate::vm::{Allow, VmName};

impl Change {
    /// Returns the lowest feature level whose releases can read this change.
    pub fn level(&self) -> FeatureLevel {
        match self {
            Self::ReportStamp(..)
            | Self::Domain(..)
            | Self::Authority(..)
            | Self::LimitTarget { .. }
            | Self::Operation(_, OperationChange::Recover(_) | OperationChange::ImportVm(_)) => {
                FeatureLevel::FIFTH
            }
            Self::Availability(
                AvailabilityChange::Evict { .. }
                | AvailabilityChange::ReportWatchdog { .. }
                | AvailabilityChange::EnterSync { .. }
                | AvailabilityChange::LeaveSync { .. }
                | AvailabilityChange::MoveInSync { .. },
            ) => FeatureLevel::FIFTH,
            Self::Move(MigrationChange::ReportHypervisor(_, hypervisor))
                if hypervisor.lacks(HostFeature::WriteLog) =>
            {
                FeatureLevel::FIFTH
            }
            Self::Policy(change) if change.has_rpo_of_zero() => FeatureLevel::FIFTH,
            Self::ReportStorage {
                report: StorageReport::ImageOfCopy { .. },
                ..
            } => FeatureLevel::FIFTH,
            Self::Team(change) if change.needs_fifth_level() => FeatureLevel::FIFTH,
            _ if self.has_fifth_level_vm() => FeatureLevel::FIFTH,
            Self::Operation(_, OperationChange::Import(_, request)) if request.recovers => {
                FeatureLevel::FIFTH
            }
            Self::EndJob {
                result: JobResult::Made(point) | JobResult::MadeAndPruned(point, _),
                ..
            }
            | Self::ReportStorage {
                report: StorageReport::Salvaged(_, Some(point)),
                ..
            } if !point.stamps.is_empty() => FeatureLevel::FIFTH,
            _ if self.has_name_with_project() => FeatureLevel::FOURTH,
            Self::InitCluster { .. }
            | Self::ChangeSettings(_)
            | Self::CreateToken(_)
            | Self::RevokeToken(_)
            | Self::AdmitNode { .. }
            | Self::UpdateNode(_)
            | Self::RemoveNode { .. }
            | Self::GrantClient(_)
            | Self::RevokeClient(_)
            | Self::AddImage(_)
            | Self::DeleteImage(_)
            | Self::WantCopy { .. }
            | Self::ReportCopy { .. }
            | Self::CreateVm { .. }
            | Self::StartVm(_)
            | Self::StopVm { .. }
            | Self::RestartVm { .. }
            | Self::DeleteVm(_)
            | Self::PlaceVm { .. }
            | Self::ReportVm { .. }
            | Self::ForgetVm { .. }
            | Self::Note(_)
            | Self::SetDocumentsSecret(_)
            | Self::ReleaseCopy { .. }
            | Self::RecordDeed { .. }
            | Self::RecordBoot { .. }
            | Self::Prefetch { .. }
            | Self::EndPrefetch { .. }
            | Self::Recover { .. } => FeatureLevel::FIRST,
            Self::RaiseLevel { level } => FeatureLevel::SECOND.max(*level),
            Self::AddImageWithMode { .. }
            | Self::ChangeVm { .. }
            | Self::ReportGuest { .. }
            | Self::AddRecipient { .. }
            | Self::RemoveRecipient(_)
            | Self::ReportDelivery { .. }
            | Self::ReportDisk { .. } => FeatureLevel::SECOND,
            Self::ReportHalt { .. }
            | Self::AddImageFor { .. }
            | Self::ReportRun { .. }
            | Self::Trash(_)
            | Self::Team(_)
            | Self::Policy(_)
            | Self::Attachment(..)
            | Self::Pool(_)
            | Self::Device(_)
            | Self::AddJob {
                job: Job {
                    schedule: Some(_), ..
                },
                ..
            }
            | Self::SetSubnet(_)
            | Self::LabelNode(..)
            | Self::Operation(..)
            | Self::RecordAccess { .. }
            | Self::AddJob {
                job:
                    Job {
                        task: JobKind::VerifyBackups(_),
                        ..
                    },
                ..
            }
            | Self::EndJob {
                result: JobResult::MadeAndPruned(..) | JobResult::Verified,
                ..
            }
            | Self::ReportStorage {
                report: StorageReport::Kept(_),
                ..
            } => FeatureLevel::FOURTH,
            Self::Move(MigrationChange::ReportHypervisor(_, hypervisor))
                if hypervisor.abilities.is_some() || !hypervisor.architecture.is_default() =>
            {
                FeatureLevel::FOURTH
            }
            Self::DefineVm(vm) | Self::DefineVmFrom { vm, .. } if vm.successor.is_some() => {
                FeatureLevel::FOURTH
            }
            Self::DefineVm(vm) | Self::DefineVmFrom { vm, .. } => vm.definition.level(),
            Self::DefineVolume { definition, .. } if !definition.pool.is_default() => {
                FeatureLevel::FOURTH
            }
            Self::AddTarget { target, .. } => target.level(),
            Self::DeleteVmAt { .. }
            | Self::ReportVmDisk { .. }
            | Self::RotateLogins(_)
            | Self::RemoveTarget(_)
            | Self::AddJob { .. }
            | Self::EndJob { .. }
            | Self::DefineVolume { .. }
            | Self::DeleteVolume(_)
            | Self::SetReplicas { .. }
            | Self::FailOver(_)
            | Self::ReportStorage { .. }
            | Self::Availability(_)
            | Self::DefineLan(_)
            | Self::DeleteLan(_)
            | Self::ReportNetworks { .. }
            | Self::ConnectClient { .. }
            | Self::ReportHostName { .. }
            | Self::CancelJobs(_)
            | Self::Move(_)
            | Self::ReportLogin { .. } => FeatureLevel::THIRD,
        }
    }

    /// Returns true if a change defines a VM with properties that release 0.4.0 does not know.
    fn has_fifth_level_vm(&self) -> bool {
        let (vm, volumes) = match self {
            Self::DefineVm(vm) => (vm, &[][..]),
            Self::DefineVmFrom { vm, volumes, .. } => (vm, &volumes[..]),
            Self::Operation(_, OperationChange::TakeOver(takeover)) => {
                return takeover.vm.definition.level() == FeatureLevel::FIFTH
                    || takeover.volumes.iter().any(|volume| volume.pool.is_some());
            }
            _ => return false,
        };
        vm.definition.level() == FeatureLevel::FIFTH
            || volumes.iter().any(|volume| volume.pool.is_some())
    }

    /// Returns true if a kind of change from below level 4 has a name with a project, which the releases of those
    /// levels cannot decode.
    fn has_name_with_project(&self) -> bool {
        match self {
            Self::CreateVm { name, .. } => name.is_qualified(),
            Self::ChangeVm { change, .. } => change.name.as_ref().is_some_and(VmName::is_qualified),
            Self::DefineVm(vm) | Self::DefineVmFrom { vm, .. } => {
                let definition = &vm.definition;
                let mut rules = definition.network_cards.iter().flat_map(|card| &card.allow);
                definition.name.is_qualified()
                    || definition.volumes.iter().any(VolumeName::is_qualified)
                    || rules.any(Allow::names_project)
            }
            Self::DefineVolume { definition, .. } => definition.name.is_qualified(),
            _ => false,
        }
    }

    /// Returns the least role of a client that may request this change. Returns `None` for decisions and reports, which
    /// only nodes may propose.
    pub fn least_role(&self) -> Option<ClientRole> {
        match self {
            Self::AddJob { job, .. } if job.schedule.is_some() => None,
            Self::Domain(_, DomainChange::Step(..)) => None,
            Self::Authority(_, change) => match **change {
                AuthorityChange::Set(..) | AuthorityChange::Delete => Some(ClientRole::Admin),
                AuthorityChange::ReplaceAccount(..) => None,
            },
            Self::AddJob {
                job:
                    Job {
                        task:
                            JobKind::DeleteBackup(..)
                            | JobKind::ScheduledBackup(_)
                            | JobKind::VerifyBackups(_),
                        ..
                    },
                ..
            }
            | Self::ChangeSettings(_)
            | Self::CreateToken(_)
            | Self::RevokeToken(_)
            | Self::RemoveNode { .. }
            | Self::GrantClient(_)
            | Self::AddRecipient { .. }
            | Self::RemoveRecipient(_)
            | Self::RotateLogins(_)
            | Self::ReportLogin { .. }
            | Self::AddTarget { .. }
            | Self::LimitTarget { .. }
            | Self::RemoveTarget(_)
            | Self::DefineLan(_)
            | Self::DeleteLan(_)
            | Self::SetSubnet(_)
            | Self::LabelNode(..)
            | Self::Move(
                MigrationChange::Cordon(_)
                | MigrationChange::Drain(..)
                | MigrationChange::Uncordon(_),
            )
            | Self::Pool(PoolChange::Add(_) | PoolChange::Remove { .. })
            | Self::Device(DeviceChange::Define(_) | DeviceChange::Remove(..))
            | Self::RevokeClient(_) => Some(ClientRole::Admin),
            Self::AddImage(_)
            | Self::DeleteImage(_)
            | Self::CreateVm { .. }
            | Self::StartVm(_)
            | Self::StopVm { .. }
            | Self::RestartVm { .. }
            | Self::AddImageWithMode { .. }
            | Self::AddImageFor { .. }
            | Self::ChangeVm { .. }
            | Self::DefineVm(_)
            | Self::DeleteVmAt { .. }
            | Self::AddJob { .. }
            | Self::DefineVmFrom { .. }
            | Self::DefineVolume { .. }
            | Self::DeleteVolume(_)
            | Self::FailOver(_)
            | Self::ConnectClient { .. }
            | Self::Move(
                MigrationChange::Begin(..)
                | MigrationChange::Step(.., MigrationStep::Cancel(_))
                | MigrationChange::Suspend(_),
            )
            | Self::CancelJobs(_)
            | Self::Trash(_)
            | Self::Policy(_)
            | Self::Attachment(..)
            | Self::Domain(..)
            | Self::DeleteVm(_) => Some(ClientRole::Operator),
            Self::Team(change) => change.least_role(),
            Self::Operation(_, change) if change.is_request() => Some(ClientRole::Operator),
            Self::InitCluster { .. }
            | Self::Operation(..)
            | Self::AdmitNode { .. }
            | Self::UpdateNode(_)
            | Self::WantCopy { .. }
            | Self::ReportCopy { .. }
            | Self::PlaceVm { .. }
            | Self::ReportVm { .. }
            | Self::ForgetVm { .. }
            | Self::Note(_)
            | Self::SetDocumentsSecret(_)
            | Self::ReleaseCopy { .. }
            | Self::RecordDeed { .. }
            | Self::RecordBoot { .. }
            | Self::Prefetch { .. }
            | Self::EndPrefetch { .. }
            | Self::Recover { .. }
            | Self::ReportGuest { .. }
            | Self::ReportDelivery { .. }
            | Self::ReportDisk { .. }
            | Self::ReportVmDisk { .. }
            | Self::EndJob { .. }
            | Self::SetReplicas { .. }
            | Self::ReportStorage { .. }
            | Self::Availability(_)
            | Self::ReportNetworks { .. }
            | Self::ReportHostName { .. }
            | Self::Move(_)
            | Self::ReportHalt { .. }
            | Self::ReportRun { .. }
            | Self::RecordAccess { .. }
            | Self::Pool(_)
            | Self::Device(_)
            | Self::ReportStamp(..)
            | Self::RaiseLevel { .. } => None,
        }
    }
}
