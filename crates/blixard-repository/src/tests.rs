//! Tests of repositories in a folder, against a model of the disk in memory.
#![allow(clippy::unwrap_used)]

mod buckets;
pub(crate) mod server;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::PathBuf;

use blixard_core::{Backup, BackupTarget, ClusterId, Consistency, Point, PointId, UnixMs, VmId};
use blixard_disks::Piece;
use serde_json::json;

use crate::{
    PointManifest, Progress, Repository, Selection, Subject, VmStore, key_in, new_key_file, stream,
};

const MIB: usize = 1 << 20;
const IMAGE: &[u8] = b"the bytes of a kernel";
const VM: VmId = VmId([1; 16]);

struct Bench {
    folder: tempfile::TempDir,
    target: BackupTarget,
    store: VmStore,
    disk: Vec<u8>,
    /// Mark of the last point that was begun from a complete one, and the chunks written since that.
    changes: Option<(PointId, BTreeSet<usize>)>,
    /// Chunks that the last point has read.
    read: usize,
}

fn unlimited() -> Progress {
    Progress::new(|| Ok(()))
}

fn id(number: u8) -> PointId {
    PointId([number; 8])
}

fn subject() -> Subject {
    let kernel = json!({ "hash": blake3::hash(IMAGE).to_string(), "bytes": IMAGE.len() });
    let image = json!({ "kernel": { "kernel": kernel, "cmdline": "" } });
    let mode = json!({ "firmware": "bios", "cdrom": false });
    serde_json::from_value(
        json!({ "id": VM, "name": "db", "definition": {}, "files": [], "image": image, "boot_mode": mode }),
    )
    .unwrap()
}

impl Bench {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("kernel"), IMAGE).unwrap();
        let mut target = BackupTarget::new(folder.path().to_str().unwrap());
        target.key = Some(key_in(&new_key_file()).unwrap());
        Repository::create(&target).unwrap();
        let store = Repository::open(&target)
            .unwrap()
            .store(ClusterId([2; 32]), VM);
        Self {
            folder,
            target,
            store,
            disk: vec![0; 12 * MIB + 512],
            changes: None,
            read: 0,
        }
    }

    fn fill(&mut self, chunk: usize, byte: u8) {
        self.disk.chunks_mut(MIB).nth(chunk).unwrap().fill(byte);
        self.changes
            .iter_mut()
            .for_each(|(_, changed)| changed.extend([chunk]));
    }

    /// Writes a point, whose reader fails after some chunks.
    fn write(&mut self, number: u8, chunks_max: usize) -> io::Result<PointManifest> {
        let image: Vec<_> = subject()
            .image_files()
            .into_iter()
            .map(|file| (file, self.folder.path().join("kernel")))
            .collect();
        let manifest = self.store.write(&image, &unlimited(), |since, sink| {
            let changed = self
                .changes
                .clone()
                .filter(|(mark, _)| since.get(&None) == Some(&mark.to_string()))
                .map(|(_, changed)| changed);
            sink(Piece::Firmware(
                blixard_disks::FirmwareFile::Tpm,
                vec![number; 100],
            ))?;
            sink(Piece::Disk {
                volume: None,
                bytes: self.disk.len() as u64,
                chunks: 0,
                is_incremental: changed.is_some(),
            })?;
            self.read = 0;
            for (chunk, content) in self.disk.chunks(MIB).enumerate() {
                if changed
                    .as_ref()
                    .is_some_and(|changed| !changed.contains(&chunk))
                {
                    continue;
                }
                if self.read == chunks_max {
                    return Err(io::Error::other("QEMU has ended"));
                }
                self.read += 1;
                sink(if content[0] == 0 {
                    Piece::Zeros(chunk as u64)
                } else {
                    Piece::Data(chunk as u64, content.to_vec())
                })?;
            }
            Ok(PointManifest::new(
                Point::new(id(number), UnixMs(number.into()), Consistency::Crash),
                id(number),
                subject(),
            ))
        })?;
        self.changes = Some((id(number), BTreeSet::new()));
        Ok(manifest)
    }

    fn restore(&self, number: u8) -> io::Result<Vec<u8>> {
        let mut disk = Vec::new();
        for piece in
            self.store
                .pieces(&self.store.manifest(id(number))?, &|_| true, &unlimited())?
        {
            match piece? {
                Piece::Firmware(blixard_disks::FirmwareFile::Tpm, content) => {
                    assert_eq!(content, [number; 100])
                }
                Piece::Disk { bytes, .. } => disk = vec![0; bytes as usize],
                Piece::Data(chunk, content) => {
                    disk[chunk as usize * MIB..][..content.len()].copy_from_slice(&content)
                }
                _ => {}
            }
        }
        Ok(disk)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn count(&self, kind: &str) -> usize {
        fs::read_dir(self.path(&self.store.prefix(kind))).map_or(0, Iterator::count)
    }

    fn chunk_file(&self, byte: u8) -> PathBuf {
        self.path(
            &self
                .store
                .name("chunks", self.store.objects.codec.hash(&vec![byte; MIB])),
        )
    }

    /// Returns the points that a verification finds damaged.
    fn damaged(&self) -> Vec<u8> {
        let mut found = Vec::new();
        let mut note = |backup: Backup| {
            found.extend(backup.damage.map(|_| backup.id.0[0]));
            Ok(())
        };
        Repository::open(&self.target)
            .unwrap()
            .survey(&Selection::default(), true, &unlimited(), &mut note)
            .unwrap();
        found
    }
}

