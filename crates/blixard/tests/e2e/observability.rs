//! Observability for operators: metrics, events and the dashboard, and that the documents describe them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;

use serde_json::Value;

use crate::cluster::{Cluster, Plan};
use crate::http_client;
use crate::openmetrics::{self, Family};
use crate::program::{TIMEOUT, as_text, eventually, free_address};

const VM_USAGE: (&str, &str) = ("BLIXARD_METRICS_VM_USAGE", "true");
/// Metrics that only a node with a proxy exports. The fake driver has none, so a test beside their code compares them.
const PROXY_METRICS: [&str; 3] = [
    "blixard_domain_requests_total",
    "blixard_domain_errors_total",
    "blixard_domain_response_seconds",
];

/// Starts a cluster with some activity: an image was imported and copied, one vm runs, and another fits no node.
fn busy_cluster() -> Cluster {
    let cluster = Cluster::start(Plan {
        environment: &[VM_USAGE],
        ..Plan::fake(3)
    });
    let mut disk = vec![7; 1 << 20];
    // Signature of a boot sector. A disk without it is refused.
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    let disk = cluster.env.write("disk.raw", disk);
    cluster
        .run(2, &["image", "import", "--name", "base", &disk])
        .succeeds();
    let target = cluster.env.path("backups");
    std::fs::create_dir(&target).unwrap();
    cluster
        .run(
            2,
            &[
                "backup",
                "target",
                "add",
                "nas",
                as_text(&target),
                "--no-encryption",
            ],
        )
        .succeeds();
    cluster
        .run(
            2,
            &[
                "vm", "create", "web", "--image", "base", "--memory", "64M", "--backup", "nas",
            ],
        )
        .succeeds();
    cluster
        .run(
            2,
            &[
                "vm",
                "create",
                "vast",
                "--image",
                "base",
                "--memory",
                "64M",
                "--require",
                "no=such",
                "--domain",
                "vast.example.org@all",
                "--no-wait",
            ],
        )
        .succeeds();
    eventually("a second copy of the image", || {
        let image = cluster.ask(1, &["image", "show", "base"])?;
        (image["holders"].as_array()?.len() >= 2).then_some(())
    });
    cluster
}

fn metrics_of(cluster: &Cluster, id: usize) -> BTreeMap<String, Family> {
    let answer = cluster.http(id, "/metrics").expect("the node answers");
    openmetrics::parse(&answer.body).unwrap_or_else(|error| panic!("node {id}: {error}"))
}

/// Row of the table in the document: the name to query, the type, the labels and the description.
type Row = (String, String, String, String);

fn row(name: &str, family: &Family) -> Row {
    let suffix = match family.kind.as_str() {
        "counter" => "_total",
        "info" => "_info",
        _ => "",
    };
    let labels = family
        .label_names()
        .into_iter()
        .map(|label| format!("`{label}`"))
        .collect::<Vec<_>>()
        .join(", ");
    (
        format!("{name}{suffix}"),
        family.kind.clone(),
        labels,
        family.help.trim_end_matches('.').to_owned(),
    )
}

#[test]
fn documented_metrics_equal_the_exported_ones() {
    let cluster = busy_cluster();
    let document = std::fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/metrics.md"
    ))
    .unwrap();
    let documented: BTreeSet<Row> = document
        .lines()
        .filter_map(|line| {
            let mut cells = line
                .strip_prefix("| `")?
                .strip_suffix(" |")?
                .split(" | ")
                .map(str::trim);
            let mut cell = || cells.next().map(str::to_owned);
            Some((
                cell()?.trim_end_matches('`').to_owned(),
                cell()?,
                cell()?,
                cell()?,
            ))
        })
        .filter(|(name, ..)| !PROXY_METRICS.contains(&name.as_str()))
        .collect();
    // Only the leader has metrics about other nodes, and each node counts its own requests. So the samples of all nodes
    // are combined.
    let mut all: BTreeMap<String, Family> = BTreeMap::new();
    for id in 1..=3 {
        for (name, family) in metrics_of(&cluster, id) {
            all.entry(name)
                .or_insert_with(|| family.clone())
                .samples
                .extend(family.samples);
        }
    }
    let exported: BTreeSet<Row> = all.iter().map(|(name, family)| row(name, family)).collect();
    let lines = |rows: Vec<&Row>| {
        let line = |(name, kind, labels, help): &&Row| {
            format!("| `{name}` | {kind} | {labels} | {help} |")
        };
        rows.iter().map(line).collect::<Vec<_>>().join("\n")
    };
    assert_eq!(
        lines(exported.difference(&documented).collect()),
        "",
        "docs/metrics.md lacks these metrics"
    );
    assert_eq!(
        lines(documented.difference(&exported).collect()),
        "",
        "docs/metrics.md has metrics that no node exports"
    );
}

