//! Client that writes without pause, and records the acknowledged writes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;

use blixard_node::api::{Client, ClientError, CreateVm, FaultKind};

use crate::cluster::Cluster;
use crate::program::eventually;

/// One of this many vms is deleted again.
const DELETE_EVERY: usize = 4;

/// Outcomes of the writes.
#[derive(Debug, Default)]
pub(crate) struct AckedWrites {
    /// Vms whose creation was acknowledged.
    pub(crate) created: BTreeSet<String>,
    /// Vms whose deletion was acknowledged.
    pub(crate) deleted: BTreeSet<String>,
    /// Vms whose state is unknown, because an answer was lost.
    pub(crate) unknown: BTreeSet<String>,
    /// Times of the request and the answer of each acknowledged write.
    pub(crate) answers: Vec<(Instant, Instant)>,
}

impl AckedWrites {
    /// Adds the outcomes of a later writer.
    pub(crate) fn add(&mut self, later: Self) {
        self.created.extend(later.created);
        self.deleted.extend(later.deleted);
        self.unknown.extend(later.unknown);
        self.answers.extend(later.answers);
    }

    /// Deletes all vms of the cluster, through this node.
    #[track_caller]
    pub(crate) fn delete_all(&mut self, cluster: &Cluster, id: usize) {
        let (runtime, client) = cluster.client(id);
        let list = cluster.ask(id, &["vm", "list"]).expect("the node answers");
        for vm in list.as_array().unwrap() {
            let name: blixard_core::VmName = vm["name"].as_str().unwrap().parse().unwrap();
            eventually("the deletion of a vm", || {
                let result = runtime.block_on(client.delete_vm(&name));
                // If the answer to an earlier attempt was lost, the vm is already deleted.
                let is_missing = matches!(&result, Err(ClientError::Fault(fault)) if fault.kind == FaultKind::NotFound);
                (result.is_ok() || is_missing).then_some(())
            });
            self.created.remove(name.as_str());
            self.deleted.insert(name.to_string());
        }
        runtime.block_on(client.close());
    }

    /// Asserts that one node knows all acknowledged writes.
    #[track_caller]
    pub(crate) fn assert_kept_by(&self, cluster: &Cluster, id: usize) {
        // A node that still catches up answers from its last known state, and says so in a note.
        let list: serde_json::Value = eventually("a current list of VMs", || {
            let list = cluster.run(id, &["vm", "list", "-o", "json"]).succeeds();
            list.stderr
                .is_empty()
                .then(|| serde_json::from_str(&list.stdout).unwrap())
        });
        let names: BTreeSet<String> = list
            .as_array()
            .unwrap()
            .iter()
            .map(|vm| vm["name"].as_str().unwrap().to_owned())
            .collect();
        let missing: Vec<_> = self
            .created
            .difference(&names)
            .filter(|name| !self.unknown.contains(*name))
            .collect();
        assert!(missing.is_empty(), "node {id} has lost {missing:?}");
        let reappeared: Vec<_> = self.deleted.intersection(&names).collect();
        assert!(
            reappeared.is_empty(),
            "deleted vms are back on node {id}: {reappeared:?}"
        );
        println!(
            "node {id} has all {} acknowledged writes",
            self.created.len() + 2 * self.deleted.len()
        );
    }
}

/// Running writer.
pub(crate) struct Writer {
    stop: Arc<AtomicBool>,
    count: Arc<AtomicUsize>,
    thread: JoinHandle<AckedWrites>,
}

impl Writer {
    /// Starts to create vms through a node. The prefix keeps the names of several writers apart.
    pub(crate) fn start(cluster: &Cluster, id: usize, prefix: &str) -> Self {
        let (runtime, client) = cluster.client(id);
        Self::with_client(runtime, client, prefix)
    }

    /// Starts a writer that uses the other nodes while this one is down.
    pub(crate) fn with_all_nodes(cluster: &Cluster, id: usize, prefix: &str) -> Self {
        let (runtime, client) = cluster.client(id);
        let client = runtime.block_on(client.with_members()).unwrap();
        Self::with_client(runtime, client, prefix)
    }

    fn with_client(runtime: tokio::runtime::Runtime, client: Client, prefix: &str) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let count = Arc::new(AtomicUsize::new(0));
        let stopped = stop.clone();
        let counted = count.clone();
        let prefix = prefix.to_owned();
        let thread = std::thread::spawn(move || {
            let acked = runtime.block_on(write(&client, &prefix, &stopped, &counted));
            runtime.block_on(client.close());
            acked
        });
        Self {
            stop,
            count,
            thread,
        }
    }

    /// Waits until this many more writes were acknowledged.
    #[track_caller]
    pub(crate) fn wait_for_writes(&self, more: usize) {
        let goal = self.count.load(Ordering::Relaxed) + more;
        eventually("further acknowledged writes", || {
            assert!(!self.thread.is_finished(), "the writer has failed");
            (self.count.load(Ordering::Relaxed) >= goal).then_some(())
        });
    }

    /// Asserts that the writer has not failed.
    #[track_caller]
    pub(crate) fn assert_running(&self) {
        assert!(!self.thread.is_finished(), "the writer has failed");
    }

    /// Stops the writer, and returns the outcomes.
    pub(crate) fn stop(self) -> AckedWrites {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

async fn write(
    client: &Client,
    prefix: &str,
    stop: &AtomicBool,
    count: &AtomicUsize,
) -> AckedWrites {
    let mut acked = AckedWrites::default();
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let name = format!("{prefix}-{number}");
        let began = Instant::now();
        // No node has this label, so the vm is only written, and never placed.
        let request = serde_json::json!({
            "name": name, "image": "disk", "vcpus": 1, "memory_mib": 64, "start": false, "require": { "place": "none" },
        });
        let request: CreateVm = serde_json::from_value(request).unwrap();
        match client.create_vm(&request).await {
            Ok(view) => assert_eq!(view.name.to_string(), name),
            Err(error) if error.is_passing() => {
                println!("create {name}: {error:?}");
                acked.unknown.insert(name);
                continue;
            }
            // A conflict would mean that a request was executed twice.
            Err(error) => panic!("create {name}: {error}"),
        }
        acked.answers.push((began, Instant::now()));
        count.fetch_add(1, Ordering::Relaxed);
        if number % DELETE_EVERY != 0 {
            acked.created.insert(name);
            continue;
        }
        let began = Instant::now();
        match client.delete_vm(&name.parse().unwrap()).await {
            Ok(()) => {
                acked.answers.push((began, Instant::now()));
                acked.deleted.insert(name);
            }
            Err(error) if error.is_passing() => {
                println!("delete {name}: {error:?}");
                acked.unknown.insert(name);
            }
            Err(error) => panic!("delete {name}: {error}"),
        }
    }
    acked
}
