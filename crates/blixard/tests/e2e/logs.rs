//! What nodes record without a server: `blixard logs`, and the figures of the last days.

use std::net::{TcpListener, UdpSocket};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use blixard_core::NodeId;
use serde_json::Value;

use crate::clocks::Clock;
use crate::cluster::{Cluster, Plan};
use crate::http_server::HttpServer;
use crate::program::{Exit, eventually};
use crate::reconnect::{FollowedLog, write_to_console};

const HOUR: Duration = Duration::from_secs(3600);

fn json_lines(text: &str) -> Vec<Value> {
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

fn now_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_millis()
        .try_into()
        .unwrap()
}

#[test]
fn logs_of_all_nodes_are_merged_in_order_despite_a_wrong_clock() {
    let mut cluster = Cluster::planned(Plan::fake(3));
    let began = now_ms();
    let clock = Clock::set(&cluster, "-7200s\n");
    let environment = clock.environment();
    for id in 1..=3 {
        cluster.spawn_with(id, &[], if id == 2 { &environment } else { &[] });
        cluster.wait_ready(id);
    }
    cluster.wait_complete();
    let (ran, lines) = eventually("a line of each node", || {
        let ran = cluster.run(1, &["logs", "--grep", "registry=", "-o", "json"]);
        let lines = json_lines(&ran.stdout);
        (lines.len() == 3).then_some((ran, lines))
    });
    assert!(
        ran.stderr.contains("the clock of node 2 is 7") && ran.stderr.contains(" s behind"),
        "{ran:?}"
    );
    assert!(
        lines
            .iter()
            .all(|line| line["message"] == "ready" && line["level"] == "info"),
        "{lines:?}"
    );
    assert!(
        lines.is_sorted_by_key(|line| line["at"].as_u64()),
        "{lines:?}"
    );
    // A correction is exact to half the time of a request, which is long on a busy host.
    let times = began - 10_000..now_ms() + 10_000;
    assert!(
        lines
            .iter()
            .all(|line| times.contains(&line["at"].as_u64().unwrap())),
        "{lines:?}"
    );

    let of_third = cluster.run(1, &["logs", "--node", "3"]).succeeds().stdout;
    assert!(
        of_third.contains("  node 3  info   ready ") && !of_third.contains("Z  node 1  "),
        "{of_third}"
    );
    assert!(
        !cluster
            .run(1, &["logs", "--level", "WARNING"])
            .succeeds()
            .stdout
            .contains("  info  ")
    );
    assert!(
        cluster
            .run(1, &["logs", "--node", "9"])
            .ends_with(Exit::NotFound)
            .stderr
            .contains("there is no node 9")
    );

    cluster
        .run(
            1,
            &[
                "logs",
                "export",
                "saved",
                "--node",
                "3",
                "--grep",
                "registry=",
            ],
        )
        .succeeds();
    let saved = |name: &str| std::fs::read_to_string(cluster.env.path("saved").join(name)).unwrap();
    assert_eq!(json_lines(&saved("all.jsonl"))[0]["fields"]["node"], "3");
    assert!(
        cluster
            .run(1, &["logs", "export", "saved"])
            .ends_with(Exit::Conflict)
            .stderr
            .contains("all.log exists")
    );
    assert!(
        saved("all.log").contains("  node 3  info   ready ")
            && saved("all.log").lines().count() == 1
    );
}

#[test]
fn logs_and_figures_need_no_leader_and_survive_a_crash() {
    let mut cluster = Cluster::with_disk(Plan::fake(3));
    cluster
        .run(
            1,
            &["vm", "create", "web", "--image", "disk", "--node", "3"],
        )
        .succeeds();
    let followed = FollowedLog::start_command(&cluster, 1, &["logs", "-f"]);
    write_to_console(&cluster, 1, "written by the guest\n");
    followed.wait_for("  node 3  vm web | written by the guest\n");
    let about_web = cluster.run(1, &["logs", "--vm", "web"]).succeeds().stdout;
    assert!(
        about_web.contains("launching a vm") && about_web.contains("by the guest"),
        "{about_web}"
    );
    assert!(!about_web.contains("registry="), "{about_web}");
    let (runtime, client) = cluster.client(1);
    let figures = || runtime.block_on(client.node_history(NodeId(3), HOUR)).ok();
    let before = eventually("a sample", || figures()?.samples.pop());
    assert!(
        before.memory_bytes > 1 << 20 && before.disk_bytes > 0 && before.sent_bytes_per_s.is_some(),
        "{before:?}"
    );

    cluster.kill(&[2, 3]);
    let alone = cluster.run(1, &["logs"]).succeeds();
    assert!(
        alone.stdout.contains("  node 1  info   ready "),
        "{alone:?}"
    );
    assert!(
        (2..=3).all(|id| alone
            .stderr
            .contains(&format!("lines of node {id} are missing"))),
        "{alone:?}"
    );
    followed.wait_for_error("lines of node 3 are missing");

    cluster.spawn(3);
    followed.wait_for_error("node 3 answers");
    let starts = || {
        followed
            .content()
            .matches("  node 3  info   ready ")
            .count()
    };
    eventually("the lines of the second start", || {
        (starts() == 2).then_some(())
    });
    assert_eq!(
        followed
            .content()
            .matches("  node 1  info   ready ")
            .count(),
        1
    );
    assert!(eventually("the figures", figures).samples.contains(&before));
    runtime.block_on(client.close());
}

