//! Nodes send to servers that are slow, refuse, or insist on the rules in their documentation.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::cluster::{Cluster, Plan};
use crate::http_server::{HttpServer, Request, ScriptedResponse};
use crate::mail_server::MailServer;
use crate::program::{CommandResult, Exit, eventually};

const ADDRESSES: &str = "tls=none&from=vms@example.org&to=ops@example.org";

fn accepted() -> ScriptedResponse {
    ("200 OK", String::new())
}

fn json_of(request: &Request) -> Value {
    serde_json::from_slice(&request.body).unwrap()
}

fn add(cluster: &Cluster, name: &str, arguments: &[&str]) -> CommandResult {
    cluster
        .run(
            1,
            &[
                &["notify", "add", "--name", name, "--on", "node-lost"],
                arguments,
            ]
            .concat(),
        )
        .succeeds()
}

/// Starts three nodes, of which only the first votes. The loss of each other one gives a notification. On a busy host,
/// they may also be lost for a moment, so tests cannot rely on the number of notifications.
fn cluster_with_one_voter() -> Cluster {
    let mut cluster = Cluster::planned(Plan::fake(3));
    for id in 1..=3 {
        cluster.spawn_with(id, &[], &[("BLIXARD_CLUSTER_VOTERS", "1")]);
        cluster.wait_ready(id);
    }
    cluster
}

/// Waits until a recipient has no notifications left to get, and returns it.
fn when_done(cluster: &Cluster, name: &str) -> Value {
    eventually(name, || {
        let recipients = cluster.ask(1, &["notify", "list"])?;
        recipients
            .as_array()?
            .iter()
            .find(|recipient| recipient["name"] == name && recipient["waiting"] == 0)
            .cloned()
    })
}

#[test]
fn each_address_gets_each_mail_once_despite_slow_and_refusing_servers() {
    let mut cluster = cluster_with_one_voter();
    let slow = MailServer::start("127.0.0.1", |command| {
        if command.starts_with("EHLO") || command == "." {
            std::thread::sleep(Duration::from_millis(4500));
        }
        None
    });
    let is_full = Arc::new(AtomicBool::new(true));
    let still_full = is_full.clone();
    let picky = MailServer::start("::1", move |command| match command {
        "RCPT TO:<gone@example.org>" => Some("550 5.1.1 no such user"),
        "RCPT TO:<full@example.org>" if still_full.load(Ordering::Relaxed) => {
            Some("452 4.2.2 over quota")
        }
        _ => None,
    });
    add(
        &cluster,
        "slow",
        &["email", &format!("smtp://{}?{ADDRESSES}", slow.address)],
    );
    let others = "gone@example.org,full@example.org";
    add(
        &cluster,
        "picky",
        &[
            "email",
            &format!("smtp://ada:a/b#c@{}?{ADDRESSES},{others}", picky.address),
        ],
    );

    cluster.kill(&[2, 3]);
    let knows_both = |mail: &MailServer, address: &str| {
        let inbox = mail.inbox(address).concat();
        [2, 3]
            .iter()
            .all(|id| inbox.contains(&format!("node {id} does not answer")))
            .then_some(())
    };
    eventually("both mails", || knows_both(&picky, "ops@example.org"));
    is_full.store(false, Ordering::Relaxed);
    // Node 1 answers while its test still runs.
    cluster.run(1, &["notify", "test", "slow"]).succeeds();

    let failure = when_done(&cluster, "picky")["failure"].to_string();
    assert!(
        failure.contains("gone@example.org: the mail server answered 550 5.1.1 no such user"),
        "{failure}"
    );
    assert_eq!(when_done(&cluster, "slow")["failure"], Value::Null);
    for (mail, address) in [
        (&picky, "ops@example.org"),
        (&picky, "full@example.org"),
        (&slow, "ops@example.org"),
    ] {
        let inbox = mail.inbox(address);
        let ids: BTreeSet<_> = inbox
            .iter()
            .map(|text| text.lines().find(|line| line.starts_with("Message-ID")))
            .collect();
        assert!(
            knows_both(mail, address).is_some() && ids.len() == inbox.len(),
            "{address}: {inbox:?}"
        );
    }
    assert_eq!(
        slow.inbox("ops@example.org")
            .concat()
            .matches("this is a test")
            .count(),
        1
    );
    assert!(picky.commands("RCPT TO:<gone@").len() <= picky.inbox("ops@example.org").len());

    let login = format!(
        "AUTH PLAIN {}",
        data_encoding::BASE64.encode(b"\0ada\0a/b#c")
    );
    assert_eq!(picky.commands("AUTH")[0], login);
    assert!(slow.inbox("ops@example.org")[0].contains("\nMIME-Version: 1.0\n"));
}

