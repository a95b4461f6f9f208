//! Walks an example of each of the node's refusals.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::str::FromStr;

use blixard_api::{ErrorCode, Fault, FaultKind};
use blixard_core::copies::CopyPlace;
use blixard_core::{
    Architecture, BlobHash, ClientRole, DiskId, EntryId, GroupName, NodeId, OperationId, PointId,
    ShareId, VmId,
};

use super::*;
use crate::catalogs::PullError;

/// Words in the name of a variant that decide its code, whatever its topic. The first match counts.
const CODES_BY_NAME: [(&str, ErrorCode); 11] = [
    ("VmNotFound", ErrorCode::VmNotFound),
    ("ImageNotFound", ErrorCode::ImageNotFound),
    ("NotFound", ErrorCode::NotFound),
    ("NameTaken", ErrorCode::NameTaken),
    ("InUse", ErrorCode::InUse),
    ("LimitReached", ErrorCode::LimitReached),
    ("NotRunning", ErrorCode::NotRunning),
    ("NeedsRestart", ErrorCode::NeedsRestart),
    ("NeedsUpgrade", ErrorCode::NeedsUpgrade),
    ("Silent", ErrorCode::Unavailable),
    ("Damaged", ErrorCode::Damaged),
];

struct Example {
    /// Name of the enum and of the variant, such as `VmFault::Deleted`.
    name: String,
    fault: Fault,
}

fn example<T: Debug + Into<Fault>>(refusal: T) -> Example {
    let topic = std::any::type_name::<T>()
        .rsplit("::")
        .next()
        .expect("a type has a name");
    Example {
        name: format!("{topic}::{}", first_word(&format!("{refusal:?}"))),
        fault: refusal.into(),
    }
}

fn first_word(text: &str) -> &str {
    text.split([' ', '(', ',']).next().unwrap_or_default()
}

fn name<T: FromStr<Err: Debug>>() -> T {
    "web".parse().expect("this is a valid name")
}

fn text() -> String {
    "text".to_owned()
}

/// Returns the refusals that only pass on the reason of another crate, so that the node knows no next step.
fn examples_without_next_step() -> Vec<Example> {
    vec![
        example(BackupFault::CannotBeRestored { reason: text() }),
        example(DeviceFault::Unusable {
            node: NodeId(2),
            reason: text(),
        }),
        example(FailoverFault::Impossible { reason: text() }),
        example(ImageFault::NoRoom { reason: text() }),
        example(ImageFault::Unusable {
            part: "text",
            reason: text(),
        }),
        example(MigrationFault::CannotMove {
            vm: name(),
            reason: text(),
        }),
        example(PoolFault::UnusableFolder {
            node: NodeId(2),
            reason: text(),
        }),
        example(TeamFault::RuleDoesNotCount {
            user: text(),
            reason: text(),
        }),
        example(TrashFault::CannotBeRestored { reason: text() }),
        example(VmFault::GuestFailed {
            vm: text(),
            reason: text(),
        }),
    ]
}

