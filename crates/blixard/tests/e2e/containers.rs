//! A container in a real guest with Debian's runtime. Its image has no shell, no `/proc` and no user root.
//! `cargo xtask containers` has images that other tools have built, from a real registry.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use nix::sys::signal::Signal;
use serde_json::json;

use crate::cluster::{Cluster, Plan};
use crate::guests::guest_file;
use crate::http_client;
use crate::program::registry::{Registry, layer_of};
use crate::program::session::Session;
use crate::program::{CommandResult, GUEST_TIMEOUT, eventually_within, free_address, signal};

/// The workload takes the runtime's shell. It serves its folder on port 22, and ends with the code that it finds in a file.
const WORKLOAD: &str = r#"#!/.blixard/bin/sh
trap 'echo "got its stop signal"; exit 9' USR1
httpd -p 22 -h .
echo "pid $$ of $(id -u):$(id -G) in $PWD on $HOSTNAME with [$GREETING] and [$1]" >/dev/stdout
while [ ! -s /tmp/code ]; do sleep 0.2; done
printf 'no end of line'
exit "$(cat /tmp/code)"
"#;
const GREETING: &str = "it's \"$(false)\"";

/// Serves a registry and the test's copy of Debian's archive without TLS, and returns the address.
pub(crate) fn serve(registry: Registry) -> String {
    let marker = guest_file("debian/complete-amd64");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            // The client tries TLS first.
            let mut first = [0];
            if socket.peek(&mut first).is_err() || first != *b"G" {
                continue;
            }
            let lines = BufReader::new(&socket).lines().map_while(Result::ok);
            let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            let path = head[0].split(' ').nth(1).unwrap();
            let content = match path.strip_prefix("/debian/") {
                Some(file) => std::fs::read(Path::new(&marker).with_file_name(file)).unwrap(),
                None => registry.0[path].clone(),
            };
            let head = format!(
                "HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
                content.len()
            );
            socket
                .write_all(&[head.as_bytes(), &content].concat())
                .unwrap();
        }
    });
    address
}

struct Bench(Cluster);

impl Bench {
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.0.env.command(arguments);
        command
            .env("BLIXARD_NODE_ADDR", self.0.registry(1))
            .env("no_proxy", "127.0.0.1");
        command
    }

    fn run(&self, line: &str) -> CommandResult {
        CommandResult::of(
            self.command(&Vec::from_iter(line.split(' ')))
                .output()
                .unwrap(),
        )
    }

    #[track_caller]
    fn exec(&self, flags: &[&str], line: &str) -> CommandResult {
        let arguments = [&["vm", "exec"], flags, &["web", "--", line]].concat();
        CommandResult::of(self.command(&arguments).output().unwrap())
    }

    #[track_caller]
    fn logs(&self, text: &str) {
        eventually_within(GUEST_TIMEOUT, text, || {
            self.0.vm_log(1, "web").contains(text).then_some(())
        });
    }

    fn import(&self) {
        let env = &self.0.env;
        env.write("run", WORKLOAD);
        let script = "mkdir -p config lower/app lower/etc upper/app && mkdir -m 1777 lower/tmp && install run lower/app/run && \
            echo app:x:70:71::/app: >lower/etc/passwd && echo tls:x:101:app >lower/etc/group && \
            echo old >lower/app/old && : >upper/app/.wh.old && echo page >upper/app/index.html";
        let script = format!("umask 022 && {script}");
        CommandResult::of(env.command_of("sh", &["-c", &script]).output().unwrap()).succeeds();

        let process = json!({
            "Entrypoint": ["/app/run"],
            "Cmd": ["two words"],
            "Env": [format!("GREETING={GREETING}")],
            "User": "app",
            "WorkingDir": "/app",
            "StopSignal": "SIGUSR1",
        });
        let mut registry = Registry::default();
        registry.push(
            "shop/app",
            &process,
            &["lower", "upper"].map(|layer| layer_of(&env.path(layer))),
        );
        let address = serve(registry);
        env.write(
            "config/images.toml",
            format!("debian_mirror = 'http://{address}/debian'"),
        );

        // The second import succeeds only with the same bytes.
        for _ in 0..2 {
            self.run(&format!("image import {address}/shop/app"))
                .succeeds();
        }
    }
}

#[test]
fn a_container_runs_as_under_docker_and_has_logins() {
    let bench = Bench(Cluster::start(Plan::qemu(1)));
    bench.import();
    let address = free_address();
    let create = format!(
        "vm create web --image app --memory 256M --disk 1G --restart never --publish {address}:22"
    );
    bench.run(&create).succeeds();
    bench.logs(&format!(
        "pid 1 of 70:71 101 in /app on web with [{GREETING}] and [two words]"
    ));
    let page = eventually_within(GUEST_TIMEOUT, "the page", || {
        http_client::get(&address, "/")
    });
    assert_eq!(page.body, "page\n");

    commands_run_beside_the_workload(&bench);
    bench.0.env.write("file", "kept");
    bench.run("vm cp file web:/tmp/file").succeeds();
    bench.run("cluster rotate-logins").succeeds();

    // The workload answers its signal with a failure, which the order to stop has caused.
    bench.run("vm stop web").succeeds();
    bench.logs("got its stop signal");
    assert_eq!(bench.0.vm(1, "web").unwrap()["phase"], "stopped");

    bench.run("vm start web").succeeds();
    bench.run("vm cp web:/tmp/file copy").succeeds();
    assert_eq!(std::fs::read(bench.0.env.path("copy")).unwrap(), b"kept");
    // The session may end with the workload.
    bench.exec(&[], "echo 3 >/tmp/code");
    let failed = bench
        .0
        .wait_for_vm(1, "web", "failed", |vm| vm["phase"] == "failed");
    assert!(
        failed["reason"]
            .as_str()
            .unwrap()
            .contains("the workload exited with code 3"),
        "{failed}"
    );
}

fn commands_run_beside_the_workload(bench: &Bench) {
    let line = "echo $(id -u) $PWD $GREETING $(ls) $(cat /proc/1/comm); df -m / | awk 'NR == 2 { print ($2 > 900) }'; exit 7";
    assert_eq!(
        bench.exec(&[], line).ends_with(7).stdout,
        format!("0 /app {GREETING} index.html run run\n1\n")
    );
    for (user, ids) in [("app", "70 71 101\n"), ("1000", "1000 0\n")] {
        assert_eq!(
            bench
                .exec(&["-u", user], "echo $(id -u) $(id -G)")
                .succeeds()
                .stdout,
            ids
        );
    }

    let waiting = "trap 'exit 5' TERM; echo waiting; while :; do sleep 0.2; done";
    let mut command = bench.command(&["vm", "exec", "web", "--", waiting]);
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut output = BufReader::new(child.stdout.take().unwrap()).lines();
    assert_eq!(output.next().unwrap().unwrap(), "waiting");
    signal(&child, Signal::SIGTERM);
    assert_eq!(child.wait().unwrap().code(), Some(5));

    let mut shell = Session::start_command(bench.command(&["vm", "ssh", "web"]));
    shell.sees("/app #");
    shell.press(b"exit 4\r");
    shell.ends_with(4);
}
