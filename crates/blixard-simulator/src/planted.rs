//! Planted bugs, with which the simulator shows that it finds them. Those of replicas, migrations, the feed and the
//! order of a stream's steps sit in the product's code. The others live in the simulator's wrappers around storage, network and
//! requests.

use blixard_consensus::FeedBug;
use blixard_core::steps::PlantedBug;

/// A bug that the simulator can plant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Planted {
    /// Disks report a flush as done without doing it.
    NoFsync,
    /// A vote is not saved to the disk.
    ForgottenVote,
    /// Reads do not wait for writes that were acknowledged before them.
    StaleRead,
    /// A follower acknowledges a write without forwarding it.
    DroppedForward,
    /// A write that failed, or whose outcome is unknown, is reported as done.
    FailureIsDone,
    /// A joining node whose peer does not answer founds a cluster of its own.
    TwoBootstraps,
    /// A removed node is still accepted as a peer.
    RemovedNodeLetIn,
    /// A snapshot lacks the stored answers to requests.
    SnapshotLosesField,
    /// Applying a command reads the host's own clock.
    LocalClock,
    /// Applying a placement does not check the node's capacity.
    NoCapacityCheck,
    /// After a restart all entries in the log count as committed.
    CommittedAhead,
    /// Applying the release of a copy does not check how many copies are left.
    NoCopiesCheck,
    /// A node that needs disk space removes a copy without asking the cluster.
    RemovesUnasked,
    /// A member passes on entries that are not committed.
    FeedsUncommitted,
    /// A member keeps a receiver that needs entries which it has purged.
    FeedIgnoresGap,
    /// A member finds no other source when its own dies.
    FeedKeepsSource,
    /// No timer kills a guest whose guard is stopped.
    NoTimer,
    /// A lease counts from its answer, and not from its request.
    LeaseFromAnswer,
    /// A new leader does not wait for the grants of earlier ones.
    NoWaitInNewTerm,
    /// The leader has no margin for clocks that run at other rates.
    NoClockMargin,
    /// The leader grants a lease while it writes the fence.
    GrantsDuringFence,
    /// A fence is forwarded to the next leader.
    ForwardedFence,
    /// The leader grants a lease to any holder.
    HolderIgnored,
    /// The leader grants a lease to a node that has not applied its fence.
    LeaseEpochIgnored,
    /// A guard resumes a guest after a full disk without a look at the lease.
    ResumeAfterFullDisk,
    /// A replica confirms a point before it has flushed it.
    ConfirmedBeforeFlush,
    /// The old node of a migration resumes its guest without a cancellation.
    ResumeWithoutCancel,
    /// The new node commits a live migration before the old one holds its guest.
    CommitBeforeHold,
    /// A guard releases its flushes before the cluster has recorded that its VM is degraded.
    ReleaseBeforeRecord,
    /// The cluster records that a VM is in sync before its guard holds flushes.
    RecordBeforeHold,
    /// A replica confirms entries of a stream that it has not flushed.
    StreamConfirmedBeforeFlush,
    /// A stream begins after the point from which its replica continues.
    StreamAfterPoint,
    /// A node starts a new guest while the VM still counts as in sync.
    LaunchInSync,
    /// A host may give up the replica after the VM has failed over to that replica.
    LeaveFromOldEpoch,
}

impl Planted {
    /// All bugs.
    pub const ALL: [Self; 34] = [
        Self::NoFsync,
        Self::ForgottenVote,
        Self::StaleRead,
        Self::DroppedForward,
        Self::FailureIsDone,
        Self::TwoBootstraps,
        Self::RemovedNodeLetIn,
        Self::SnapshotLosesField,
        Self::LocalClock,
        Self::NoCapacityCheck,
        Self::CommittedAhead,
        Self::NoCopiesCheck,
        Self::RemovesUnasked,
        Self::FeedsUncommitted,
        Self::FeedIgnoresGap,
        Self::FeedKeepsSource,
        Self::NoTimer,
        Self::LeaseFromAnswer,
        Self::NoWaitInNewTerm,
        Self::NoClockMargin,
        Self::GrantsDuringFence,
        Self::ForwardedFence,
        Self::HolderIgnored,
        Self::LeaseEpochIgnored,
        Self::ResumeAfterFullDisk,
        Self::ConfirmedBeforeFlush,
        Self::ResumeWithoutCancel,
        Self::CommitBeforeHold,
        Self::ReleaseBeforeRecord,
        Self::RecordBeforeHold,
        Self::StreamConfirmedBeforeFlush,
        Self::StreamAfterPoint,
        Self::LaunchInSync,
        Self::LeaveFromOldEpoch,
    ];