#[test]
fn a_mail_server_gets_the_name_of_the_host_unless_it_refuses_that() {
    let cluster = Cluster::planned(Plan::fake(1)).started();
    let strict = MailServer::start("127.0.0.1", |command| {
        (command.starts_with("EHLO") && !command.contains('['))
            .then_some("504 5.5.2 Helo command rejected")
    });
    add(
        &cluster,
        "strict",
        &["email", &format!("smtp://{}?{ADDRESSES}", strict.address)],
    );
    cluster.run(1, &["notify", "test"]).succeeds();

    let names = strict.commands("EHLO");
    let host = nix::unistd::gethostname().unwrap();
    assert!(
        names[0].starts_with(&format!("EHLO {}", host.display())),
        "{names:?}"
    );
    assert_eq!(
        (&*names[1], strict.inbox("ops@example.org").len()),
        ("EHLO [127.0.0.1]", 1)
    );
}

#[test]
fn each_service_gets_the_body_that_it_asks_for() {
    let cluster = Cluster::planned(Plan::fake(1)).started();
    let server = HttpServer::start();
    let headers = cluster
        .env
        .write("headers", "\u{feff}# Gotify\r\nX-Gotify-Key: a+b&c\r\n");
    let recipients: [(&str, &str, &[&str]); 7] = [
        ("json", "/hooks/alerts", &[]),
        ("slack", "/services/T01/B02/abc", &[]),
        ("discord", "/api/webhooks/123/abc", &[]),
        ("mattermost", "/hooks/abcdefghijklmnopqrstuvwx12", &[]),
        (
            "gotify",
            "/message",
            &["--format", "gotify", "--headers", &headers],
        ),
        (
            "teams",
            "/workflows/1/triggers/manual/paths/invoke?sig=a%2Fb",
            &[],
        ),
        ("own", "/message?token=a", &["--format", "json"]),
    ];
    for (name, path, flags) in recipients {
        add(
            &cluster,
            name,
            &[&["webhook", &format!("{}{path}", server.url)], flags].concat(),
        );
    }
    add(
        &cluster,
        "token",
        &[
            "ntfy",
            &format!("{}/token", server.url.replace("//", "//tk_abc@")),
        ],
    );
    add(
        &cluster,
        "login",
        &[
            "ntfy",
            &format!("{}/login", server.url.replace("//", "//ada:a/b@")),
        ],
    );
    cluster
        .run(1, &["host", "label", "1", "name=rack"])
        .succeeds();
    cluster.run(1, &["notify", "test"]).succeeds();

    let body = |path: &str| json_of(&server.posts(path)[0]);
    let own = body("/hooks/alerts");
    let text = "this is a test from rack";
    let fields = |body: &Value| {
        body.as_object()
            .unwrap()
            .keys()
            .cloned()
            .collect::<BTreeSet<_>>()
    };
    assert_eq!(
        fields(&own),
        [
            "at", "cluster", "id", "node", "resolved", "text", "topic", "vm"
        ]
        .map(String::from)
        .into()
    );
    assert_eq!(
        (&own["text"], &body("/message?token=a")["text"]),
        (&json!(text), &json!(text))
    );

    let title = format!("Blixard {}: test", &own["cluster"].as_str().unwrap()[..10]);
    let markdown = format!("**{title}**\n```\n{text}\n```");
    assert_eq!(
        body("/services/T01/B02/abc")["text"],
        format!("{title}\n{text}")
    );
    let discord = json!({ "content": markdown, "allowed_mentions": { "parse": [] } });
    assert_eq!(body("/api/webhooks/123/abc?wait=true"), discord);
    assert_eq!(
        body("/hooks/abcdefghijklmnopqrstuvwx12"),
        json!({ "text": markdown })
    );
    // Gotify would refuse Blixard's `id`, which is no number.
    assert_eq!(
        body("/message"),
        json!({ "title": title, "message": text, "priority": 8 })
    );
    let teams = body("/workflows/1/triggers/manual/paths/invoke?sig=a%2Fb");
    let attachment = &teams["attachments"][0];
    assert!(
        teams["type"] == "message"
            && attachment["contentType"] == "application/vnd.microsoft.card.adaptive"
    );
    let card = &attachment["content"]["body"];
    assert_eq!(
        (&card[0]["text"], &card[1]["inlines"][0]["text"]),
        (&json!(title), &json!(text))
    );

    assert_eq!(server.posts("/message")[0].headers["x-gotify-key"], "a+b&c");
    assert_eq!(
        server.posts("/token")[0].headers["authorization"],
        "Bearer tk_abc"
    );
    assert_eq!(
        server.posts("/login")[0].headers["authorization"],
        "Basic YWRhOmEvYg=="
    );
    assert_eq!(when_done(&cluster, "discord")["format"], "discord");
}

