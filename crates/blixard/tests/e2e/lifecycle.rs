//! The life of a vm under QEMU. Commands go to another node than the vm's.

use std::net::TcpListener;
use std::os::unix::fs::MetadataExt;

use nix::sys::signal::{Signal, kill};
use nix::unistd::geteuid;
use serde_json::Value;

use crate::cluster::{Cluster, Plan};
use crate::guests::{guest_file, run_in_guest, wait_for_process_end};
use crate::http_client;
use crate::http_server::HttpServer;
use crate::program::session::Session;
use crate::program::{Exit, GUEST_TIMEOUT, eventually, eventually_within, free_port};

fn runs(view: &Value, restarts: u64) -> bool {
    view["phase"] == "running" && view["restarts"] == restarts
}

/// Watches a vm from `act` until a condition holds, and returns every reason that its status showed.
fn reasons_during(
    cluster: &Cluster,
    name: &str,
    until: impl Fn(&Value) -> bool,
    act: impl FnOnce(),
) -> Vec<String> {
    use futures::StreamExt;
    let (runtime, client) = cluster.client(1);
    runtime.block_on(async {
        let views = client.watch_vm(&name.parse().unwrap()).await.unwrap();
        futures::pin_mut!(views);
        views.next().await.unwrap().unwrap();
        act();
        let mut reasons = vec![];
        let wait_until = async {
            while let Some(view) = views.next().await {
                let view = serde_json::to_value(view.unwrap()).unwrap();
                reasons.extend(view["reason"].as_str().map(str::to_owned));
                if until(&view) {
                    return;
                }
            }
            panic!("the status stream of {name} ended");
        };
        let outcome = tokio::time::timeout(crate::program::TIMEOUT, wait_until).await;
        assert!(
            outcome.is_ok(),
            "vm {name} did not reach the expected state; reasons so far: {reasons:?}"
        );
        client.close().await;
        reasons
    })
}