fn examples_with_next_step() -> Vec<Example> {
    vec![
        example(AccessFault::UnknownCaller),
        example(AccessFault::ClientNotFound),
        example(AccessFault::GrantHasEnded),
        example(AccessFault::RoleTooLow {
            project: text(),
            role: ClientRole::Viewer,
            needed: ClientRole::Viewer,
        }),
        example(AccessFault::NoRoleInProject { project: text() }),
        example(BackupFault::NotFound {
            target: name(),
            backup: PointId([1; 8]),
        }),
        example(BackupFault::NoTarget),
        example(BackupFault::NoTargetInProject),
        example(BackupFault::SeveralTargets),
        example(BackupFault::NotEncrypted(name())),
        example(BackupFault::OfAnotherCluster(PointId([1; 8]))),
        example(BackupFault::TargetFailed {
            target: name(),
            node: NodeId(2),
            reason: text(),
        }),
        example(BackupFault::TargetIsSlow {
            target: name(),
            node: NodeId(2),
            seconds: 5,
        }),
        example(BackupFault::RequestLimitReached {
            target: name(),
            node: NodeId(2),
        }),
        example(BackupFault::TakeoverNeedsName),
        example(BackupFault::NameTaken(name())),
        example(BackupFault::FileIsDamaged { file: text() }),
        example(BackupFault::ImageNotFound),
        example(BackupFault::VmHasAnotherImage(name())),
        example(BackupFault::ProjectHasAnotherImage(name())),
        example(BackupFault::OtherArchitecture {
            image: name(),
            of_backup: Architecture::default(),
            of_image: Architecture::default(),
        }),
        example(ClusterFault::IsStarting),
        example(ClusterFault::NoLeader),
        example(ClusterFault::LeaderHasChanged),
        example(ClusterFault::NotAVoter(NodeId(2))),
        example(ClusterFault::SuccessorIsSilent(NodeId(2))),
        example(ClusterFault::VotersAreSilent),
        example(ClusterFault::NoneElected { seconds: 5 }),
        example(ClusterFault::OtherElected {
            leader: NodeId(2),
            wanted: NodeId(2),
        }),
        example(ClusterFault::NewestLogIsOnUnknownNode),
        example(ClusterFault::NewestLogHasMoved),
        example(CopiesFault::NeedsUpgrade(name())),
        example(CopiesFault::NotFound(name())),
        example(CopiesFault::NothingToRecover(name())),
        example(CopiesFault::DisksAreBack(name())),
        example(CopiesFault::NoUsableCopy(name())),
        example(CopiesFault::UnusableCopy {
            vm: name(),
            place: CopyPlace::Empty,
            reason: text(),
        }),
        example(CopiesFault::UnreadableCopy { reason: text() }),
        example(CopiesFault::Diskless(name())),
        example(CopiesFault::OwnNodeIsSilent(name())),
        example(CopiesFault::GuestStillRuns),
        example(DefinitionFault::OtherVm {
            name: name(),
            id: VmId([1; 16]),
        }),
        example(DefinitionFault::OnlyNewWithConditions),
        example(DefinitionFault::NamesDiffer {
            in_path: name(),
            in_definition: name(),
        }),
        example(DefinitionFault::MountWithoutVolume {
            volume: name(),
            path: text(),
        }),
        example(DefinitionFault::DocumentsInProject),
        example(DefinitionFault::TooManySteps { steps: 5 }),
        example(DefinitionFault::TwoStepsForOneVm(name())),
        example(DefinitionFault::UpdateNodeIsSilent {
            node: NodeId(2),
            vm: name(),
        }),
        example(DefinitionFault::UpdateContinues(name())),
        example(DefinitionFault::UpdateFailed {
            vm: name(),
            image: text(),
            reason: text(),
        }),
        example(FailoverFault::Diskless(name())),
        example(FailoverFault::VolumeIsAttached {
            volume: name(),
            vm: name(),
        }),
        example(FailoverFault::VolumeIsUnused(name())),
        example(FailoverFault::NodeOrZoneNotFound { name: text() }),
        example(ImageFault::ImageNotFound(name())),
        example(ImageFault::Deleted),
        example(ImageFault::PartNotFound {
            image: name(),
            part: text(),
        }),
        example(ImageFault::HoldersAreSilent(name())),
        example(ImageFault::OfferNotFound { reason: text() }),
        example(ImageFault::UploadNotFound(BlobHash([1; 32]))),
        example(ImageFault::UploadLimitReached { limit: 5 }),
        example(ImageFault::UploadInterrupted { reason: text() }),
        example(ImageFault::OnWitness(NodeId(2))),
        example(ImageFault::OtherArchitecture(Architecture::default())),
        example(ImageFault::CannotBePinned(NodeId(2))),
        example(ImageFault::VerificationNotFound(NodeId(2))),
        example(ImageFault::NoDiskToCompare(name())),
        example(ImageFault::NoChunkIndex(name())),
        example(ImageFault::UnreadableChunkIndex(name())),
        example(ImageFault::NoteTooLong),
        example(MemberFault::IsSilent {
            node: NodeId(2),
            reason: text(),
        }),
        example(MemberFault::IsQueriedNode(NodeId(2))),
        example(MemberFault::SilentAfterPing { seconds: 5 }),
        example(MemberFault::RemovedNodeNotFound(NodeId(2))),
        example(MemberFault::NameTaken { name: text() }),
        example(MemberFault::ReservedName {
            name: text(),
            meaning: "text",
        }),
        example(MemberFault::FilesAreUnlisted {
            node: NodeId(2),
            risk: text(),
        }),
        example(MemberFault::NoDashboard(NodeId(2))),
        example(MemberFault::UselessToken),
        example(MemberFault::TicketLost),
        example(MigrationFault::Unplaced(name())),
        example(MigrationFault::CannotMoveLive {
            vm: name(),
            reason: text(),
        }),
        example(MigrationFault::NothingToCancel(name())),
        example(MigrationFault::PlanHasChanged { vm: text() }),
        example(DomainFault::NotGranted("a.org".parse().expect("a domain"))),
        example(DomainFault::KeyWithoutCertificate),
        example(DomainFault::BadCertificate {
            reason: text(),
            next_step: "renew it",
        }),
        example(DomainFault::TermsNotAgreed),
        example(DomainFault::NoAccount { reason: text() }),
        example(NetworkFault::RouterDoesNotStart { reason: text() }),
        example(NetworkFault::NoRouter {
            node: NodeId(2),
            reason: text(),
        }),
        example(NetworkFault::SessionReplaced),
        example(NetworkFault::SessionIsElsewhere),
        example(NetworkFault::UnrecordedEndOfRole),
        example(NotificationFault::TestFailed {
            node: NodeId(2),
            recipient: name(),
            reason: text(),
        }),
        example(NotificationFault::TestContinues {
            node: NodeId(2),
            recipient: name(),
        }),
        example(OperationFault::NotFound(OperationId([1; 8]))),
        example(OperationFault::ImportsNoVm(OperationId([1; 8]))),
        example(PolicyFault::Renamed {
            in_path: name(),
            in_definition: name(),
        }),
        example(PolicyFault::NewWithRevision),
        example(PoolFault::FolderHangs {
            node: NodeId(2),
            path: text(),
        }),
        example(ProjectFault::Renamed {
            in_path: name(),
            in_definition: name(),
        }),
        example(SharingFault::ShareNotFound {
            node: NodeId(2),
            share: ShareId([1; 8]),
        }),
        example(SharingFault::ListingNotFound(BlobHash([1; 32]))),
        example(SharingFault::ShareWithoutLifetime),
        example(SharingFault::ShareTicketLost(ShareId([1; 8]))),
        example(SharingFault::TicketNotFound {
            document: name(),
            share: ShareId([1; 8]),
        }),
        example(SharingFault::TicketWithoutLifetime),
        example(SharingFault::DocumentTicketLost {
            document: name(),
            share: ShareId([1; 8]),
        }),
        example(SharingFault::ValueInterrupted { reason: text() }),
        example(SnapshotFault::OwnNodeIsSilent {
            node: NodeId(2),
            vm: name(),
        }),
        example(SnapshotFault::OnAnotherImage(name())),
        example(SnapshotFault::VolumeNotFound {
            vm: name(),
            volume: name(),
        }),
        example(TeamFault::NoProvider),
        example(TeamFault::UnknownIssuer { issuer: text() }),
        example(TeamFault::NoMatchingRule { user: text() }),
        example(TeamFault::LoginHasEnded),
        example(TeamFault::LoginLimitReached),
        example(TeamFault::FlowNotBegun),
        example(TransferFault::NotFound(NodeId(2))),
        example(TransferFault::InUse {
            node: NodeId(2),
            reason: "text",
        }),
        example(TransferFault::NodeSharesNoImages(NodeId(2))),
        example(TransferFault::DeadlineOutOfRange { max_ms: 5 }),
        example(TransferFault::RateTooLow),
        example(TransferFault::OwnPeer),
        example(TrashFault::NotFound { name: text() }),
        example(TrashFault::NotFoundOnAnsweringNodes {
            name: text(),
            silent: NodeId(2),
        }),
        example(TrashFault::Unreadable {
            node: NodeId(2),
            reason: text(),
        }),
        example(TrashFault::NotEmptied {
            node: NodeId(2),
            reason: text(),
        }),
        example(TrashFault::DiskWithoutRecord {
            node: NodeId(2),
            entry: EntryId([1; 8]),
            disk: DiskId([1; 16]),
        }),
        example(TrashFault::StillBeingDeleted(GroupName::Vm(name()))),
        example(TrashFault::CannotBeRenamed),
        example(TrashFault::OtherProject(name())),
        example(TrashFault::NameTaken(GroupName::Vm(name()))),
        example(TrashFault::ImageNotFound {
            image: name(),
            node: NodeId(2),
            entry: EntryId([1; 8]),
            disk: DiskId([1; 16]),
        }),
        example(VmFault::VmNotFound(name())),
        example(VmFault::Deleted),
        example(VmFault::UnknownWithoutLeader {
            node: NodeId(2),
            vm: name(),
        }),
        example(VmFault::NoExplanationWithoutLeader),
        example(VmFault::Unplaced(name())),
        example(VmFault::OwnNodeIsSilent {
            node: NodeId(2),
            vm: name(),
            reason: text(),
        }),
        example(VmFault::SuspendingNodeIsSilent {
            node: NodeId(2),
            vm: name(),
        }),
        example(VmFault::NotRunning { vm: text() }),
        example(VmFault::NeedsRestart {
            vm: text(),
            reason: "text",
        }),
        example(VmFault::NotRunningForConsole),
        example(VmFault::ConsoleHasEnded),
        example(VmFault::LogNotFound),
        example(VmFault::NoLogin(name())),
        example(VmFault::TunnelLimitReached { limit: 5 }),
        example(VmFault::OpenFileLimitReached { tunnels: 5 }),
        example(VolumeFault::NoSize),
        example(VolumeFault::InUse(name())),
    ]
}