#[test]
fn a_refusal_is_explained_and_retried_only_if_that_can_help() {
    let mut cluster = cluster_with_one_voter();
    let server = HttpServer::with_rules(|request, earlier| match (&*request.path, earlier) {
        ("/gone/secret-token", _) => (
            "410 Gone",
            "channel_is_archived:\n/gone/secret-token".to_owned(),
        ),
        ("/busy", 0) => ("429 Too Many Requests\r\nRetry-After: 5", String::new()),
        ("/restarts", 0) => ("404 Not Found", String::new()),
        _ => accepted(),
    });
    for (name, path) in [
        ("gone", "/gone/secret-token"),
        ("busy", "/busy"),
        ("restarts", "/restarts"),
    ] {
        add(
            &cluster,
            name,
            &["webhook", &format!("{}{path}", server.url)],
        );
    }

    cluster.kill(&[2, 3]);
    for name in ["busy", "restarts"] {
        eventually(name, || {
            (server.posts(&format!("/{name}")).len() >= 3).then_some(())
        });
    }
    let restarts = server.posts("/restarts");
    assert_eq!(restarts[0].body, restarts[1].body);
    let busy = server.posts("/busy");
    assert!(
        busy[1].at - busy[0].at >= Duration::from_secs(5) && busy[0].body == busy[1].body,
        "{busy:?}"
    );

    let reason = "the server answered 410 Gone: channel_is_archived: ***";
    assert_eq!(
        when_done(&cluster, "gone")["failure"],
        format!("gave up a notification: {reason}")
    );
    let gone = server.posts("/gone/secret-token");
    assert!(
        gone.len() >= 2 && gone.windows(2).all(|pair| pair[0].body != pair[1].body),
        "{gone:?}"
    );
    assert!(
        cluster
            .run(1, &["notify", "test", "gone"])
            .ends_with(Exit::Conflict)
            .stderr
            .contains(reason)
    );
    assert!(cluster.log(1).contains(reason) && !cluster.log(1).contains("secret-token"));
}