#[test]
fn vm_is_restarted_after_each_failure_until_it_is_deleted() {
    let cluster = Cluster::start(Plan::qemu(2));
    cluster.import_tiny(1);
    let port = free_port("127.0.0.1");
    let publish = format!("{port}:80");
    let user_data = cluster
        .env
        .write("user-data", "#cloud-config\nbrought: along\n");
    let create = [
        "vm",
        "create",
        "web",
        "--image",
        "tiny",
        "--memory",
        "128M",
        "--node",
        "2",
        "--restart",
        "always",
    ];
    // Written at one node, and passed to a guest at the other.
    let value = cluster.env.write("app.conf", "level = 3\n");
    cluster
        .run(2, &["doc", "set", "config", "app.conf", &value])
        .succeeds();
    eventually("the value at the other node", || {
        (cluster.run(1, &["doc", "get", "config", "app.conf"]).stdout == "level = 3\n")
            .then_some(())
    });
    let config_file = "/etc/app.conf=doc:config/app.conf";
    let create = [
        &create[..],
        &[
            "--publish",
            &publish,
            "--user-data",
            &user_data,
            "--config-file",
            config_file,
        ],
    ]
    .concat();
    let created = cluster.run(1, &create).succeeds();
    assert_eq!(created.stdout, "VM web is running on node 2\n");
    let registry = cluster.registry(1);
    let mut logs = Session::start(
        &cluster.env,
        &["vm", "logs", "-f", "web", "--addr", &registry],
    );
    logs.sees("blixard-guest: hostname web");
    logs.sees(crate::guests::READY);

    // The guest has its published port and its seed, and two consoles at the same time.
    let answer = eventually_within(GUEST_TIMEOUT, "the guest's web page", || {
        http_client::get(&format!("127.0.0.1:{port}"), "/")
    });
    assert_eq!(
        (answer.status, answer.body.as_str()),
        (200, "hello from web\n")
    );
    let mut one = cluster.console(1, "web");
    let mut two = cluster.console(2, "web");
    assert_eq!(
        run_in_guest(&mut one, "seed", "sed -n 2p /seed/user-data"),
        "brought: along"
    );
    two.finds("the output of the other console's command", |seen| {
        seen.contains("<seed:brought: along:seed>").then_some(())
    });
    // The check uses programs of the guest, not of this project: its kernel, sed and base64.
    let content = r"sed -n 's/.*content...\([A-Za-z0-9+/=]*\)...encoding.*/\1/p' /seed/vendor-data | base64 -d";
    assert_eq!(run_in_guest(&mut one, "file", content), "level = 3");
    assert_eq!(run_in_guest(&mut two, "name", "hostname"), "web");
    one.finds("the output of the other console's command", |seen| {
        seen.contains("<name:web:name>").then_some(())
    });
    two.press(b"\x1d");
    two.ends_with(Exit::Success);

    // The reported confinement equals that in `/proc`, as text and as JSON.
    let live = cluster
        .run(1, &["vm", "status", "web", "-o", "json"])
        .succeeds()
        .json()["live"]
        .clone();
    let user = std::fs::metadata(format!("/proc/{}", live["pid"]))
        .unwrap()
        .uid();
    assert_eq!(live["confinement"]["privileges"]["user"], user);
    let status = cluster.run(1, &["vm", "status", "web"]).succeeds().stdout;
    assert!(
        status.contains(&format!("user {user}")) && status.contains("system call filter"),
        "{status}"
    );
    assert_eq!(status.contains("own user"), geteuid().is_root(), "{status}");

    // The guest shuts down, its hypervisor is killed, and its guard is killed. The restart policy restarts it each
    // time.
    let reasons = reasons_during(
        &cluster,
        "web",
        |view| runs(view, 1),
        || one.press(b"poweroff -f\r"),
    );
    assert!(
        reasons.iter().any(|reason| reason == "the guest shut down"),
        "{reasons:?}"
    );
    let vm = cluster.vm(1, "web").unwrap();
    let first = cluster.processes(2, &vm);
    let killed = || kill(first.hypervisor, Signal::SIGKILL).unwrap();
    let reasons = reasons_during(&cluster, "web", |view| runs(view, 2), killed);
    assert!(
        reasons
            .iter()
            .any(|reason| reason.contains("ended by signal 9")),
        "{reasons:?}"
    );
    let second = cluster.processes(2, &vm);
    assert_ne!(second, first);
    let killed = || kill(second.guard, Signal::SIGKILL).unwrap();
    let reasons = reasons_during(&cluster, "web", |view| runs(view, 3), killed);
    assert!(
        reasons.iter().any(|reason| reason == "the guard died"),
        "{reasons:?}"
    );
    wait_for_process_end(second.hypervisor);
    let status = cluster.run(1, &["vm", "status", "web"]).succeeds().stdout;
    assert!(status.contains("always, 3 in this run"), "{status}");
    let last = status
        .lines()
        .find(|line| line.starts_with("last exit"))
        .unwrap_or_default();
    assert!(last.ends_with("the guard died"), "{status}");

    // The guest obeys a shutdown request. A new start resets the count of restarts.
    eventually_within(GUEST_TIMEOUT, "the last boot", || {
        (cluster
            .vm_log(1, "web")
            .matches(crate::guests::READY)
            .count()
            >= 2)
            .then_some(())
    });
    logs.finds("a later boot", |seen| {
        (seen.matches(crate::guests::READY).count() >= 2).then_some(())
    });
    let ready = cluster
        .vm_log(1, "web")
        .matches(crate::guests::READY)
        .count();
    let restarted = cluster
        .run(1, &["vm", "restart", "web", "-o", "json"])
        .succeeds()
        .json();
    assert_eq!(
        (&restarted["observed_run"], &restarted["restarts"]),
        (&2.into(), &0.into())
    );
    cluster.wait_for_boots(1, "web", ready + 1);
    let stopped = cluster
        .run(1, &["vm", "stop", "web", "-o", "json"])
        .succeeds()
        .json();
    assert_eq!(
        (&stopped["phase"], &stopped["reason"]),
        (&"stopped".into(), &"stopped on request".into())
    );
    logs.sees("power button pressed");
    let third = cluster.processes(2, &vm);
    wait_for_process_end(third.hypervisor);
    assert!(http_client::get(&format!("127.0.0.1:{port}"), "/").is_none());

    // Another process uses the vm's port. The vm reports the port, and starts when it is free.
    let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
    cluster
        .run(1, &["vm", "start", "web", "--no-wait"])
        .succeeds();
    let failed = cluster.wait_for_vm(1, "web", "failed", |view| view["phase"] == "failed");
    assert!(
        failed["reason"]
            .as_str()
            .unwrap()
            .contains(&format!(":{port} of this host")),
        "{failed}"
    );
    drop(listener);
    cluster.wait_for_vm(1, "web", "running", |view| view["phase"] == "running");

    let dir = cluster.vm_dir(2, &vm);
    assert!(dir.join("seed.img").is_file());
    assert_eq!(
        cluster.run(1, &["vm", "delete", "web"]).succeeds().stdout,
        "VM web is deleted\n"
    );
    assert!(!dir.exists(), "{} is still there", dir.display());
    wait_for_process_end(third.guard);
}

