//! Tests of repositories in a bucket.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use blixard_core::{BackupTarget, ClusterId, Consistency, Point, UnixMs};
use blixard_disks::{CHUNK_BYTES, Piece};
use blixard_runtime::clock;
use parking_lot::Mutex;

use super::server::{Server, self_signed};
use super::{VM, id, subject, unlimited};
use crate::{Direction, Pacing, PointManifest, Progress, Repository, VmStore};

const DAY_MS: u64 = 24 * 3600 * 1000;

fn open(target: &BackupTarget) -> VmStore {
    Repository::create(target).unwrap();
    let repository = Repository::open(target).unwrap();
    repository.store(ClusterId([2; 32]), VM)
}

/// Writes a point whose disk has one number in each MiB.
fn write(store: &VmStore, number: u8, at: UnixMs, disk: &[u32]) -> io::Result<PointManifest> {
    store.write(&[], &unlimited(), |_, sink| {
        sink(Piece::Disk {
            volume: None,
            bytes: disk.len() as u64 * CHUNK_BYTES,
            chunks: 0,
            is_incremental: false,
        })?;
        for (position, content) in disk.iter().enumerate() {
            sink(Piece::Data(position as u64, content.to_le_bytes().into()))?;
        }
        let point = Point::new(id(number), at, Consistency::Crash);
        Ok(PointManifest::new(point, id(number), subject()))
    })
}

fn read(store: &VmStore, number: u8) -> io::Result<Vec<u32>> {
    let mut disk = Vec::new();
    for piece in store.pieces(&store.manifest(id(number))?, &|_| true, &unlimited())? {
        if let Piece::Data(_, content) = piece? {
            disk.push(u32::from_le_bytes(content.try_into().unwrap()));
        }
    }
    Ok(disk)
}

fn chunks(server: &Server) -> Vec<String> {
    let mut names: Vec<String> = server.behaviour().objects.keys().cloned().collect();
    names.retain(|name| name.starts_with("chunks/"));
    names
}

fn refusal(target: &BackupTarget) -> String {
    Repository::create(target).unwrap_err().to_string()
}

#[test]
fn the_requests_of_a_backup_and_its_retention_do_not_grow_with_the_disk() {
    let requests_for = |length: u32| {
        let server = Server::start(None);
        let store = open(&server.target());
        let mut disk = Vec::from_iter(0..length);
        write(&store, 1, clock::now(), &disk).unwrap();

        server.behaviour().requests.clear();
        disk[3] = 1000;
        write(&store, 2, clock::now(), &disk).unwrap();
        store.delete(&[id(1)]).unwrap();
        store.free_space(&unlimited()).unwrap();
        let requests = server.behaviour().requests.len();

        assert_eq!(chunks(&server).len(), disk.len());
        assert_eq!(read(&store, 2).unwrap(), disk);
        requests
    };
    assert_eq!(requests_for(16), requests_for(160));
}

#[test]
fn a_lost_chunk_is_written_again_after_a_verification_or_a_day() {
    let server = Server::start(None);
    let store = open(&server.target());
    let disk = Vec::from_iter(0..40);
    let lose = |count: usize| {
        for name in chunks(&server).iter().take(count) {
            server.behaviour().objects.remove(name);
        }
    };

    write(&store, 1, UnixMs(clock::now().0 - DAY_MS), &disk).unwrap();
    lose(1);
    write(&store, 2, clock::now(), &disk).unwrap();
    assert_eq!(read(&store, 1).unwrap(), disk);

    lose(1);
    assert_eq!(store.count_damaged(&unlimited()).unwrap(), 2);
    write(&store, 3, clock::now(), &disk).unwrap();
    assert_eq!(store.count_damaged(&unlimited()).unwrap(), 0);

    // The sample finds a large loss at once.
    lose(35);
    write(&store, 4, clock::now(), &disk).unwrap();
    assert_eq!(read(&store, 4).unwrap(), disk);
}

#[test]
fn long_work_waits_through_an_outage_and_continues_where_it_was() {
    let server = Server::start(None);
    let store = open(&server.target());
    let disk = Vec::from_iter(0..25);
    write(&store, 1, clock::now(), &disk).unwrap();
    let fail_from = |first: usize, count: usize| {
        let mut behaviour = server.behaviour();
        behaviour.requests.clear();
        behaviour.outage = first..first + count;
    };

    // A client that waits for the answer gets the failure.
    fail_from(1, 5);
    let error = store.manifest(id(1)).unwrap_err().to_string();
    assert!(error.contains("the server answered SlowDown"), "{error}");

    let delay = Arc::new(Mutex::new(None));
    let seen = delay.clone();
    let own = Arc::new(OnceLock::<Progress>::new());
    let watched = own.clone();
    let progress = own.get_or_init(|| {
        Progress::new(move || {
            if let Some(reason) = watched.get().and_then(Progress::delay) {
                *seen.lock() = Some(reason);
            }
            Ok(())
        })
    });
    store.pace(Pacing::new(progress));
    fail_from(2, 5);
    assert_eq!(read(&store, 1).unwrap(), disk);
    assert_eq!(server.behaviour().requests.len(), 2 + 5 + disk.len());
    let delay = delay.lock().clone().unwrap();
    assert!(delay.starts_with("waiting for the target"), "{delay}");

    fail_from(2, 1);
    let names: Vec<String> = store.listed("chunks", |name| Some(name.into())).unwrap();
    assert_eq!(names.len(), disk.len());
}

