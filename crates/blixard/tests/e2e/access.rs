//! Tunnels into a real guest, and changes while it runs, through a node that does not run it.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Child;

use crate::cluster::{Cluster, Plan};
use crate::guests::run_in_guest;
use crate::http_client;
use crate::program::{Exit, GUEST_TIMEOUT, TIMEOUT, eventually, eventually_within, free_port};

/// Command that listens on this host until this value is dropped.
pub(crate) struct Listening(Child, PathBuf);

impl Listening {
    /// Starts a command, and waits until it says where it listens.
    pub(crate) fn start(cluster: &Cluster, line: &str) -> Self {
        let mut command = cluster.env.command(&line.split(' ').collect::<Vec<_>>());
        let notes = cluster.env.path("notes");
        command
            .args(["--addr", &cluster.registry(1)])
            .stderr(std::fs::File::create(&notes).unwrap());
        let mut listening = Self(command.spawn().unwrap(), notes);
        eventually(line, || {
            let notes = listening.notes();
            assert!(listening.0.try_wait().unwrap().is_none(), "{line}: {notes}");
            notes.contains("Ctrl-C ends").then_some(())
        });
        listening
    }

    /// Returns what the command has written to standard error.
    pub(crate) fn notes(&self) -> String {
        std::fs::read_to_string(&self.1).unwrap()
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) fn free_tcp_port() -> u16 {
    free_port("127.0.0.1") + 1000
}

fn page(port: u16) -> Option<String> {
    http_client::get(&format!("127.0.0.1:{port}"), "/").map(|answer| answer.body)
}

#[test]
fn a_running_guest_is_reached_and_changed_through_another_node() {
    let cluster = Cluster::start(Plan::qemu(2));
    let run = |line: &str| cluster.run(1, &line.split(' ').collect::<Vec<_>>());
    cluster.import_tiny(2);
    run("vm create web --image tiny --memory 256M --disk 16M --node 2").succeeds();
    cluster.wait_for_boots(1, "web", 1);
    let hello = Some("hello from web\n".to_owned());

    let web = free_tcp_port();
    let closed = free_tcp_port();
    let _forward = Listening::start(&cluster, &format!("vm forward web {web}:80 {closed}:81"));
    assert_eq!((page(web), page(closed)), (hello.clone(), None));
    let mut console = cluster.console(1, "web");
    run_in_guest(
        &mut console,
        "large",
        "head -c 12000000 /dev/zero >/www/large",
    );
    let mut paused = TcpStream::connect(("127.0.0.1", web)).unwrap();
    paused.set_read_timeout(Some(TIMEOUT)).unwrap();
    paused.write_all(b"GET /large HTTP/1.0\r\n\r\n").unwrap();
    // These requests pass while the large answer fills all buffers, and that answer loses nothing.
    assert!((0..10).all(|_| page(web) == hello));
    let mut large = Vec::new();
    paused.read_to_end(&mut large).unwrap();
    assert_eq!(large.iter().filter(|byte| **byte == 0).count(), 12_000_000);

    let published = free_tcp_port();
    let set = run(&format!(
        "vm set web --publish 127.0.0.1:{published}:80 --disk 32M --memory 320M"
    ))
    .succeeds();
    let expected = "VM web: changed now: ports, disk size\nVM web: changes at its next start (`blixard vm restart web`): memory\n\
         not changed in the running guest: the guest was started without room for this size\n";
    assert_eq!((set.stdout.as_str(), page(published)), (expected, hello));
    let sectors =
        |console: &mut _, marker: &str| run_in_guest(console, marker, "cat /sys/block/vda/size");
    let mut tries = 0..;
    eventually("the larger disk", || {
        (sectors(&mut console, &format!("s{}", tries.next()?)) == "65536").then_some(())
    });
    run(&format!("vm set web --unpublish {published}")).succeeds();
    assert_eq!(page(published), None);
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let blocked = run(&format!("vm set web --publish 127.0.0.1:{port}:80"))
        .succeeds()
        .stdout;
    assert!(
        blocked.contains("not changed") && blocked.contains("it is in use"),
        "{blocked}"
    );

    run("vm stop web --force").succeeds();
    assert!(
        run(&format!("vm forward web {published}:80"))
            .ends_with(Exit::Conflict)
            .stderr
            .contains("does not run")
    );
    assert!(
        run("vm start web")
            .ends_with(Exit::WaitFailed)
            .stderr
            .contains("it is in use"),
        "a start fails without a long wait"
    );
    run("vm stop web").succeeds();
    run(&format!("vm set web --unpublish {port} --disk 48M")).succeeds();
    run("vm rename web shop").succeeds();
    run("vm start shop").succeeds();
    cluster.wait_for_boots(1, "shop", 2);
    let mut console = cluster.console(1, "shop");
    assert_eq!(
        (
            sectors(&mut console, "later"),
            run_in_guest(&mut console, "name", "hostname")
        ),
        ("98304".into(), "shop".into())
    );
    let memory_kib: u64 = run_in_guest(
        &mut console,
        "memory",
        "awk '/MemTotal/ {print $2}' /proc/meminfo",
    )
    .parse()
    .unwrap();
    assert!(memory_kib > 256 << 10, "{memory_kib} KiB");

    // The node has measured the guest's process, and stored the lines of its console.
    let (runtime, client) = cluster.client(1);
    let name = "shop".parse().unwrap();
    eventually("figures of the vm", || {
        let samples = runtime
            .block_on(client.vm_history(&name, TIMEOUT * 10))
            .ok()?
            .samples;
        samples.into_iter().find(|sample| {
            sample.cpu_permille > 0 && sample.memory_bytes > 32 << 20 && sample.disk_bytes > 0
        })
    });
    runtime.block_on(client.close());
    eventually_within(GUEST_TIMEOUT, "both boots in the log", || {
        let lines = run("logs --vm shop --grep blixard-guest:").stdout;
        (lines.contains("vm web | blixard-guest: ready")
            && lines.contains("vm shop | blixard-guest: ready"))
        .then_some(())
    });
}