#[test]
fn metrics_have_the_expected_values() {
    let cluster = busy_cluster();
    let leader = eventually("a leader", || cluster.leader_seen_by(1));
    let placed = cluster.vm(1, "web").unwrap()["node"].as_u64().unwrap() as usize;
    let seen: Vec<_> = (1..=3).map(|id| metrics_of(&cluster, id)).collect();
    let value = |id: usize, name: &str, labels: &[(&str, &str)]| {
        seen[id - 1]
            .get(name)
            .and_then(|family| family.value(labels))
            .unwrap_or(-1.0)
    };
    for id in 1..=3 {
        let role = if id == leader { "leader" } else { "voter" };
        assert_eq!(
            value(id, "blixard_raft_role", &[("role", role)]),
            1.0,
            "node {id}"
        );
        assert_eq!(
            value(id, "blixard_raft_leader", &[("node", &leader.to_string())]),
            1.0,
            "node {id}"
        );
        assert_eq!(
            value(id, "blixard_vms", &[("phase", "running")]),
            1.0,
            "node {id}"
        );
        assert_eq!(
            value(id, "blixard_vms", &[("phase", "pending")]),
            1.0,
            "node {id}"
        );
        // The size of the disk, plus the index of its chunks.
        let image_bytes = value(id, "blixard_image_bytes", &[]) as u64;
        assert!(
            ((1 << 20)..(1 << 20) + 4096).contains(&image_bytes),
            "node {id}: {image_bytes}"
        );
        let launches = f64::from(u8::from(id == placed));
        assert_eq!(
            value(id, "blixard_vm_launches", &[("outcome", "done")]),
            launches,
            "node {id}"
        );
        assert_eq!(
            value(id, "blixard_vm_launch_duration_seconds", &[]),
            launches,
            "node {id}"
        );
        assert!(
            value(id, "blixard_raft_log_flush_duration_seconds", &[]) > 3.0,
            "node {id}"
        );
        assert!(value(id, "blixard_raft_elections", &[]) >= 1.0, "node {id}");
        let memory_bytes = value(id, "blixard_host_memory_size_bytes", &[]);
        let used_bytes = value(id, "blixard_host_memory_used_bytes", &[]);
        assert!(0.0 < used_bytes && used_bytes < memory_bytes, "node {id}");
        assert!(
            value(id, "blixard_host_cpu_seconds", &[]) > 0.0,
            "node {id}"
        );
        // Only the host of a VM reports that VM.
        assert_eq!(
            value(id, "blixard_vm_cpus", &[("vm", "web")]),
            if id == placed { 1.0 } else { -1.0 },
            "node {id}"
        );
        assert!(
            value(id, "blixard_transport_sent_bytes", &[("over", "ipv4")]) > 10_000.0,
            "node {id}"
        );
        let raft = [("path", "lan"), ("protocol", "raft")];
        assert!(
            value(id, "blixard_transport_connections", &raft) >= 1.0,
            "node {id}"
        );
        assert!(
            value(id, "process_resident_memory_bytes", &[]) > 1e6,
            "node {id}"
        );
        assert!(value(id, "process_open_fds", &[]) > 5.0, "node {id}");
        let started = value(id, "process_start_time_seconds", &[]);
        let now = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap()
            .as_secs_f64();
        assert!(
            started > now - 600.0 && started < now + 1.0,
            "node {id} reports a start at {started}, and the time is {now}"
        );
        if id != leader {
            let of = [("node", &*id.to_string())];
            assert!(
                value(leader, "blixard_raft_lag_entries", &of) >= 0.0,
                "the leader reports the lag of node {id}"
            );
            assert!(
                value(id, "blixard_raft_lag_entries", &of) < 0.0,
                "only the leader reports lags"
            );
        }
    }
    assert_eq!(
        value(2, "blixard_image_imports", &[("outcome", "done")]),
        1.0
    );
    assert_eq!(
        value(2, "blixard_image_imported_bytes", &[]),
        (1 << 20) as f64
    );
    let sum = |name: &str, labels: &[(&str, &str)]| {
        (1..=3).map(|id| value(id, name, labels)).sum::<f64>()
    };
    let fetched = || {
        ["vm", "operator", "copy"]
            .map(|priority| sum("blixard_image_fetched_bytes", &[("priority", priority)]))
    };
    assert!(
        fetched().iter().sum::<f64>() >= (1 << 20) as f64,
        "no copy was fetched: {:?}",
        fetched()
    );
    assert!(sum("blixard_image_fetches", &[("outcome", "done")]) >= 1.0);
    let create = [
        ("route", "/v1/definitions/{name}"),
        ("method", "PUT"),
        ("status", "200"),
    ];
    assert_eq!(value(2, "blixard_api_requests", &create), 2.0);
    assert_eq!(
        value(
            2,
            "blixard_api_request_duration_seconds",
            &[("route", "/v1/definitions/{name}")]
        ),
        2.0
    );
}