#[test]
fn a_wait_for_the_server_can_be_interrupted() {
    let server = Server::start(None);
    let store = open(&server.target());
    server.behaviour().outage = 0..usize::MAX;
    let cancelled = Progress::new(|| Err(io::Error::other("cancelled")));
    store.pace(Pacing::new(&cancelled));
    let error = store.points().unwrap_err().to_string();
    assert!(error.ends_with("cancelled"), "{error}");
}

#[test]
fn all_stored_and_read_bytes_pass_the_rate_limit() {
    let server = Server::start(None);
    let store = open(&server.target());
    let counts = Arc::new([AtomicU64::new(0), AtomicU64::new(0)]);
    let counter = counts.clone();
    let pacing = Pacing::new(&unlimited()).with_rate_limit(move |direction, bytes| {
        counter[usize::from(direction == Direction::Down)].fetch_add(bytes, Ordering::Relaxed);
    });
    store.pace(pacing);
    write(&store, 1, clock::now(), &[1, 2, 3]).unwrap();
    read(&store, 1).unwrap();

    let mut objects = server.behaviour().objects.clone();
    objects.remove("repository.json");
    let stored: usize = objects.values().map(Vec::len).sum();
    for count in counts.iter() {
        assert_eq!(count.load(Ordering::Relaxed), stored as u64);
    }
}

#[test]
fn object_lock_works_and_the_probe_says_when_no_space_is_freed() {
    let server = Server::start(None);
    open(&server.target());
    let probe = || Repository::open(&server.target()).unwrap().probe().unwrap();
    assert!(probe().is_empty() && server.behaviour().objects.len() == 1);

    server.behaviour().has_object_lock = true;
    let store = open(&server.target());
    write(&store, 1, clock::now(), &[1, 2]).unwrap();
    assert!(probe()[0].contains("lifecycle rule"));

    server.behaviour().denies_deletions = true;
    assert!(probe()[0].contains("no backup can be deleted"));
}

#[test]
fn a_refusal_names_the_region_or_the_flag_that_the_server_needs() {
    let server = Server::start(None);
    let mut target = server.target();
    server.behaviour().region = Some("eu-central-1");
    server.behaviour().needs_virtual_host = true;

    assert!(refusal(&target).contains("use --region eu-central-1"));
    target.region = Some("eu-central-1".into());
    assert!(refusal(&target).contains("use --virtual-host"));
    target.virtual_host = true;
    target.endpoint = Some("http://127.0.0.1:9".into());
    assert!(refusal(&target).contains("needs an endpoint with a name"));
}

#[test]
fn a_self_signed_certificate_is_trusted_only_when_it_is_given() {
    let (config, certificate) = self_signed();
    let server = Server::start(Some(config));
    let mut target = server.target();

    assert!(refusal(&target).contains("with --ca-file"));
    target.certificates = Some(self_signed().1);
    assert!(refusal(&target).contains("with --ca-file"));
    target.certificates = Some("no certificate".into());
    assert!(refusal(&target).contains("format PEM"));
    target.certificates = Some(certificate);
    write(&open(&target), 1, clock::now(), &[1]).unwrap();
}

#[test]
fn each_try_of_an_upload_waits_for_the_rate_limit() {
    let server = Server::start(None);
    let store = open(&server.target());
    let admitted = Arc::new(AtomicU64::new(0));
    let counted = admitted.clone();
    store.pace(
        Pacing::new(&unlimited()).with_rate_limit(move |direction, _| {
            counted.fetch_add(u64::from(direction == Direction::Up), Ordering::Relaxed);
        }),
    );

    // In each backup another request fails, until that request is an upload.
    for number in 1.. {
        server.behaviour().requests.clear();
        server.behaviour().outage = usize::from(number)..usize::from(number) + 1;
        write(&store, number, clock::now(), &[number.into()]).unwrap();

        let requests = server.behaviour().requests.clone();
        let uploads = requests.iter().filter(|kind| kind.starts_with("PUT"));
        assert_eq!(admitted.swap(0, Ordering::Relaxed), uploads.count() as u64);
        if requests[usize::from(number) - 1].starts_with("PUT") {
            break;
        }
        store.delete(&[id(number)]).unwrap();
    }
}
