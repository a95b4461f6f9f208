//! Notifications of the real binary, to servers that record them.

use std::collections::BTreeSet;

use blixard_core::ErrorCode;
use serde_json::Value;

use crate::cluster::{Cluster, Plan};
use crate::full_disk::SmallDisk;
use crate::http_server::HttpServer;
use crate::mail_server::MailServer;
use crate::program::{Exit, eventually};

#[test]
fn notifications_reach_each_kind_of_recipient_and_outlast_their_leader() {
    let mut cluster = Cluster::planned(Plan::fake(3));
    let disk = SmallDisk::mount(&cluster.data_dir(3));
    cluster = cluster.started();
    let server = HttpServer::start();
    let mail = MailServer::start("127.0.0.1", |_| None);
    let add = |kind: &str, url: String, more: &[&str]| {
        cluster.run(2, &[&["notify", "add", kind, &url], more].concat())
    };
    add("webhook", format!("{}/hook/secret", server.url), &[]).succeeds();
    add("webhook", format!("{}/other", server.url), &["-o", "json"])
        .ends_with(Exit::Conflict)
        .with_code(ErrorCode::NameTaken);
    add(
        "ntfy",
        format!("{}/vms", server.url),
        &["--on", "quorum-thin"],
    )
    .succeeds();
    let email = format!(
        "smtp://{}?from=vms@example.org&to=ops@example.org",
        mail.address
    );
    add(
        "email",
        format!("{email}&tls=none"),
        &["--on", "disk-full,node-lost"],
    )
    .succeeds();
    // A forwarded request fails if the leader changes meanwhile.
    eventually("the tests to be accepted", || {
        cluster
            .run(2, &["notify", "test"])
            .is_success()
            .then_some(())
    });
    assert!(!mail.inbox("ops@example.org").is_empty());
    assert!(
        server.posts("/vms")[0]
            .body
            .starts_with(b"this is a test from node ")
    );

    // This mail server offers no encryption.
    add("email", email, &["--name", "strict"]).succeeds();
    eventually("a refusal", || {
        cluster
            .run(2, &["notify", "test", "strict"])
            .stderr
            .contains("STARTTLS")
            .then_some(())
    });
    cluster.run(2, &["notify", "remove", "strict"]).succeeds();
    cluster
        .run(2, &["notify", "remove", "strict", "-o", "json"])
        .ends_with(Exit::NotFound)
        .with_code(ErrorCode::NotFound);

    // The leader cannot deliver a notification, and dies.
    server.set_failing(true);
    disk.fill(15 << 20);
    eventually("an email", || {
        mail.inbox("ops@example.org")
            .concat()
            .contains("the disk of node 3 is nearly full")
            .then_some(())
    });
    let webhook = |cluster: &Cluster, id| {
        cluster
            .ask(id, &["notify", "list"])?
            .as_array()?
            .iter()
            .find(|recipient| recipient["name"] == "webhook")
            .cloned()
    };
    let failing = eventually("a failure", || {
        webhook(&cluster, 2).filter(|recipient| recipient["failure"].is_string())
    });
    assert_eq!(
        failing["failure"],
        "the server answered 503 Service Unavailable"
    );
    assert_eq!(failing["address"], server.url);
    let leader = eventually("a leader", || cluster.leader_seen_by(2));
    let other = leader % 3 + 1;
    cluster.kill(&[leader]);
    let term =
        |cluster: &Cluster| eventually("a leader", || cluster.status(other)?["term"].as_u64());
    let first_term = term(&cluster);
    server.set_failing(false);

    let messages = || -> Vec<Value> {
        server
            .posts("/hook/secret")
            .iter()
            .map(|request| serde_json::from_slice(&request.body).unwrap())
            .collect()
    };
    let wait_for = |topic: &str, node: Value, resolved: bool| {
        let is_it = |post: &Value| {
            post["topic"] == topic && post["node"] == node && post["resolved"] == resolved
        };
        eventually(topic, || messages().into_iter().find(is_it))
    };
    wait_for("disk-full", 3.into(), false);
    assert_eq!(
        wait_for("node-lost", leader.into(), false)["text"],
        format!("node {leader} does not answer the leader")
    );
    wait_for("quorum-thin", Value::Null, false);
    let thin = eventually("ntfy", || {
        server
            .posts("/vms")
            .into_iter()
            .find(|post| post.body.starts_with(b"2 of 3 voters"))
    });
    assert!(thin.headers["title"].ends_with(": quorum-thin"), "{thin:?}");
    cluster.spawn(leader);
    wait_for("quorum-thin", Value::Null, true);

    // Only an election may cause a repetition.
    let messages = messages();
    let ids: BTreeSet<&str> = messages
        .iter()
        .map(|message| message["id"].as_str().unwrap())
        .collect();
    assert!(
        (messages.len() - ids.len()) as u64 <= term(&cluster) - first_term,
        "{messages:?}"
    );
    let audit = eventually("the audit trail", || {
        cluster.ask(other, &["cluster", "log"])
    })
    .to_string();
    assert!(
        audit.contains("recipient=webhook added") && !audit.contains("secret"),
        "{audit}"
    );
    assert!((1..=3).all(|id| !cluster.log(id).contains("/secret")));
}
