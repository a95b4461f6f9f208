//! Guests with a shell and the program `probe`, and servers outside for them. All run on hosts of a lab.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use blixard_lab::QUICK_BOOT;
use nix::unistd::Pid;

use crate::cluster::Cluster;
use crate::guests::run_in_guest;
use crate::program::session::Session;
use crate::program::{CommandResult, TIMEOUT};

/// Address that the mock resolver has for every name.
pub(crate) const RESOLVED: &str = "203.0.113.77";

/// Running guest, with its console.
pub(crate) struct Guest {
    console: Session,
    pub(crate) address: String,
}

impl Guest {
    /// Creates VMs, each from its name and flags, and waits for their shells.
    pub(crate) fn start<const N: usize>(cluster: &Cluster, vms: [&str; N]) -> [Self; N] {
        let source = cluster.env.write("probe.c", include_str!("probe.c"));
        let probe = cluster.env.path("probe");
        assert!(
            Command::new("cc")
                .args(["-static", "-s", &source, "-o"])
                .arg(&probe)
                .status()
                .unwrap()
                .success()
        );
        let files = [
            ("bin/probe", &std::fs::read(probe).unwrap()[..]),
            ("etc/rc.local", b"probe serve &\n"),
        ];
        cluster.import_with_files("probe", &QUICK_BOOT.replace("ipv6.disable=1 ", ""), &files);
        for vm in vms {
            cluster
                .line(&format!("vm create {vm} --image probe --memory 160M"))
                .succeeds();
        }
        vms.map(|vm| Self::open(cluster, vm.split(' ').next().unwrap(), 1))
    }

    pub(crate) fn open(cluster: &Cluster, name: &str, boots: usize) -> Self {
        cluster.wait_for_boots(1, name, boots);
        Self::attach(cluster, name)
    }

    /// Opens the console of a guest that has booted.
    pub(crate) fn attach(cluster: &Cluster, name: &str) -> Self {
        let address = cluster.vm(1, name).unwrap()["options"]["network"]["address"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        Self {
            console: cluster.console(1, name),
            address,
        }
    }

    /// Returns the output of a shell command, with its errors.
    #[track_caller]
    pub(crate) fn run(&mut self, command: &str) -> String {
        // A new console repeats the last output, so no marker is used twice.
        static COMMANDS: AtomicUsize = AtomicUsize::new(0);
        let marker = COMMANDS.fetch_add(1, Ordering::SeqCst).to_string();
        run_in_guest(&mut self.console, &marker, &format!("exec 2>&1; {command}"))
    }

    #[track_caller]
    pub(crate) fn says(&mut self, command: &str, expected: &str) {
        let output = self.run(command);
        assert!(
            output.contains(expected),
            "`{command}` has printed {output:?}, not {expected:?}"
        );
    }
}

impl Cluster {
    /// Runs a command line through the first node.
    pub(crate) fn line(&self, line: &str) -> CommandResult {
        self.run(1, &Vec::from_iter(line.split_whitespace()))
    }

    pub(crate) fn ip(&self, node: usize) -> IpAddr {
        self.address(node).parse::<SocketAddr>().unwrap().ip()
    }

    /// Returns the process of a node's router.
    pub(crate) fn router(&self, node: usize) -> Option<Pid> {
        let folder = self.data_dir(node).join("router");
        let processes = std::fs::read_dir("/proc").unwrap().flatten();
        let found = processes.filter(|process| {
            std::fs::read_link(process.path().join("cwd")).is_ok_and(|cwd| cwd == folder)
        });
        found
            .filter_map(|process| process.file_name().to_str()?.parse().ok())
            .min()
            .map(Pid::from_raw)
    }
}

/// Connects to `probe serve`. Returns the stream, and the address that the guest sees.
pub(crate) fn connect(address: SocketAddr) -> std::io::Result<(TcpStream, String)> {
    let stream = TcpStream::connect_timeout(&address, TIMEOUT / 30)?;
    let mut line = String::new();
    stream.set_read_timeout(Some(TIMEOUT))?;
    BufReader::new(&stream).read_line(&mut line)?;
    Ok((stream, line.trim().to_owned()))
}

pub(crate) fn echoes(mut stream: &TcpStream) -> bool {
    let mut answer = [0; 4];
    stream
        .write_all(b"echo")
        .and_then(|()| stream.read_exact(&mut answer))
        .is_ok()
        && answer == *b"echo"
}

/// Serves on all addresses of the calling thread's host. Returns the number of its clients so far.
///
/// TCP port 9000 counts the bytes up to the client's end, and answers only then. UDP port 9000 echoes. Port 53 resolves.
pub(crate) fn serve_outside() -> Arc<AtomicUsize> {
    let tcp = TcpListener::bind("[::]:9000").unwrap();
    let clients = Arc::new(AtomicUsize::new(0));
    let counted = clients.clone();
    std::thread::spawn(move || {
        for mut client in tcp.incoming().flatten() {
            counted.fetch_add(1, Ordering::SeqCst);
            std::thread::spawn(move || {
                let bytes = std::io::copy(&mut client, &mut std::io::sink())?;
                writeln!(
                    client,
                    "{bytes} bytes from {}",
                    client.peer_addr()?.ip().to_canonical()
                )
            });
        }
    });
    for (port, answer) in [
        (9000, <[u8]>::to_vec as fn(&[u8]) -> Vec<u8>),
        (53, resolve),
    ] {
        let socket = UdpSocket::bind(format!("[::]:{port}")).unwrap();
        let counted = clients.clone();
        std::thread::spawn(move || {
            let mut buffer = vec![0; 65_536];
            while let Ok((length, client)) = socket.recv_from(&mut buffer) {
                counted.fetch_add(1, Ordering::SeqCst);
                let _ = socket.send_to(&answer(&buffer[..length]), client);
            }
        });
    }
    clients
}

fn resolve(query: &[u8]) -> Vec<u8> {
    let is_for_address = query.ends_with(&[0, 1, 0, 1]);
    let record: &[u8] = if is_for_address {
        &[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4, 203, 0, 113, 77]
    } else {
        &[]
    };
    [
        &query[..2],
        &[0x81, 0x80, 0, 1, 0, is_for_address.into(), 0, 0, 0, 0],
        &query[12..],
        record,
    ]
    .concat()
}
