//! The dashboard that a node serves with `ui.listen`: its certificates, logins and roles.

use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use std::sync::Arc;

use blixard_lab::browser::{self, BrowserResponse};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use sha2::{Digest, Sha256};

use crate::test_node::{Exit, Node, TestEnv};

const LISTEN: (&str, &str) = ("BLIXARD_UI_LISTEN", "127.0.0.1:0");
const UPGRADE: &str =
    "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==";

/// Client that trusts one certificate.
struct Visitor {
    address: String,
    name: &'static str,
    certificate: CertificateDer<'static>,
    /// Headers of its session.
    session: String,
}

type Stream = StreamOwned<ClientConnection, TcpStream>;

impl Visitor {
    fn of(env: &TestEnv, address: &str, name: &'static str, file: &str) -> Self {
        let certificate = CertificateDer::from_pem_file(env.path(file)).unwrap();
        Self {
            address: address.to_owned(),
            name,
            certificate,
            session: "Cookie: none".to_owned(),
        }
    }

    fn send(&self, line: &str, header: &str) -> (BrowserResponse, Stream) {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate.clone()).unwrap();
        let config = ClientConfig::builder_with_provider(blixard_outbound::tls::crypto());
        let config = config
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let connection = ClientConnection::new(
            Arc::new(config.with_no_client_auth()),
            self.name.try_into().unwrap(),
        );
        let mut stream = StreamOwned::new(
            connection.unwrap(),
            browser::connect(&self.address).unwrap(),
        );
        let headers = [&format!("Host: {}", self.name), &self.session, header];
        (
            browser::request(&mut stream, line, &headers, "").unwrap(),
            stream,
        )
    }

    fn origin(&self) -> String {
        format!("Origin: https://{}", self.name)
    }

    fn status(&self, line: &str) -> u16 {
        self.send(line, &self.origin()).0.status
    }

    fn log_in(&mut self, link: &str) -> u16 {
        let token = link.trim().split_once("#token=").unwrap().1;
        let (answer, _) = self.send(
            "POST /session",
            &format!("{}\r\nx-blixard-token: {token}", self.origin()),
        );
        if let Some((cookie, attributes)) = answer
            .header("set-cookie")
            .and_then(|cookie| cookie.split_once(';'))
        {
            assert!(
                cookie.starts_with("__Host-") && attributes.contains("Secure"),
                "{answer:?}"
            );
            let csrf =
                serde_json::from_str::<serde_json::Value>(&answer.body).unwrap()["csrf"].take();
            self.session = format!(
                "Cookie: {cookie}\r\nSec-WebSocket-Protocol: {}",
                csrf.as_str().unwrap()
            );
        }
        answer.status
    }

    /// Opens the stream of events, which has no end of its own.
    fn follow(&self) -> Stream {
        let (answer, stream) = self.send(
            "GET /socket/v1/events/watch",
            &format!("{}\r\n{UPGRADE}", self.origin()),
        );
        assert_eq!(answer.status, 101);
        stream
    }
}

#[track_caller]
fn ends(mut stream: Stream) {
    let error = stream
        .read_to_end(&mut Vec::new())
        .err()
        .map(|error| error.kind());
    assert_ne!(error, Some(ErrorKind::WouldBlock), "the stream stays open");
}

fn link(env: &TestEnv, node: &Node) -> String {
    env.run(&["ui", "--node", "1", "--addr", &node.address])
        .succeeds()
        .stdout
}

fn address(link: &str) -> &str {
    link.strip_prefix("https://")
        .unwrap()
        .split('/')
        .next()
        .unwrap()
}

