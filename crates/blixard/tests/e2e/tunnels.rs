//! `vm forward` with many connections, and with connections that fail.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};

use crate::access::{Listening, free_tcp_port};
use crate::cluster::{Cluster, Plan};
use crate::guests::run_in_guest;
use crate::program::{TIMEOUT, eventually};

/// More than a node accepts QUIC connections from one client.
const MANY: usize = 200;

fn connect(port: u16, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    stream
}

/// Returns a connection whose answer has begun.
fn answering(port: u16, request: &str) -> TcpStream {
    let mut stream = connect(port, request);
    stream.read_exact(&mut [0]).unwrap();
    stream
}

#[test]
fn forwarded_connections_are_served_or_reset_with_a_reason() {
    let mut cluster = Cluster::start(Plan::qemu(3));
    cluster.import_tiny(2);
    cluster
        .run(
            1,
            &[
                "vm", "create", "web", "--image", "tiny", "--memory", "256M", "--node", "2",
            ],
        )
        .succeeds();
    cluster.wait_for_boots(1, "web", 1);
    // A server that closes a connection with unread bytes resets it.
    let servers = "truncate -s 1G /www/large; nc -ll -p 82 -e sh -c 'read a; echo bye; read a' >/dev/null 2>&1 & \
                   until netstat -ltn | grep -q :82; do :; done";
    run_in_guest(&mut cluster.console(1, "web"), "servers", servers);

    let [web, closed, rude] = [(); 3].map(|()| free_tcp_port());
    let forward = Listening::start(
        &cluster,
        &format!("vm forward web {web}:80 {closed}:81 {rude}:82"),
    );
    assert!(
        forward
            .notes()
            .contains("open to every user and guest of this host"),
        "{}",
        forward.notes()
    );
    let is_reset = |mut stream: TcpStream, reason: &str| {
        let ended = std::io::copy(&mut stream, &mut std::io::sink());
        assert_eq!(
            ended.map_err(|error| error.kind()),
            Err(ErrorKind::ConnectionReset),
            "{reason}"
        );
        let from = format!("from {} ", stream.local_addr().unwrap());
        let line = eventually(reason, || {
            forward
                .notes()
                .lines()
                .find(|line| line.contains(&from))
                .map(str::to_owned)
        });
        assert!(line.contains(reason), "{line}");
    };

    let read_page = |mut stream: TcpStream| {
        let mut page = String::new();
        stream.read_to_string(&mut page).unwrap();
        assert!(page.ends_with("hello from web\n"), "{page}");
        stream
    };
    // Each of these keeps its tunnel, because this side stays open.
    let open: Vec<TcpStream> = (0..MANY)
        .map(|_| read_page(connect(web, "GET / HTTP/1.0\r\n\r\n")))
        .collect();
    drop(open);
    let half_closed = connect(web, "GET / HTTP/1.0\r\n\r\n");
    half_closed.shutdown(Shutdown::Write).unwrap();
    read_page(half_closed);
    assert!(!forward.notes().contains("error"), "{}", forward.notes());

    is_reset(connect(closed, ""), "no server listens");
    let mut stream = answering(rude, "hello\n");
    stream.write_all(b"one\ntwo\n").unwrap();
    is_reset(stream, "the guest reset the connection");

    let download = || answering(web, "GET /large HTTP/1.0\r\n\r\n");
    let stream = download();
    cluster.kill(&[2]);
    is_reset(stream, "the connection to the VM's node was lost");
    cluster.spawn(2);
    cluster.wait_complete();

    let stream = download();
    cluster.run(1, &["vm", "stop", "web", "--force"]).succeeds();
    is_reset(stream, "the VM has stopped");
    is_reset(connect(web, ""), "does not run");
}