#[test]
fn the_use_of_vms_is_exported_only_when_both_settings_allow_it() {
    const NO_NAMES: (&str, &str) = ("BLIXARD_METRICS_NAME_VMS", "false");
    let cases: [(&[(&str, &str)], bool); 3] = [
        (&[], false),
        (&[VM_USAGE], true),
        (&[VM_USAGE, NO_NAMES], false),
    ];
    for (environment, is_named) in cases {
        let cluster = Cluster::start(Plan {
            environment,
            ..Plan::fake(1)
        });
        let mut disk = vec![7; 1 << 20];
        disk[510..512].copy_from_slice(&[0x55, 0xaa]);
        let disk = cluster.env.write("disk.raw", disk);
        cluster
            .run(1, &["image", "import", "--name", "base", &disk])
            .succeeds();
        cluster
            .line("vm create payroll --image base --memory 64M")
            .succeeds();

        let metrics = cluster.http(1, "/metrics").unwrap().body;
        assert!(metrics.contains("blixard_host_cpus"), "{environment:?}");
        assert_eq!(metrics.contains("payroll"), is_named, "{environment:?}");
    }
}

/// Returns the events that a node reports.
fn events(cluster: &Cluster, id: usize, arguments: &[&str]) -> Option<Vec<Value>> {
    Some(
        cluster
            .ask(id, &[&["events", "-n", "1000"], arguments].concat())?
            .as_array()
            .unwrap()
            .clone(),
    )
}

fn texts(events: &[Value]) -> Vec<&str> {
    events
        .iter()
        .map(|event| event["text"].as_str().unwrap())
        .collect()
}

/// `blixard events -f`, and the lines that it has printed.
struct Follower {
    child: Child,
    lines: mpsc::Receiver<String>,
    seen: Vec<Value>,
}

impl Follower {
    fn start(cluster: &Cluster, id: usize) -> Self {
        let notes = File::create(cluster.env.path("follower.err")).unwrap();
        let arguments = [
            "events",
            "-f",
            "-n",
            "1000",
            "-o",
            "json",
            "--addr",
            &cluster.registry(id),
        ];
        let mut child = cluster
            .env
            .command(&arguments)
            .stdout(Stdio::piped())
            .stderr(notes)
            .spawn()
            .unwrap();
        let (send, lines) = mpsc::channel();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        std::thread::spawn(move || {
            stdout
                .lines()
                .map_while(Result::ok)
                .try_for_each(|line| send.send(line))
        });
        Self {
            child,
            lines,
            seen: vec![],
        }
    }

