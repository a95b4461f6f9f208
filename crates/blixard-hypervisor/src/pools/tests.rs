//! Tests of the files in pools, with plain files in place of disks.

#![allow(clippy::unwrap_used)]

use std::os::unix::fs::{FileExt, MetadataExt};

use super::*;
use crate::disk_move::{DiskUses, commit, withdraw};
use crate::folder::DISK_FILE;

struct Bench {
    dir: tempfile::TempDir,
    files: PoolFiles,
    folder: PathBuf,
    disk: PathBuf,
}

impl Bench {
    /// Creates the folder of a disk with the content `old` in the pool `a`.
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("root/0d");
        fs::create_dir_all(&folder).unwrap();
        let files = PoolFiles::new(&dir.path().join("root"));
        let disk = folder.join(DISK_FILE);
        let bench = Self {
            dir,
            files,
            folder,
            disk,
        };
        for name in ["a", "b"] {
            create_pool(&bench.path_of(name), &bench.dir.path().join("root")).unwrap();
        }
        let make = |path: &Path| fs::write(path, "old");
        bench
            .files
            .create(&bench.disk, &bench.pool("a"), make)
            .unwrap();
        bench
    }

    fn path_of(&self, pool: &str) -> PathBuf {
        self.dir.path().join(pool).join("blixard-0123456789abcdef")
    }

    fn pool(&self, name: &str) -> PoolFolder {
        PoolFolder::At(self.path_of(name))
    }

    /// Returns the number of files that each pool keeps after its deletions.
    fn kept(&self) -> [usize; 2] {
        ["a", "b"].map(|name| {
            self.files.free_released(&self.path_of(name)).unwrap();
            fs::read_dir(self.path_of(name)).unwrap().count()
        })
    }

    fn unmount(&self, pool: &str) {
        fs::rename(self.path_of(pool), self.dir.path().join("away")).unwrap();
    }

    fn mount(&self, pool: &str) {
        fs::rename(self.dir.path().join("away"), self.path_of(pool)).unwrap();
    }
}

#[test]
fn a_pool_that_is_not_mounted_gets_no_file_and_loses_none() {
    let bench = Bench::new();
    bench.unmount("a");

    assert!(has_entry(&bench.disk).unwrap());
    let error = exists(&bench.disk).unwrap_err();
    assert_ne!(error.kind(), io::ErrorKind::NotFound);
    let other = bench.folder.join("other");
    let make = |path: &Path| fs::write(path, "new");
    bench
        .files
        .create(&other, &bench.pool("a"), make)
        .unwrap_err();
    assert_eq!(fs::read_dir(bench.dir.path().join("a")).unwrap().count(), 0);

    // A deletion waits for the pool.
    bench.files.release(&bench.folder).unwrap();
    bench.files.free_released(&bench.path_of("a")).unwrap_err();
    bench.mount("a");
    assert_eq!(
        bench.files.pools_with_released(),
        [bench.path_of("a")].into()
    );
    assert_eq!(bench.kept(), [0, 0]);
    assert!(bench.files.pools_with_released().is_empty());
}

#[test]
fn the_target_of_a_link_that_a_user_has_made_is_not_deleted() {
    let bench = Bench::new();
    let own = bench.dir.path().join("blixard-disks/web");
    fs::create_dir_all(&own).unwrap();
    fs::write(own.join(DISK_FILE), "own").unwrap();
    symlink(own.join(DISK_FILE), bench.folder.join("linked")).unwrap();

    bench.files.release(&bench.folder).unwrap();
    assert_eq!(
        bench.files.pools_with_released(),
        [bench.path_of("a")].into()
    );
}

#[test]
fn an_interrupted_switch_keeps_exactly_the_file_that_has_won() {
    for to in ["b", "root"] {
        for is_committed in [false, true] {
            let bench = Bench::new();
            let pool = if to == "root" {
                PoolFolder::Root
            } else {
                bench.pool(to)
            };
            fs::write(bench.files.stage(&bench.folder, &pool).unwrap(), "new").unwrap();
            if !is_committed {
                withdraw(&bench.folder).unwrap();
            }
            assert_eq!(commit(&bench.folder).is_ok(), is_committed);

            bench.files.tidy(&bench.folder).unwrap();
            let (content, kept) = match (is_committed, to) {
                (false, _) => ("old", [1, 0]),
                (true, "b") => ("new", [0, 1]),
                (true, _) => ("new", [0, 0]),
            };
            assert_eq!(bench.kept(), kept);
            assert_eq!(fs::read_to_string(&bench.disk).unwrap(), content);
            assert_eq!(fs::read_dir(&bench.folder).unwrap().count(), 1);
        }
    }
}

#[test]
fn an_idle_disk_keeps_its_holes_and_gives_way_to_an_opener() {
    let bench = Bench::new();
    let file = File::options().write(true).open(&bench.disk).unwrap();
    file.write_all_at(b"end", 64 << 20).unwrap();
    file.set_len(65 << 20).unwrap();
    let content = fs::read(&bench.disk).unwrap();
    let uses = DiskUses::default();
    let move_disk = |progress: MoveProgress<'_>| {
        let claim = uses.claim("0d").unwrap();
        bench
            .files
            .move_idle_disk(&bench.folder, &claim, &bench.pool("b"), progress)
    };

    // The opener comes after the last bytes, and is gone before the commit.
    let mut steps = 0;
    let mut open_late = |_, _| {
        steps += 1;
        if steps == 2 {
            drop(uses.open(["0d"]));
        }
        Ok(())
    };
    assert_eq!(
        move_disk(&mut open_late).unwrap_err().kind(),
        io::ErrorKind::Interrupted
    );
    assert_eq!(bench.kept(), [1, 0]);

    move_disk(&mut |_, _| Ok(())).unwrap();
    assert_eq!(bench.kept(), [0, 1]);
    assert!(fs::read(&bench.disk).unwrap() == content);
    assert!(fs::metadata(&bench.disk).unwrap().blocks() * 512 < 1 << 20);
}

#[test]
fn a_folder_moves_between_pools_and_the_root() {
    let bench = Bench::new();
    let path = bench.folder.join("snapshots");
    fs::create_dir_all(path.join("chunks")).unwrap();
    fs::write(path.join("chunks/1"), "chunk").unwrap();

    for (pool, kept) in [
        (bench.pool("a"), [2, 0]),
        (bench.pool("b"), [1, 1]),
        (PoolFolder::Root, [1, 0]),
    ] {
        bench
            .files
            .move_folder(&path, &pool, &mut |_, _| Ok(()))
            .unwrap();
        assert_eq!(bench.kept(), kept);
        assert_eq!(fs::read_to_string(path.join("chunks/1")).unwrap(), "chunk");
        assert_eq!(fs::read_dir(&bench.folder).unwrap().count(), 2);
    }
}
