//! Tests of the supervisor with real proxy processes. Each test has a network namespace of its own, which needs root.
//!
//! With the argument `proxy`, this program is the proxy.
#![allow(clippy::unwrap_used, reason = "all code here belongs to tests")]

#[path = "../src/tests/mock_router.rs"]
mod mock_router;

use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use blixard_hypervisor::router::PROXY_SOCKET;
use blixard_proxy::{Certificate, Domain, Setup, Status, Supervisor};
use libtest_mimic::{Arguments, Trial};
use nix::sched::{CloneFlags, CpuSet, sched_getcpu, sched_setaffinity, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tempfile::TempDir;

const NAME: &str = "wiki.example.org";
const BACKEND: &str = "127.0.0.1:3000";
const DEADLINE: Duration = Duration::from_secs(20);

macro_rules! trials {
    ($($test:ident),* $(,)?) => { vec![$(trial(stringify!($test), $test)),*] };
}

fn main() -> ExitCode {
    let arguments = Vec::from_iter(std::env::args_os());
    if arguments.get(1).is_some_and(|argument| argument == "proxy") {
        return blixard_proxy::run(&arguments[2..]);
    }
    let trials = trials![
        the_proxy_serves_without_privileges_and_outlives_its_node,
        a_killed_proxy_is_started_again,
        an_upgrade_fails_no_request,
        an_upgrade_fails_no_request_on_one_cpu,
        the_old_proxy_stays_if_the_new_one_fails,
        a_proxy_whose_socket_was_replaced_stops_accepting,
        without_domains_the_ports_are_free_at_once,
        the_status_names_a_used_port_and_the_state_of_the_router,
        the_proxy_ends_with_its_folder,
    ];
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}

fn trial(name: &str, test: fn(&Host)) -> Trial {
    Trial::test(name, move || {
        // The namespace belongs to this thread, and to the threads and processes that it starts.
        let isolated = thread::spawn(move || test(&Host::new()));
        isolated.join().map_err(|_| "the test has panicked".into())
    })
}

fn eventually(mut condition: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < DEADLINE, "the deadline has passed");
        thread::sleep(Duration::from_millis(5));
    }
}

fn has_ended(pid: Pid) -> bool {
    kill(pid, None).is_err()
}

type Client = BufReader<StreamOwned<ClientConnection, TcpStream>>;

/// A network namespace with a backend, and a folder. Deleting the folder ends all its proxies.
struct Host {
    folder: TempDir,
    setup: Setup,
    tls: Arc<ClientConfig>,
}

impl Host {
    fn new() -> Self {
        unshare(CloneFlags::CLONE_NEWNET).expect("this test needs root");
        assert!(
            Command::new("ip")
                .args(["link", "set", "lo", "up"])
                .status()
                .unwrap()
                .success()
        );
        let backend = TcpListener::bind(BACKEND).unwrap();
        thread::spawn(move || {
            for socket in backend.incoming().flatten() {
                thread::spawn(move || answer_all(&socket));
            }
        });

        let issued = rcgen::generate_simple_self_signed([NAME.to_owned()]).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(issued.cert.der().clone()).unwrap();
        let domain = Domain {
            name: NAME.to_owned(),
            certificate: Some(Certificate {
                chain_pem: issued.cert.pem(),
                key_pem: issued.signing_key.serialize_pem(),
            }),
            backends: vec![BACKEND.parse().unwrap()],
            ..Domain::default()
        };
        #[expect(deprecated, reason = "the proxy uses ring too")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let host = Self {
            folder: TempDir::new().unwrap(),
            setup: Setup {
                domains: vec![domain],
            },
            tls: Arc::new(
                ClientConfig::builder_with_provider(provider)
                    .with_safe_default_protocol_versions()
                    .unwrap()
                    .with_root_certificates(roots)
                    .with_no_client_auth(),
            ),
        };
        host.install_working_program();
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Replaces the file of the program, as a package does, with a script that records its process id.
    fn install_program(&self, command: &str) {
        let script = format!(
            "#!/bin/sh\necho $$ >'{}'\n{command}\n",
            self.path("pid").display()
        );
        fs::write(self.path("script"), script).unwrap();
        fs::set_permissions(self.path("script"), fs::Permissions::from_mode(0o755)).unwrap();
        // A file that this process has written may still be open in the child of another test, and could not be run.
        let copied = Command::new("cp")
            .arg(self.path("script"))
            .arg(self.path("new"))
            .status();
        assert!(copied.unwrap().success());
        fs::rename(self.path("new"), self.path("program")).unwrap();
    }

    fn install_working_program(&self) {
        self.install_program(&format!(
            "exec '{}' \"$@\"",
            std::env::current_exe().unwrap().display()
        ));
    }

    fn last_started(&self) -> Pid {
        Pid::from_raw(
            fs::read_to_string(self.path("pid"))
                .unwrap()
                .trim()
                .parse()
                .unwrap(),
        )
    }