#[test]
fn each_point_restores_alone_after_any_changes_interruptions_and_deletions() {
    let mut bench = Bench::new();
    let mut kept = Vec::new();
    let mut random = blake3::Hasher::new().update(b"seed").finalize_xof();
    let mut below = |limit: usize| {
        let mut byte = [0];
        random.fill(&mut byte);
        usize::from(byte[0]) % limit
    };

    for number in 1..=16 {
        (0..below(5)).for_each(|_| bench.fill(below(13), below(9) as u8));
        if bench
            .write(number, if below(4) == 0 { below(3) } else { usize::MAX })
            .is_ok()
        {
            kept.push((number, bench.disk.clone()));
        }
        if kept.len() > 3 {
            bench.store.delete(&[id(kept.remove(below(4)).0)]).unwrap();
            bench.store.free_space(&unlimited()).unwrap();
        }
        assert_eq!(bench.store.points().unwrap().len(), kept.len());
        kept.iter().for_each(|(number, disk)| {
            assert!(
                bench.restore(*number).unwrap() == *disk,
                "point {number} differs"
            )
        });
    }

    bench.store.delete(&bench.store.points().unwrap()).unwrap();
    bench.store.free_space(&unlimited()).unwrap();
    assert_eq!((bench.count("chunks"), bench.count("points")), (0, 0));
}

#[test]
fn only_changes_are_read_and_only_new_content_is_stored() {
    let mut bench = Bench::new();
    [(0, 1), (1, 1), (2, 2)]
        .into_iter()
        .for_each(|(chunk, byte)| bench.fill(chunk, byte));
    let first = bench.write(1, usize::MAX).unwrap();
    // The image, the TPM's state, and two chunks of the disk.
    assert_eq!(
        (first.point.data_bytes, bench.count("chunks")),
        (3 << 20, 4)
    );

    bench.fill(5, 3);
    fs::remove_file(bench.path("kernel")).unwrap();
    let second = bench.write(2, usize::MAX).unwrap();
    assert_eq!((bench.read, bench.count("chunks")), (1, 6));
    let image = bench
        .store
        .image_file(&second, &second.vm.image_files()[0], &unlimited())
        .unwrap();
    assert_eq!(image.map(Result::unwrap).collect::<Vec<_>>(), [IMAGE]);
}

#[test]
fn a_damaged_or_missing_chunk_is_found_and_written_again() {
    let mut bench = Bench::new();
    bench.fill(0, 1);
    bench.write(1, usize::MAX).unwrap();
    bench.fill(1, 2);
    bench.write(2, usize::MAX).unwrap();

    // Another chunk decrypts well, so only the hash shows the damage.
    fs::copy(bench.chunk_file(1), bench.chunk_file(2)).unwrap();
    assert!(
        bench
            .restore(2)
            .unwrap_err()
            .to_string()
            .contains("is damaged: it has another hash")
    );
    assert!(bench.damaged() == [2] && bench.restore(1).is_ok());
    bench.write(3, usize::MAX).unwrap();
    assert!(
        bench.damaged().is_empty()
            && bench.count("damaged") == 0
            && bench.restore(2).unwrap() == bench.disk
    );

    fs::remove_file(bench.chunk_file(1)).unwrap();
    assert_eq!(bench.damaged(), [1, 2, 3]);
    bench.write(4, usize::MAX).unwrap();
    assert!(bench.damaged().is_empty());
}