#[test]
fn a_collector_with_tenants_and_limits_gets_the_log() {
    const PATH: &str = "/otlp/v1/logs";
    fn messages(request: &Request) -> Vec<Value> {
        let body = json_of(request);
        let records = body["resourceLogs"][0]["scopeLogs"][0]["logRecords"]
            .as_array()
            .unwrap();
        records
            .iter()
            .map(|record| record["body"]["stringValue"].clone())
            .collect()
    }

    let mut cluster = Cluster::planned(Plan::fake(1));
    let loki =
        HttpServer::with_rules(
            |request, earlier| match request.headers.get("x-scope-orgid") {
                _ if request.path != PATH => ("404 Not Found", String::new()),
                _ if earlier == 0 => (
                    "429 Too Many Requests\r\nRetry-After: 4",
                    "ingestion rate limit exceeded".to_owned(),
                ),
                None => ("401 Unauthorized", "no org id\n".to_owned()),
                _ if messages(request).len() > 1 => ("413 Payload Too Large", String::new()),
                _ if messages(request) == ["ready"] => {
                    let partial = json!({ "rejectedLogRecords": "1", "errorMessage": "too old" });
                    ("200 OK", json!({ "partialSuccess": partial }).to_string())
                }
                _ => accepted(),
            },
        );
    let headers = cluster.env.write("headers", "");
    let login = cluster.env.write("login", "ada:a/b\n");
    let variables = [
        ("BLIXARD_LOGS_FORWARD", &*format!("otlp+{}/otlp", loki.url)),
        ("BLIXARD_LOGS_HEADERS_FILE", &headers),
        ("BLIXARD_LOGS_AUTHORIZATION_FILE", &login),
    ];
    cluster.spawn_with(1, &[], &variables);

    eventually("the reason", || {
        cluster
            .log(1)
            .contains("401 Unauthorized: no org id")
            .then_some(())
    });
    cluster.env.write("headers", "X-Scope-OrgID: team\n");
    eventually("the last reason", || {
        cluster
            .log(1)
            .contains("the server rejected 1 of them: too old")
            .then_some(())
    });

    let posts = loki.posts(PATH);
    assert!(
        posts[1].at - posts[0].at >= Duration::from_secs(4),
        "{posts:?}"
    );
    assert_eq!(posts[0].headers["authorization"], "Basic YWRhOmEvYg==");
    let with_tenant: Vec<_> = posts
        .iter()
        .filter(|post| post.headers.contains_key("x-scope-orgid"))
        .map(messages)
        .collect();
    let taken: Vec<_> = with_tenant
        .iter()
        .filter(|lines| lines.len() == 1)
        .flatten()
        .cloned()
        .collect();
    assert!(
        with_tenant[0]
            .iter()
            .zip(&taken)
            .all(|(stored, taken)| stored == taken),
        "{with_tenant:?}"
    );
}

#[test]
fn traces_have_their_headers_and_a_refusal_is_reported() {
    let collector =
        HttpServer::with_rules(|request, _| match request.headers.get("x-scope-orgid") {
            None => ("401 Unauthorized", "no org id".to_owned()),
            Some(_) => (
                "429 Too Many Requests\r\nRetry-After: 3000",
                "slow down".to_owned(),
            ),
        });
    let mut cluster = Cluster::planned(Plan::fake(1));
    let headers = cluster.env.write("headers", "X-Scope-OrgID=team\n");
    cluster.spawn_with(
        1,
        &["--otlp-endpoint", &collector.url],
        &[("BLIXARD_TRACING_HEADERS_FILE", &headers)],
    );
    cluster.wait_ready(1);

    let endpoint = format!("{}/otlp/v1/traces", collector.url);
    let list = || {
        let mut command = cluster
            .env
            .command(&["vm", "list", "--addr", &cluster.registry(1)]);
        CommandResult::of(
            command
                .env("BLIXARD_TRACING_OTLP_ENDPOINT", &endpoint)
                .output()
                .unwrap(),
        )
        .succeeds()
    };
    let warning = "warning: failed to send traces: the server answered 401 Unauthorized: no org id";
    eventually("the command's warning", || {
        list().stderr.contains(warning).then_some(())
    });
    assert!(!collector.posts("/otlp/v1/traces").is_empty());
    eventually("the node's warning", || {
        cluster
            .log(1)
            .contains("429 Too Many Requests: slow down")
            .then_some(())
    });

    // The node would send these spans when it stops, at the latest.
    list();
    cluster.signal(1, Signal::SIGTERM);
    cluster.ends(1);
    assert_eq!(collector.posts("/v1/traces").len(), 1);
}