    /// Reads lines until an event with this text arrives.
    #[track_caller]
    fn wait_for_event(&mut self, text: &str) {
        while !texts(&self.seen).contains(&text) {
            let line = self.lines.recv_timeout(TIMEOUT);
            let line =
                line.unwrap_or_else(|_| panic!("no event {text:?}: {:#?}", texts(&self.seen)));
            self.seen.push(serde_json::from_str(&line).unwrap());
        }
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        blixard_lab::child::kill(&mut self.child);
    }
}

#[test]
fn events_are_equal_on_all_nodes_and_survive_restarts() {
    let mut cluster = busy_cluster();
    let leader = eventually("a leader", || cluster.leader_seen_by(1));
    let placed = cluster.vm(1, "web").unwrap()["node"].as_u64().unwrap();
    let mut all = vec![];
    eventually("the same events on all nodes", || {
        all = (1..=3)
            .map(|id| events(&cluster, id, &[]))
            .collect::<Option<Vec<_>>>()?;
        all.iter().all(|events| *events == all[0]).then_some(())
    });
    let reported = texts(&all[0]);
    assert_eq!(reported[0], "node 1 founded the cluster");
    for text in [
        "node 2 joined the cluster",
        "node 3 joined the cluster",
        "node 2 started and has caught up",
        "nodes 1, 2, 3 vote",
        "image base was added on node 2",
        "VM web was created",
        &format!("VM web was placed on node {placed}"),
        &format!("VM web runs on node {placed}"),
        "VM vast was created",
    ] {
        assert!(
            reported.contains(&text),
            "no event {text:?} in {reported:#?}"
        );
    }
    let created = all[0]
        .iter()
        .find(|event| event["text"] == "VM web was created")
        .unwrap();
    let user = nix::unistd::User::from_uid(nix::unistd::getuid())
        .unwrap()
        .unwrap()
        .name;
    assert_eq!(
        (&created["by"], &created["kind"]),
        (&user.into(), &"vm created".into())
    );
    let of_web = events(&cluster, 3, &["--vm", "web"]).unwrap();
    assert!(
        of_web.len() >= 3 && of_web.iter().all(|event| event["vm"] == "web"),
        "{of_web:#?}"
    );
    assert_eq!(
        events(&cluster, 3, &["--node", "2", "--vm", "nobody"]).unwrap(),
        Vec::<Value>::new()
    );

    // The node that serves the events is killed.
    let proxy = 1 + leader % 3;
    let other = 1 + proxy % 3;
    let mut follower = Follower::start(&cluster, proxy);
    follower.wait_for_event(&format!("VM web runs on node {placed}"));
    cluster.run(other, &["vm", "stop", "web"]).succeeds();
    follower.wait_for_event("VM web was asked to stop");
    cluster.kill(&[proxy]);
    follower.wait_for_event(&format!("node {proxy} does not answer the leader"));
    cluster.run(other, &["vm", "delete", "vast"]).succeeds();
    follower.wait_for_event("VM vast and its files are gone");
    cluster.spawn(proxy);
    follower.wait_for_event(&format!("node {proxy} answers the leader again"));
    let numbers: Vec<u64> = follower
        .seen
        .iter()
        .map(|event| event["number"].as_u64().unwrap())
        .collect();
    assert!(
        numbers.iter().copied().eq(1..=numbers.len() as u64),
        "events are missing or repeated: {numbers:?}"
    );
    let notes = std::fs::read_to_string(cluster.env.path("follower.err")).unwrap();
    assert!(
        notes.contains("lost the stream") && notes.contains("continuing after"),
        "{notes:?}"
    );

    cluster.wait_complete();
    let before = events(&cluster, other, &[]).unwrap();
    cluster.kill(&[1, 2, 3]);
    (1..=3).for_each(|id| cluster.spawn(id));
    cluster.wait_complete();
    let after = eventually("the events after the restart", || {
        events(&cluster, other, &[])
    });
    assert_eq!(
        after[..before.len()],
        before,
        "events were lost in the restart"
    );
}