#[test]
fn a_guest_cannot_flood_the_log() {
    let cluster = Cluster::with_disk(Plan::fake(1));
    cluster
        .run(1, &["vm", "create", "web", "--image", "disk"])
        .succeeds();
    write_to_console(&cluster, 1, &"x\n".repeat(12_000));
    let lines = eventually("a line after the skipped ones", || {
        write_to_console(&cluster, 1, "later\n");
        let lines = json_lines(
            &cluster
                .run(1, &["logs", "--vm", "web", "-o", "json"])
                .succeeds()
                .stdout,
        );
        lines
            .iter()
            .any(|line| line["message"] == "later")
            .then_some(lines)
    });
    let stored = lines.iter().filter(|line| line["message"] == "x").count();
    assert!((2900..9000).contains(&stored), "{stored} lines");
    assert!(
        lines
            .iter()
            .any(|line| line["fields"]["skipped_bytes"].is_string())
    );
}

#[test]
fn collectors_get_the_lines_from_the_time_when_they_were_away() {
    let mut cluster = Cluster::planned(Plan::fake(3));
    let loki = HttpServer::start();
    let syslog = TcpListener::bind("127.0.0.1:0").unwrap();
    let token = cluster.env.write("token", "Bearer abc\r\n");
    loki.set_failing(true);
    let to_loki = format!("loki+{}", loki.url);
    cluster.spawn_with(
        1,
        &[],
        &[
            ("BLIXARD_LOGS_FORWARD", &to_loki),
            ("BLIXARD_LOGS_AUTHORIZATION_FILE", &token),
        ],
    );
    cluster.wait_ready(1);
    let to_syslog = format!("syslog+tcp://{}", syslog.local_addr().unwrap());
    cluster.spawn_with(2, &[], &[("BLIXARD_LOGS_FORWARD", &to_syslog)]);
    syslog.set_nonblocking(true).unwrap();
    eventually("the line of node 2", || {
        let text = std::io::read_to_string(syslog.accept().ok()?.0).unwrap();
        text.contains("Z node-2 blixard - - - ready ").then_some(())
    });
    let datagrams = UdpSocket::bind("127.0.0.1:0").unwrap();
    datagrams.set_nonblocking(true).unwrap();
    cluster.spawn_with(
        3,
        &[],
        &[(
            "BLIXARD_LOGS_FORWARD",
            &format!("syslog://{}", datagrams.local_addr().unwrap()),
        )],
    );
    let next_message = || {
        let mut message = [0; 4096];
        let length = datagrams.recv(&mut message).ok()?;
        Some(String::from_utf8(message[..length].to_vec()).unwrap())
    };
    let is_ready = |message: &String| message.contains("Z node-3 blixard - - - ready ");
    let message = eventually("the line of node 3", || {
        std::iter::from_fn(next_message).find(is_ready)
    });
    assert!(
        message.starts_with("<30>1 ") && !message.contains('\n'),
        "{message}"
    );

    eventually("a failure", || {
        cluster
            .log(1)
            .contains("failed to forward the log")
            .then_some(())
    });
    loki.set_failing(false);
    let pushed = eventually("the line of node 1", || {
        let mut posts = loki.posts("/loki/api/v1/push").into_iter();
        posts
            .find(|request| String::from_utf8_lossy(&request.body).contains(r#"","ready cluster="#))
    });
    assert_eq!(pushed.headers["authorization"], "Bearer abc");
    assert_eq!(
        cluster.log(1).matches("failed to forward the log").count(),
        1
    );
}