/// Reads the names of all variants from the sources of this folder.
fn declared_variants() -> BTreeSet<String> {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/src/api/faults");
    let mut variants = BTreeSet::new();
    for file in std::fs::read_dir(folder).expect("the sources exist") {
        let path = file.expect("the folder is readable").path();
        let source = std::fs::read_to_string(path).expect("the file is readable");
        let Some((_, declaration)) = source.split_once("\npub(crate) enum ") else {
            continue;
        };
        let topic = first_word(declaration);
        for line in declaration.lines().skip(1).take_while(|line| *line != "}") {
            let word = first_word(line.trim_start());
            if word.starts_with(char::is_uppercase) {
                variants.insert(format!("{topic}::{word}"));
            }
        }
    }
    variants
}

#[test]
fn each_refusal_has_an_example() {
    let mut examples = examples_with_next_step();
    examples.extend(examples_without_next_step());

    let names = BTreeSet::from_iter(examples.into_iter().map(|example| example.name));
    assert_eq!(names, declared_variants());
}

#[test]
fn the_same_mistake_has_the_same_code_and_a_next_step_in_each_topic() {
    let mut examples = examples_with_next_step();
    examples.push(example(PullError::NameTaken(name())));

    for Example { name, fault } in examples {
        if let Some((_, code)) = CODES_BY_NAME.iter().find(|(word, _)| name.contains(word)) {
            assert_eq!(fault.code, *code, "{name}");
        }
        assert!(fault.next_step.is_some(), "{name}");
    }
    for Example { name, fault } in examples_without_next_step() {
        let general_fault = Fault::new(fault.kind, "");
        assert_eq!(fault.code, general_fault.code, "{name}");
    }
}

#[test]
fn the_reason_of_a_failed_target_is_no_next_step() {
    let fault = Fault::from(BackupFault::TargetFailed {
        target: name(),
        node: NodeId(2),
        reason: "read repository.json: Is a directory".to_owned(),
    });

    assert_eq!(fault.kind, FaultKind::Conflict);
    assert_eq!(
        fault.next_step.as_deref(),
        Some("`blixard backup target show web` shows the location to check")
    );
}