#[test]
fn a_damaged_manifest_keeps_all_chunks_and_prevents_no_backup() {
    let mut bench = Bench::new();
    bench.fill(0, 1);
    bench.write(1, usize::MAX).unwrap();
    let manifest = bench.path(&bench.store.name("points", format!("{}.json", id(1))));
    let intact = fs::read(&manifest).unwrap();
    fs::write(&manifest, &intact[..intact.len() - 1]).unwrap();

    bench.fill(0, 2);
    bench.write(2, usize::MAX).unwrap();
    assert!(
        bench
            .store
            .free_space(&unlimited())
            .unwrap_err()
            .to_string()
            .starts_with("no space is freed")
    );
    assert_eq!(bench.damaged(), [1]);
    fs::write(&manifest, intact).unwrap();
    assert_eq!(bench.restore(1).unwrap()[0], 1);
}

#[test]
fn a_damaged_image_is_not_backed_up() {
    let mut bench = Bench::new();
    fs::write(bench.path("kernel"), IMAGE.to_ascii_uppercase()).unwrap();
    assert!(
        bench
            .write(1, usize::MAX)
            .unwrap_err()
            .to_string()
            .contains("image verify")
    );
}

#[test]
fn a_repository_needs_its_header_and_its_key() {
    let mut bench = Bench::new();
    bench.write(1, usize::MAX).unwrap();
    let refusal = |target: &BackupTarget| Repository::create(target).unwrap_err().to_string();
    let mut other = bench.target.clone();
    other.key = None;
    assert!(refusal(&other).contains("is encrypted"));
    other.key = Some(key_in(&new_key_file()).unwrap());
    assert!(refusal(&other).contains("another key"));

    fs::remove_file(bench.path("repository.json")).unwrap();
    assert!(
        Repository::open(&bench.target)
            .err()
            .unwrap()
            .to_string()
            .contains("that it is mounted")
    );
    assert!(refusal(&other).contains("this key cannot read"));
    Repository::find_again(&bench.target).unwrap();
    assert!(bench.damaged().is_empty());

    // This is how a mount point looks without its file system.
    let empty = tempfile::tempdir().unwrap();
    bench.target.location = empty.path().to_str().unwrap().to_owned();
    let error = Repository::find_again(&bench.target).unwrap_err();
    assert!(error.to_string().contains("mount it"), "{error}");
    assert_eq!(fs::read_dir(empty.path()).unwrap().count(), 0);
}

#[test]
fn key_files_are_read_as_people_save_them() {
    let file = new_key_file();
    let key = key_in(&file).unwrap();
    for text in [
        file.replace('\n', "\r\n"),
        format!("  {} ", key.to_lowercase()),
    ] {
        assert_eq!(key_in(&text).unwrap(), key);
    }
    for text in [
        String::new(),
        key[..key.len() - 1].to_owned(),
        file.repeat(2),
    ] {
        assert!(
            !key_in(&text)
                .unwrap_err()
                .to_string()
                .contains(&key[20..40])
        );
    }
}

#[test]
fn snapshots_do_not_bring_back_the_folder_of_a_deleted_vm() {
    let mut bench = Bench::new();
    bench.store = VmStore::of_snapshots(&bench.path("vm"));
    assert!(bench.write(1, usize::MAX).is_err() && !bench.path("vm").exists());
}

#[test]
fn a_stream_that_is_cut_off_or_has_failed_has_no_end() {
    let pieces = [
        Piece::Disk {
            volume: None,
            bytes: 9,
            chunks: 2,
            is_incremental: false,
        },
        Piece::Data(0, vec![7; 9]),
        Piece::Zeros(1),
    ];
    let body: Vec<u8> = pieces
        .iter()
        .flat_map(|piece| stream::encode(piece).unwrap())
        .collect();
    let decode = |mut bytes: &[u8]| {
        let mut read = |buffer: &mut [u8]| io::Read::read_exact(&mut bytes, buffer);
        std::iter::from_fn(|| stream::decode(&mut read).transpose()).collect::<io::Result<Vec<_>>>()
    };

    let whole = [body.clone(), stream::encode_end(&Ok(()))].concat();
    assert_eq!(decode(&whole).unwrap(), pieces);
    assert!((0..whole.len()).all(|length| decode(&whole[..length]).is_err()));
    let failed = [body, stream::encode_end(&Err(io::Error::other("no space")))].concat();
    assert_eq!(decode(&failed).unwrap_err().to_string(), "no space");
    assert_eq!(
        decode(&[0xff; 13]).unwrap_err().kind(),
        io::ErrorKind::InvalidData
    );
}