#[test]
fn a_session_has_the_rights_of_the_client_that_asked_for_its_link() {
    let env = TestEnv::new();
    let friend = TestEnv::new();
    let mut node = env.node_with("data", &[LISTEN]);
    let key = friend
        .run(&["client", "id", "-o", "name"])
        .succeeds()
        .stdout
        .trim()
        .to_owned();
    let grant = |role| {
        env.run(&["cluster", "grant", &key, "--role", role, "--name", "friend"])
            .succeeds()
    };
    grant("viewer");
    let first = link(&friend, &node);
    let mut visitor = Visitor::of(
        &env,
        address(&first),
        "blixard-node-1",
        "data/dashboard.pem",
    );
    let read = "GET /v1/vms";
    let write = "PUT /v1/documents/notes";
    assert_eq!([visitor.status("GET /"), visitor.status(read)], [200, 401]);
    assert_eq!([visitor.log_in(&first), visitor.log_in(&first)], [200, 401]);
    assert_eq!(
        [
            visitor.status(read),
            visitor.status(write),
            visitor.status("GET /v1/tokens")
        ],
        [200, 403, 403]
    );
    grant("operator");
    assert_eq!(
        visitor
            .send(write, "Origin: http://blixard-node-1")
            .0
            .status,
        403
    );
    assert_eq!(
        [visitor.status(write), visitor.status("GET /v1/tokens")],
        [200, 403]
    );

    let stream = visitor.follow();
    grant("viewer");
    ends(stream);
    assert_eq!(visitor.status(read), 401, "a lower role ends the session");
    assert_eq!(visitor.log_in(&link(&friend, &node)), 200);
    let stream = visitor.follow();
    assert_eq!(
        [visitor.status("DELETE /session"), visitor.status(read)],
        [204, 401]
    );
    ends(stream);

    let printed = env.run(&["ui", "--node", "1"]).succeeds();
    let fingerprint: Vec<_> = Sha256::digest(&visitor.certificate)
        .iter()
        .map(|byte| format!("{byte:02X}"))
        .collect();
    assert!(
        printed.stderr.contains(&fingerprint.join(":")),
        "{printed:?}"
    );
    assert_eq!(
        [
            visitor.log_in(&printed.stdout),
            visitor.status("GET /v1/tokens")
        ],
        [200, 200]
    );
    let _open = visitor.follow();
    assert_eq!(node.stop(), Some(Exit::Success));
    let log = std::fs::read_to_string(env.path("data.log")).unwrap();
    assert!(
        log.contains("a browser logged in")
            && !log.contains(first.trim().split_once("token=").unwrap().1)
    );

    // The visitor still trusts only the certificate of the first start.
    let node = env.node_with("data", &[LISTEN]);
    let last = link(&env, &node);
    visitor.address = address(&last).to_owned();
    assert_eq!([(); 10].map(|()| visitor.log_in("#token=guess")), [401; 10]);
    assert_eq!(visitor.log_in(&last), 429);
}

#[test]
fn the_dashboard_is_off_by_default_and_takes_a_given_certificate() {
    let env = TestEnv::new();
    let mut node = env.node();
    assert!(
        env.run(&["ui", "--node", "1"])
            .ends_with(Exit::Conflict)
            .stderr
            .contains("set ui.listen")
    );
    assert!(!env.path("data/dashboard.pem").exists());
    node.stop();

    let given = rcgen::generate_simple_self_signed(["vms.example".to_owned()]).unwrap();
    env.write("chain.pem", given.cert.pem());
    let address = format!(
        "127.0.0.1:{}",
        crate::program::free_port("127.0.0.1") + 1000
    );
    let settings = [
        ("BLIXARD_UI_LISTEN", &address[..]),
        ("BLIXARD_UI_URL", "https://vms.example/"),
        ("BLIXARD_UI_CERTIFICATE", "chain.pem"),
        ("BLIXARD_UI_KEY", "key.pem"),
    ];
    let start = [
        "node",
        "--data-dir",
        "data",
        "--hypervisor",
        "fake",
        "--bind",
        &node.address,
    ];
    let failed = env.command(&start).envs(settings).output().unwrap();
    assert!(
        !failed.status.success() && String::from_utf8_lossy(&failed.stderr).contains("key.pem"),
        "{failed:?}"
    );
    env.write("key.pem", given.signing_key.serialize_pem());
    let node = env.node_with("data", &settings);
    let link = link(&env, &node);
    assert!(link.starts_with("https://vms.example/#token="), "{link}");
    assert_eq!(
        Visitor::of(&env, &address, "vms.example", "chain.pem").log_in(&link),
        200
    );
}
