//! Last use of each image on this node, and the pinned images, in a file beside the blobs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use blixard_core::{ImageId, UnixMs};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use blixard_runtime::kept::{FileKind, KeptFile};

/// Description of the file. Even if every image of the largest catalog is both pinned and used, the file takes less
/// than 2 MiB.
const FILE_KIND: FileKind = FileKind {
    what: "the uses of images",
    bytes_max: 4 << 20,
    next_step: "remove it: images are then unpinned on this node until `blixard image pin` pins them again, and all count as just used",
};
/// Minimum time between two recorded uses of an image, in milliseconds. Uses are frequent, and are compared in hours.
const WRITTEN_EVERY_MS: u64 = 60_000;

/// Content of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Kept {
    pinned: BTreeSet<ImageId>,
    used_at: BTreeMap<ImageId, UnixMs>,
}

/// The file, and the uses that are newer than it.
#[derive(Debug)]
pub struct Uses {
    file: KeptFile<Kept>,
    /// Time of the last use of each image. The file may be a little older.
    used_at: Mutex<BTreeMap<ImageId, UnixMs>>,
}

impl Uses {
    /// Reads the file, if there is one.
    ///
    /// # Errors
    /// [`blixard_runtime::damage::Damage`] when the file is damaged.
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        let file: KeptFile<Kept> = KeptFile::open(path, &FILE_KIND)?;
        let used_at = Mutex::new(file.read().used_at);
        Ok(Self { file, used_at })
    }

    fn now(&self) -> parking_lot::MutexGuard<'_, BTreeMap<ImageId, UnixMs>> {
        self.used_at.lock()
    }

    /// Returns true if an image is pinned: it stays on this node even if images need the space.
    pub fn is_pinned(&self, image: ImageId) -> bool {
        self.file.watch().borrow().pinned.contains(&image)
    }

    /// Time of the last use of an image, if known.
    pub fn used_at(&self, image: ImageId) -> Option<UnixMs> {
        self.now().get(&image).copied()
    }

    /// Pins or unpins an image.
    ///
    /// # Errors
    /// When the file cannot be written; then nothing has changed.
    pub async fn pin(&self, image: ImageId, is_pinned: bool) -> anyhow::Result<()> {
        let change = |kept: &mut Kept| {
            if is_pinned {
                kept.pinned.insert(image);
            } else {
                kept.pinned.remove(&image);
            }
        };
        self.file.change(change, |_| ()).await
    }

    /// Records that images are used at this time. A crash may lose the last minute of it, which does no harm.
    ///
    /// # Errors
    /// When the file cannot be written. The use is still recorded in memory.
    pub async fn touch(
        &self,
        images: impl IntoIterator<Item = ImageId>,
        at: UnixMs,
    ) -> anyhow::Result<()> {
        let newest = {
            let mut now = self.now();
            now.extend(images.into_iter().map(|image| (image, at)));
            now.clone()
        };
        let write_old = |kept: &mut Kept| {
            let is_due = newest
                .iter()
                .any(|(image, at)| match kept.used_at.get(image) {
                    Some(written_at) => at.since_ms(*written_at) >= WRITTEN_EVERY_MS,
                    None => true,
                });
            if is_due {
                kept.used_at = newest;
            }
        };
        self.file.change(write_old, |_| ()).await
    }

    /// Forgets images that are no longer in the catalog.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub async fn retain(&self, is_known: impl Fn(&ImageId) -> bool) -> anyhow::Result<()> {
        self.now().retain(|image, _| is_known(image));
        let forget = |kept: &mut Kept| {
            kept.pinned.retain(&is_known);
            kept.used_at.retain(|image, _| is_known(image));
        };
        self.file.change(forget, |_| ()).await
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use blixard_runtime::damage::Damage;

    #[tokio::test]
    async fn pins_and_uses_survive_a_restart_and_uses_are_written_rarely() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("uses.json");
        let one = ImageId([1; 32]);
        let two = ImageId([2; 32]);
        let uses = Uses::open(&path).unwrap();
        uses.pin(one, true).await.unwrap();
        uses.touch([one, two], UnixMs(1_000)).await.unwrap();
        uses.touch([two], UnixMs(2_000)).await.unwrap();
        assert_eq!(uses.used_at(two), Some(UnixMs(2_000)));
        let again = Uses::open(&path).unwrap();
        assert_eq!((again.is_pinned(one), again.is_pinned(two)), (true, false));
        assert_eq!(
            again.used_at(two),
            Some(UnixMs(1_000)),
            "a use one second later is written"
        );
        again
            .touch([two], UnixMs(1_000 + WRITTEN_EVERY_MS))
            .await
            .unwrap();
        again.pin(one, false).await.unwrap();
        let last = Uses::open(&path).unwrap();
        assert_eq!(
            (last.is_pinned(one), last.used_at(two)),
            (false, Some(UnixMs(1_000 + WRITTEN_EVERY_MS)))
        );
        std::fs::write(&path, "{").unwrap();
        let damage = Uses::open(&path).unwrap_err().downcast::<Damage>().unwrap();
        assert!(damage.next_step.contains("image pin"), "{damage}");
    }

    #[tokio::test]
    async fn a_pin_survives_uses_that_are_recorded_at_the_same_time() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("uses.json");
        let uses = Uses::open(&path).unwrap();
        for number in 0..32 {
            let pinned = ImageId([number; 32]);
            let used = ImageId([number + 64; 32]);
            // Run both at once: the use is recorded while the pin is being written.
            let pin = uses.pin(pinned, true);
            let touch = uses.touch([used], UnixMs(u64::from(number)));
            let (pin, touch) = tokio::join!(pin, touch);
            pin.and(touch).unwrap();
            assert!(
                uses.is_pinned(pinned) && Uses::open(&path).unwrap().is_pinned(pinned),
                "{number}"
            );
        }
        uses.retain(|image| image.0[0] >= 64).await.unwrap();
        let again = Uses::open(&path).unwrap();
        assert!(!again.is_pinned(ImageId([3; 32])) && again.used_at(ImageId([67; 32])).is_some());
    }
}
