//! The file with the stamp of a disk or replica. The file lies beside the data, so an old copy of a pool has the old stamp.

use serde::{Deserialize, Serialize};

use crate::point::PointInfo;
use crate::stamp::Stamp;
use crate::{BootId, DiskId, PointMark};

/// Content of the file. Readers ignore fields that they do not know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StampFile {
    /// The stamp.
    pub stamp: Stamp,
    /// Boot of the host in which a guest has opened the disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub opened_in: Option<BootId>,
    /// True while a replica is on its way to this stamp. Its data is then a mixture of two points.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_changing: bool,
    /// Point of a replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub point: Option<PointInfo>,
}

/// Stamps that a node finds in the folder of a disk or replica.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FoundStamps {
    /// The file beside the data.
    pub beside: Option<StampFile>,
    /// The note: the last stamp that the node has written, kept in its data directory. If a pool returns with old
    /// content, the stamp in `beside` is behind the note.
    pub noted: Option<Stamp>,
    /// The point of a replica in that note. It tells the segments of a stream apart, of which several share one stamp.
    pub noted_point: Option<PointInfo>,
}

/// Complete content of one disk of a replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaCopy {
    /// Its point.
    pub point: PointInfo,
    /// Its stamp. The replica of an earlier release has none.
    pub stamp: Option<Stamp>,
}

impl StampFile {
    /// Describes complete data without a point.
    pub fn new(stamp: Stamp) -> Self {
        Self {
            stamp,
            opened_in: None,
            is_changing: false,
            point: None,
        }
    }

    /// Describes a replica that is getting the point with this stamp.
    pub fn changing_to(stamp: Stamp) -> Self {
        Self {
            is_changing: true,
            ..Self::new(stamp)
        }
    }

    /// Describes a complete replica.
    pub fn of_replica(stamp: Stamp, point: Option<PointInfo>) -> Self {
        Self {
            point,
            ..Self::new(stamp)
        }
    }
}

impl FoundStamps {
    /// Returns the stamp of the data, unless that is incomplete or unknown.
    pub fn stamp(&self) -> Option<&Stamp> {
        match &self.beside {
            Some(file) if !file.is_changing => Some(&file.stamp),
            _ => None,
        }
    }

    /// Returns true if the data is older than what the node has last written there.
    pub fn has_gone_back(&self) -> bool {
        let Some(noted) = &self.noted else {
            return false;
        };
        self.stamp().is_none_or(|stamp| stamp.is_behind(noted)) || self.has_lost_segments()
    }

    /// Returns true if only the note shows that the data is old. Such a copy must stay in its pool, because a move to the
    /// data directory replaces the note.
    pub fn needs_its_note(&self) -> bool {
        let is_changing = self.beside.as_ref().is_some_and(|file| file.is_changing);
        !is_changing && self.has_gone_back()
    }

    /// Returns true if the data has the noted stamp, but an earlier segment of its stream.
    pub(super) fn has_lost_segments(&self) -> bool {
        let point = self.beside.as_ref().and_then(|file| file.point);
        let segment_of = |point: Option<PointInfo>| point?.segment;
        self.stamp() == self.noted.as_ref() && segment_of(point) < segment_of(self.noted_point)
    }

    /// Returns true if the node has noted a stamp, but the data has none: the data has gone back to before its first
    /// stamp.
    pub fn has_lost_its_stamp(&self) -> bool {
        self.beside.is_none() && self.noted.is_some()
    }

    /// Returns the stamp of the content that a new point would overwrite in a replica. Returns `None` if the replica
    /// has no complete content, as during its first copy.
    pub fn overwritten(&self, disk: DiskId, has_point: bool) -> Option<Stamp> {
        if self.has_lost_its_stamp() || (self.beside.is_none() && has_point) {
            return Some(Stamp::of_unstamped(disk));
        }
        self.stamp().cloned()
    }

    /// Returns the point with which an own disk becomes a replica. `unused` is a mark that no hypervisor knows.
    pub fn point_of_demoted(&self, planned: PointInfo, unused: PointMark) -> PointInfo {
        if !self.has_gone_back() {
            return planned;
        }
        // The data has gone back, so `planned` does not describe it: no node has a record of the changes since this
        // content, and the planned instant is too late. The unused mark keeps a source from sending only such changes.
        PointInfo {
            mark: unused,
            at: self.stamp().map(Stamp::at).unwrap_or_default(),
            ..planned
        }
    }

    /// Returns the content of a replica. `recorded` is the point in the data directory, as earlier releases keep it.
    pub fn replica(&self, recorded: Option<PointInfo>) -> Option<ReplicaCopy> {
        if self.beside.is_none() && self.noted.is_none() {
            return recorded.map(|point| ReplicaCopy { point, stamp: None });
        }
        let stamp = self.stamp()?.clone();
        // The file has no point if the pool has returned with content from the time when this replica was still the
        // disk itself.
        let point = self.beside.as_ref()?.point;
        let mut point = point.unwrap_or_else(|| PointInfo::new(stamp.unused_mark(), stamp.at));
        // A pool may return with an earlier segment of a stream. The replica then lacks writes that it has confirmed,
        // and must not count as in sync.
        if self.noted_point.is_some_and(|noted| noted != point) {
            point.stream = None;
        }
        Some(ReplicaCopy {
            point,
            stamp: Some(stamp),
        })
    }

    /// Returns true if the data has all segments of a stream before the one that leads to `next`. A part of that segment
    /// may be there. Stamps cannot show this, because several segments share one stamp.
    pub fn takes_segment(&self, next: &PointInfo) -> bool {
        let Some(number @ 1..) = next.segment else {
            return true;
        };
        let Some(StampFile {
            point: Some(point),
            is_changing,
            ..
        }) = &self.beside
        else {
            return false;
        };
        let follows = !is_changing && point.segment == Some(number - 1);
        point.stream == next.stream && (follows || point.segment == Some(number))
    }

    /// Returns true if the changes from `base` to `target` may be written to the data. A part of them may be there.
    pub fn takes_changes(&self, base: Option<&Stamp>, target: &Stamp) -> bool {
        match &self.beside {
            // An earlier attempt has begun to write these changes, or has finished.
            Some(file) if file.stamp == *target => true,
            Some(_) => base.is_some() && self.stamp() == base,
            None => base.is_none(),
        }
    }
}