/// Time range for rates in the dashboard's queries. It covers several scrapes.
const RATE_INTERVAL: &str = "10s";

/// Prometheus server that scrapes the nodes every second. It is killed when this value is dropped.
struct Prometheus {
    address: String,
    child: Child,
}

impl Prometheus {
    fn start(cluster: &Cluster, nodes: usize) -> Self {
        let targets: Vec<String> = (1..=nodes)
            .map(|id| format!("'{}'", cluster.http_address(id)))
            .collect();
        let config = format!(
            "global:\n  scrape_interval: 1s\nscrape_configs:\n  - job_name: blixard\n    static_configs:\n      - targets: [{}]\n",
            targets.join(", ")
        );
        let config = cluster.env.write("prometheus.yml", config);
        let address = free_address();
        let log = File::create(cluster.env.path("prometheus.log")).unwrap();
        let child = Command::new("prometheus")
            .arg(format!("--config.file={config}"))
            .arg(format!(
                "--storage.tsdb.path={}",
                as_text(&cluster.env.path("prometheus"))
            ))
            .arg(format!("--web.listen-address={address}"))
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("Prometheus is installed by `cargo xtask setup`");
        Self { address, child }
    }

    /// Returns the samples that a query finds, or its error.
    fn query(&self, query: &str) -> Result<Vec<Value>, String> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let answer = http_client::get(&self.address, &format!("/api/v1/query?query={encoded}"))
            .ok_or("no answer")?;
        let answer: Value =
            serde_json::from_str(&answer.body).map_err(|error| error.to_string())?;
        if answer["status"] != "success" {
            return Err(answer["error"].to_string());
        }
        answer["data"]["result"]
            .as_array()
            .cloned()
            .ok_or_else(|| format!("no result: {answer}"))
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        blixard_lab::child::kill(&mut self.child);
    }
}

#[test]
fn dashboard_queries_return_samples() {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../docs/grafana-dashboard.json"
    );
    let dashboard: Value = serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    let cluster = busy_cluster();
    let prometheus = Prometheus::start(&cluster, 3);
    eventually("some scrapes of all three nodes", || {
        let scraped = prometheus
            .query("sum_over_time(up{job='blixard'}[1m]) >= 5")
            .ok()?;
        (scraped.len() == 3).then_some(())
    });
    // Requests within the time range, so that rates have values.
    cluster.run(1, &["vm", "stop", "web"]).succeeds();
    cluster.run(1, &["vm", "start", "web"]).succeeds();
    let mut queries = 0;
    for panel in dashboard["panels"].as_array().unwrap() {
        for target in panel["targets"].as_array().into_iter().flatten() {
            let query = target["expr"]
                .as_str()
                .unwrap()
                .replace("$__rate_interval", RATE_INTERVAL);
            if PROXY_METRICS.iter().any(|name| query.contains(name)) {
                assert_eq!(prometheus.query(&query), Ok(vec![]), "{query}");
                continue;
            }
            let mut last = Err("no query was sent".to_owned());
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                eventually("samples", || {
                    last = prometheus.query(&query);
                    last.as_ref()
                        .is_ok_and(|samples| !samples.is_empty())
                        .then_some(())
                });
            }));
            assert!(result.is_ok(), "{}: {query}: {last:?}", panel["title"]);
            queries += 1;
        }
    }
    assert!(queries > 50, "the dashboard has only {queries} queries");
    // An unknown metric gives an empty result. So the checks above would fail for a misspelled name in the dashboard.
    assert_eq!(prometheus.query("blixard_no_such_thing"), Ok(vec![]));
}