    /// Starts a router. Returns the connections that it accepts.
    fn start_router(&self) -> mpsc::Receiver<UnixStream> {
        let listener = UnixListener::bind(self.path(PROXY_SOCKET)).unwrap();
        let (sender, accepted) = mpsc::channel();
        thread::spawn(move || {
            for proxy in listener.incoming().flatten() {
                let _ = sender.send(proxy.try_clone().unwrap());
                thread::spawn(move || mock_router::serve(&proxy, |_| ()));
            }
        });
        accepted
    }

    fn supervisor(&self) -> Supervisor {
        let command = vec![self.path("program").into(), "proxy".into()];
        Supervisor::new(command, self.path("proxy"), self.folder.path().to_owned())
    }

    fn start_all(&self) -> Supervisor {
        self.start_router();
        let mut supervisor = self.supervisor();
        assert_eq!(supervisor.update(&self.setup), Status::default());
        supervisor
    }

    fn connect(&self) -> Client {
        let socket = TcpStream::connect("127.0.0.1:443").unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        socket.set_nodelay(true).unwrap();
        let tls = ClientConnection::new(self.tls.clone(), NAME.try_into().unwrap()).unwrap();
        BufReader::new(StreamOwned::new(tls, socket))
    }

    fn get(&self) -> u16 {
        request(&mut self.connect(), "")
    }

    fn open_websocket(&self) -> Client {
        let mut client = self.connect();
        assert_eq!(
            request(&mut client, "Connection: upgrade\r\nUpgrade: websocket\r\n"),
            101
        );
        client
    }
}

fn read_head(reader: &mut impl BufRead) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head)
}

/// Serves a connection to the backend. A WebSocket returns all that it gets.
fn answer_all(mut socket: &TcpStream) -> io::Result<u64> {
    let mut reader = BufReader::new(socket);
    while !read_head(&mut reader)?.contains("websocket") {
        socket.write_all(b"HTTP/1.1 204 No Content\r\n\r\n")?;
    }
    socket.write_all(
        b"HTTP/1.1 101 Switching\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n",
    )?;
    io::copy(&mut reader, &mut socket)
}

fn request(client: &mut Client, headers: &str) -> u16 {
    let text = format!("GET / HTTP/1.1\r\nHost: {NAME}\r\n{headers}\r\n");
    client.get_mut().write_all(text.as_bytes()).unwrap();
    read_head(client).unwrap()[9..12].parse().unwrap()
}

fn assert_echoes(websocket: &mut Client) {
    websocket.get_mut().write_all(b"ping").unwrap();
    let mut echo = [0; 4];
    websocket.read_exact(&mut echo).unwrap();
    assert_eq!(&echo, b"ping");
}

fn assert_is_isolated(pid: Pid) {
    for task in fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
        let status = fs::read_to_string(task.unwrap().path().join("status")).unwrap();
        for line in [
            "Uid:\t65534\t65534\t65534\t65534",
            "Gid:\t65534\t65534\t65534\t65534",
            "CapPrm:\t0000000000000000",
            "NoNewPrivs:\t1",
            "Seccomp:\t2",
        ] {
            assert!(status.contains(line), "{line} is not in {status}");
        }
    }
    for kind in ["user", "net", "mnt"] {
        let ours = fs::read_link(format!("/proc/thread-self/ns/{kind}")).unwrap();
        assert_ne!(
            fs::read_link(format!("/proc/{pid}/ns/{kind}")).unwrap(),
            ours
        );
    }
    assert!(!fs::exists(format!("/proc/{pid}/root/etc")).unwrap());
}

fn the_proxy_serves_without_privileges_and_outlives_its_node(host: &Host) {
    let supervisor = host.start_all();
    let proxy = host.last_started();
    assert_is_isolated(proxy);
    let mut websocket = host.open_websocket();
    drop(supervisor);
    assert_eq!(host.get(), 204);

    let mut supervisor = host.supervisor();
    assert_eq!(supervisor.update(&host.setup), Status::default());
    assert_eq!(host.last_started(), proxy);
    assert_eq!(supervisor.statistics()[NAME].requests, 2);
    assert_echoes(&mut websocket);

    kill(proxy, Signal::SIGTERM).unwrap();
    assert_eq!(host.get(), 204);
    drop(supervisor);
    eventually(|| has_ended(proxy));
    assert_eq!(
        fs::read_to_string(host.path("proxy/proxy.log")).unwrap(),
        ""
    );
}

fn a_killed_proxy_is_started_again(host: &Host) {
    let mut supervisor = host.start_all();
    let _websocket = host.open_websocket();
    kill(host.last_started(), Signal::SIGKILL).unwrap();
    eventually(|| has_ended(host.last_started()));
    assert!(supervisor.statistics().is_empty());

    eventually(|| supervisor.update(&host.setup) == Status::default());
    assert_eq!(host.get(), 204);
}