#[test]
fn unresponsive_guests_are_forced_off_and_others_stay_stopped() {
    let cluster = Cluster::start(Plan::qemu(1));
    cluster.import_tiny(1);
    // Without an initial ramdisk the kernel panics, and `panic=0` keeps it in that state.
    let import = [
        "image",
        "import",
        "--name",
        "stubborn",
        "--kernel",
        &guest_file("vmlinuz"),
        "--cmdline",
        "panic=0",
    ];
    cluster.run(1, &import).succeeds();
    let create = |name, image, more: &[&str]| {
        let create = [
            "vm",
            "create",
            name,
            "--image",
            image,
            "--memory",
            "128M",
            "--restart",
            "never",
        ];
        cluster.run(1, &[&create[..], more].concat())
    };
    create("mule", "stubborn", &[]).succeeds();
    create("lamb", "tiny", &[]).succeeds();
    let stopped = cluster
        .run(1, &["vm", "stop", "mule", "--timeout", "1s", "-o", "json"])
        .succeeds()
        .json();
    let reason = stopped["reason"].as_str().unwrap();
    assert!(
        reason.starts_with("forced off") && reason.contains("1000 ms"),
        "{reason}"
    );

    cluster.wait_for_boots(1, "lamb", 1);
    let mut console = cluster.console(1, "lamb");
    console.press(b"poweroff -f\r");
    // The console ends with the guest.
    console.ends_with(Exit::Unreachable);
    let ended = cluster.wait_for_vm(1, "lamb", "stopped", |view| view["phase"] == "stopped");
    assert_eq!(
        (&ended["reason"], &ended["restarts"]),
        (&"the guest shut down".into(), &0.into())
    );

    let webhook = HttpServer::start();
    cluster
        .run(
            1,
            &[
                "notify",
                "add",
                "webhook",
                &format!("{}/hook", webhook.url),
                "--on",
                "vm-failed",
            ],
        )
        .succeeds();
    let listener = TcpListener::bind(("127.0.0.1", free_port("127.0.0.1"))).unwrap();
    let port = listener.local_addr().unwrap().port();
    let ran = create(
        "late",
        "tiny",
        &["--publish", &format!("127.0.0.1:{port}:80")],
    )
    .ends_with(Exit::WaitFailed);
    assert!(ran.stderr.contains(&format!("127.0.0.1:{port}")), "{ran:?}");
    let vm = cluster.vm(1, "late").unwrap();
    assert_eq!(
        (&vm["phase"], &vm["retrying"]),
        (&"failed".into(), &true.into())
    );
    drop(listener);
    let vm = cluster.wait_for_vm(1, "late", "running", |view| view["phase"] == "running");
    kill(cluster.processes(1, &vm).hypervisor, Signal::SIGKILL).unwrap();
    let notified: Value = eventually("a notification", || {
        serde_json::from_slice(&webhook.posts("/hook").pop()?.body).ok()
    });
    assert_eq!(
        (&notified["topic"], &notified["vm"]),
        (&"vm-failed".into(), &"late".into())
    );
    for name in ["mule", "lamb", "late"] {
        cluster
            .run(1, &["vm", "delete", name, "--purge"])
            .succeeds();
    }
    let entries = std::fs::read_dir(cluster.data_dir(1).join("vms"))
        .unwrap()
        .map(|entry| entry.unwrap().file_name());
    let mut left: Vec<_> = entries.collect();
    left.sort();
    assert_eq!(
        left,
        ["host.json", "qemu.json"],
        "the folder has files of deleted vms"
    );
}