    /// Returns true for a bug that only the scenario with protected VMs can find. These are the variants from `NoTimer`
    /// on, so the order of the variants matters.
    pub(crate) fn concerns_failover(self) -> bool {
        self >= Self::NoTimer
    }

    /// Returns true for a bug that needs VMs with an RPO of zero. These are the last variants.
    pub(crate) fn concerns_streams(self) -> bool {
        self >= Self::ReleaseBeforeRecord
    }

    /// Returns the form of a bug that sits in the product's steps.
    pub(crate) fn in_steps(self) -> Option<PlantedBug> {
        match self {
            Self::ConfirmedBeforeFlush => Some(PlantedBug::ConfirmedBeforeFlush),
            Self::ResumeWithoutCancel => Some(PlantedBug::ResumeWithoutCancel),
            Self::CommitBeforeHold => Some(PlantedBug::CommitBeforeHold),
            Self::ReleaseBeforeRecord => Some(PlantedBug::ReleaseBeforeRecord),
            Self::RecordBeforeHold => Some(PlantedBug::RecordBeforeHold),
            _ => None,
        }
    }

    /// Returns the form of a bug that sits in the product's feed.
    pub(crate) fn in_feed(self) -> Option<FeedBug> {
        match self {
            Self::FeedsUncommitted => Some(FeedBug::PassesUncommitted),
            Self::FeedIgnoresGap => Some(FeedBug::IgnoresGap),
            Self::FeedKeepsSource => Some(FeedBug::KeepsSource),
            _ => None,
        }
    }

    /// Returns the bug's name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::NoFsync => "no-fsync",
            Self::ForgottenVote => "forgotten-vote",
            Self::StaleRead => "stale-read",
            Self::DroppedForward => "dropped-forward",
            Self::FailureIsDone => "failure-is-done",
            Self::TwoBootstraps => "two-bootstraps",
            Self::RemovedNodeLetIn => "removed-node-let-in",
            Self::SnapshotLosesField => "snapshot-loses-field",
            Self::LocalClock => "local-clock",
            Self::NoCapacityCheck => "no-capacity-check",
            Self::CommittedAhead => "committed-ahead",
            Self::NoCopiesCheck => "no-copies-check",
            Self::RemovesUnasked => "removes-unasked",
            Self::FeedsUncommitted => "feeds-uncommitted",
            Self::FeedIgnoresGap => "feed-ignores-gap",
            Self::FeedKeepsSource => "feed-keeps-source",
            Self::NoTimer => "no-timer",
            Self::LeaseFromAnswer => "lease-from-answer",
            Self::NoWaitInNewTerm => "no-wait-in-new-term",
            Self::NoClockMargin => "no-clock-margin",
            Self::GrantsDuringFence => "grants-during-fence",
            Self::ForwardedFence => "forwarded-fence",
            Self::HolderIgnored => "holder-ignored",
            Self::LeaseEpochIgnored => "lease-epoch-ignored",
            Self::ResumeAfterFullDisk => "resume-after-full-disk",
            Self::ConfirmedBeforeFlush => "confirmed-before-flush",
            Self::ResumeWithoutCancel => "resume-without-cancel",
            Self::CommitBeforeHold => "commit-before-hold",
            Self::ReleaseBeforeRecord => "release-before-record",
            Self::RecordBeforeHold => "record-before-hold",
            Self::StreamConfirmedBeforeFlush => "stream-confirmed-before-flush",
            Self::StreamAfterPoint => "stream-after-point",
            Self::LaunchInSync => "launch-in-sync",
            Self::LeaveFromOldEpoch => "leave-from-old-epoch",
        }
    }
}