fn an_upgrade_fails_no_request(host: &Host) {
    drop(host.start_all());
    let first = host.last_started();
    let mut websocket = host.open_websocket();

    let is_done = AtomicBool::new(false);
    let answered = AtomicUsize::new(0);
    thread::scope(|scope| {
        scope.spawn(|| {
            let begun = Instant::now();
            while !is_done.load(Ordering::SeqCst) && begun.elapsed() < DEADLINE {
                assert_eq!(host.get(), 204);
                answered.fetch_add(1, Ordering::SeqCst);
            }
        });
        for _ in 0..5 {
            let old = host.last_started();
            host.install_working_program();
            assert_eq!(host.supervisor().update(&host.setup), Status::default());
            assert_ne!(host.last_started(), old);
            let before = answered.load(Ordering::SeqCst);
            eventually(|| answered.load(Ordering::SeqCst) > before + 2);
        }
        is_done.store(true, Ordering::SeqCst);
    });

    assert_echoes(&mut websocket);
    drop(websocket);
    eventually(|| has_ended(first));
    assert_eq!(host.get(), 204);
}

/// There the proxy has another scheduler.
fn an_upgrade_fails_no_request_on_one_cpu(host: &Host) {
    let mut cpus = CpuSet::new();
    cpus.set(sched_getcpu().unwrap()).unwrap();
    // The proxies inherit the CPUs of this thread.
    sched_setaffinity(Pid::from_raw(0), &cpus).unwrap();
    an_upgrade_fails_no_request(host);
}

fn the_old_proxy_stays_if_the_new_one_fails(host: &Host) {
    let mut supervisor = host.start_all();
    host.install_program("exit 1");
    let mut stopped = host.setup.clone();
    stopped.domains[0].backends.clear();
    let failure = supervisor.update(&stopped).failure.unwrap();
    assert!(
        failure.contains("previous program still runs") && failure.contains("proxy.log"),
        "{failure}"
    );
    assert_eq!(host.get(), 503);

    host.install_working_program();
    assert_eq!(supervisor.update(&host.setup), Status::default());
    assert_eq!(host.get(), 204);
}

/// A node may die after it has put a new proxy in place, and before it has told the old one.
fn a_proxy_whose_socket_was_replaced_stops_accepting(host: &Host) {
    drop(host.start_all());
    let mut websocket = host.open_websocket();
    fs::write(host.path("other"), "").unwrap();
    fs::rename(host.path("other"), host.path("proxy/control.sock")).unwrap();
    eventually(|| TcpStream::connect("127.0.0.1:443").is_err());
    assert_echoes(&mut websocket);
}

fn without_domains_the_ports_are_free_at_once(host: &Host) {
    assert_eq!(
        host.supervisor().update(&Setup::default()),
        Status::default()
    );
    assert!(!host.path("pid").exists());

    let mut supervisor = host.start_all();
    let old = host.last_started();
    let mut websocket = host.open_websocket();
    assert_eq!(supervisor.update(&Setup::default()), Status::default());
    assert!(TcpStream::connect("127.0.0.1:80").is_err());
    assert!(TcpStream::connect("127.0.0.1:443").is_err());

    assert_eq!(supervisor.update(&host.setup), Status::default());
    assert_eq!(host.get(), 204);
    assert_echoes(&mut websocket);
    drop(websocket);
    eventually(|| has_ended(old));
}

fn the_status_names_a_used_port_and_the_state_of_the_router(host: &Host) {
    let mut supervisor = host.supervisor();
    let mut failure = || supervisor.update(&host.setup).failure.unwrap_or_default();
    let other_server = TcpListener::bind("127.0.0.1:443").unwrap();
    assert!(failure().starts_with("port 443 is in use"));
    drop(other_server);
    eventually(|| failure().contains("does not run"));
    assert_eq!(host.get(), 503);

    let _old_router = UnixListener::bind(host.path("node.sock")).unwrap();
    assert!(failure().contains("blixard net restart"));
    let connections = host.start_router();
    assert_eq!(failure(), "");
    assert_eq!(host.get(), 204);

    connections
        .recv_timeout(DEADLINE)
        .unwrap()
        .shutdown(Shutdown::Both)
        .unwrap();
    assert_eq!(failure(), "");
    connections.recv_timeout(DEADLINE).unwrap();
    // The WebSocket takes the pooled connection, so the request needs the router.
    let _websocket = host.open_websocket();
    assert_eq!(host.get(), 204);
}

fn the_proxy_ends_with_its_folder(host: &Host) {
    let _supervisor = host.start_all();
    let _websocket = host.open_websocket();
    fs::remove_dir_all(host.path("proxy")).unwrap();
    eventually(|| has_ended(host.last_started()));
}
