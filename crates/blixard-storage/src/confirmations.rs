//! The last times at which the points of idle replicas still had all writes. The age of such a replica counts from that
//! time, and not from its last sync.
//!
//! One file has the confirmations of all replicas, so that a restart of the node does not make them older. A
//! confirmation names its point, and says nothing about a replica with another point. The loss of a confirmation only
//! makes its replica seem older.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use blixard_core::stamp::Uptime;
use blixard_core::steps::PointInfo;
use blixard_core::{DiskId, PointMark, UnixMs};
use blixard_runtime::private_file::write_private;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const FILE: &str = "idle-replicas.json";

/// Statement of a group's node that a point lacks no write. The times have the meaning that they have in `PointInfo`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Confirmation {
    pub(crate) mark: PointMark,
    pub(crate) at: UnixMs,
    pub(crate) asked_at: UnixMs,
    pub(crate) asked_uptime: Uptime,
}

pub(crate) struct Confirmations {
    path: PathBuf,
    by_group: Mutex<BTreeMap<DiskId, Confirmation>>,
}

impl Confirmations {
    /// Describes the confirmations in the driver's root folder.
    pub(crate) fn new(root: &Path) -> Self {
        Self {
            path: root.join(FILE),
            by_group: Mutex::default(),
        }
    }

    pub(crate) fn record(&self, group: DiskId, confirmation: Confirmation) {
        self.by_group.lock().insert(group, confirmation);
    }

    /// Returns the point of a group's replica with the times of its last confirmation, if it has one.
    pub(crate) fn apply(&self, group: DiskId, point: PointInfo) -> PointInfo {
        match self.by_group.lock().get(&group) {
            Some(confirmation) if confirmation.mark == point.mark => PointInfo {
                at: confirmation.at,
                asked_at: Some(confirmation.asked_at),
                asked_uptime: Some(confirmation.asked_uptime),
                ..point
            },
            _ => point,
        }
    }

    /// Reads the confirmations of an earlier process. It blocks.
    pub(crate) fn load(&self) -> io::Result<()> {
        let json = match std::fs::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            json => json?,
        };
        *self.by_group.lock() = serde_json::from_slice(&json)?;
        Ok(())
    }

    /// Forgets the groups that have no replica here, and writes the other confirmations. It blocks.
    pub(crate) fn save(&self, has_replica: impl Fn(DiskId) -> bool) -> io::Result<()> {
        let json = {
            let mut by_group = self.by_group.lock();
            by_group.retain(|group, _| has_replica(*group));
            serde_json::to_vec(&*by_group)?
        };
        write_private(&self.path, &json).map_err(io::Error::other)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::BootId;

    use super::*;

    #[test]
    fn a_confirmation_makes_only_its_own_point_younger_and_outlasts_the_process() {
        let dir = tempfile::tempdir().unwrap();
        let kept = DiskId([1; 16]);
        let dropped = DiskId([2; 16]);
        let uptime = |boot, ms| Uptime {
            boot: BootId([boot; 16]),
            ms,
        };
        let point = PointInfo {
            asked_uptime: Some(uptime(1, 1_000)),
            ..PointInfo::new(PointMark([1; 8]), UnixMs(10))
        };
        let confirmation = Confirmation {
            mark: point.mark,
            at: UnixMs(20),
            asked_at: UnixMs(21),
            asked_uptime: uptime(1, 8_000),
        };
        let earlier = Confirmations::new(dir.path());
        earlier.load().unwrap();
        earlier.record(kept, confirmation);
        earlier.record(dropped, confirmation);
        earlier.save(|group| group == kept).unwrap();

        let confirmations = Confirmations::new(dir.path());
        confirmations.load().unwrap();
        let confirmed = confirmations.apply(kept, point);
        assert_eq!(confirmed.at, UnixMs(20));
        assert_eq!(confirmed.age_ms(uptime(1, 9_000)), Some(1_000));
        assert_eq!(confirmed.age_ms(uptime(2, 9_000)), None, "after a reboot");
        assert_eq!(confirmations.apply(dropped, point), point);

        // The replica's pool has returned with an earlier point.
        let other = PointInfo {
            mark: PointMark([2; 8]),
            ..point
        };
        assert_eq!(confirmations.apply(kept, other), other);
    }
}
