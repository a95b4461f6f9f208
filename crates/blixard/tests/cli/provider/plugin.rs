//! The provider's process and the connection to it: the handshake, TLS, gRPC and Protocol Buffers.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Arc, mpsc};

use blixard_lab::KillOnDrop;
use bytes::{Buf, Bytes};
use h2::client::SendRequest;
use prost::encoding::{decode_varint, encode_varint};
use rustls::pki_types::PrivatePkcs8KeyDer;
use tokio::net::UnixStream;
use tokio::runtime::Runtime;
use tokio_rustls::TlsConnector;

use crate::program::TIMEOUT;
use crate::test_node::TestEnv;

/// Value by which a plugin recognises OpenTofu.
const MAGIC_COOKIE: &str = "d602bf8f470bc67ca7faa0386276bbdd4330efaf76d1a219cb4d6991ca9872b2";
/// Wire types of Protocol Buffers. The plugin protocol needs no others.
const VARINT: u64 = 0;
const LENGTH_DELIMITED: u64 = 2;

/// Encoded message of Protocol Buffers, whose fields are known only by their numbers.
#[derive(Debug, Default)]
pub(super) struct Message(pub(super) Vec<u8>);

enum Field {
    Number(u64),
    Bytes(Vec<u8>),
}

impl Message {
    /// Appends a field with a string, bytes or another message.
    pub(super) fn with(mut self, tag: u64, content: impl AsRef<[u8]>) -> Self {
        let content = content.as_ref();
        encode_varint((tag << 3) | LENGTH_DELIMITED, &mut self.0);
        encode_varint(content.len() as u64, &mut self.0);
        self.0.extend(content);
        self
    }

    fn fields(&self, tag: u64) -> Vec<Field> {
        let mut rest = self.0.as_slice();
        let mut found = Vec::new();
        while !rest.is_empty() {
            let key = decode_varint(&mut rest).unwrap();
            let number = decode_varint(&mut rest).unwrap();
            let field = match key & 7 {
                VARINT => Field::Number(number),
                LENGTH_DELIMITED => Field::Bytes(rest.copy_to_bytes(number as usize).to_vec()),
                other => panic!("unexpected wire type {other}"),
            };
            if key >> 3 == tag {
                found.push(field);
            }
        }
        found
    }

    /// Returns the messages of a repeated field.
    pub(super) fn all(&self, tag: u64) -> Vec<Self> {
        let fields = self.fields(tag).into_iter();
        fields
            .map(|field| match field {
                Field::Bytes(bytes) => Self(bytes),
                Field::Number(_) => panic!("field {tag} is a number"),
            })
            .collect()
    }

    /// Returns the message of a field. That of a missing field is empty.
    pub(super) fn get(&self, tag: u64) -> Self {
        self.all(tag).pop().unwrap_or_default()
    }

    pub(super) fn text(&self, tag: u64) -> String {
        String::from_utf8(self.get(tag).0).unwrap()
    }

    pub(super) fn number(&self, tag: u64) -> u64 {
        match self.fields(tag).pop() {
            None => 0,
            Some(Field::Number(number)) => number,
            Some(Field::Bytes(_)) => panic!("field {tag} is no number"),
        }
    }
}

/// Running provider, with the one connection that OpenTofu opens.
pub(super) struct Plugin {
    pub(super) process: KillOnDrop,
    pub(super) socket: PathBuf,
    /// Runs the connection during each call. Dropping it closes the connection.
    pub(super) runtime: Runtime,
    requests: SendRequest<Bytes>,
}

impl Plugin {
    /// Starts a command with the variables that OpenTofu sets, and connects to the socket that it announces.
    pub(super) fn start(env: &TestEnv, mut command: Command) -> Self {
        let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        command
            .env("TF_PLUGIN_MAGIC_COOKIE", MAGIC_COOKIE)
            .env("PLUGIN_PROTOCOL_VERSIONS", "5,6")
            .env("PLUGIN_CLIENT_CERT", identity.cert.pem())
            // A killed provider leaves the folder of its socket behind.
            .env("TMPDIR", env.path(""))
            .stdout(Stdio::piped());
        let mut process = KillOnDrop(command.spawn().unwrap());

        let line = first_line(&mut process);
        let parts = Vec::from_iter(line.split('|'));
        let ["1", "6", "unix", socket, "grpc", certificate] = parts[..] else {
            panic!("not a handshake of protocol 6: {line}");
        };

        // OpenTofu trusts only the certificate of the handshake.
        let certificate = data_encoding::BASE64_NOPAD.decode(certificate.as_bytes());
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certificate.unwrap().into()).unwrap();
        let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
        let crypto = blixard_outbound::tls::crypto();
        let mut tls = rustls::ClientConfig::builder_with_provider(crypto)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![identity.cert.der().clone()], key.into())
            .unwrap();
        tls.alpn_protocols = vec![b"h2".to_vec()];

        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_all().build().unwrap();
        let requests = run_with_deadline(&runtime, connect(socket, tls));
        Self {
            process,
            socket: socket.into(),
            runtime,
            requests,
        }
    }

    /// Calls a method of gRPC. Returns the response, or a status code other than OK.
    pub(super) fn call(&self, path: &str, request: &Message) -> Result<Message, u32> {
        run_with_deadline(&self.runtime, async {
            let head = http::Request::post(format!("https://localhost{path}"))
                .header("content-type", "application/grpc")
                .header("te", "trailers");
            let mut requests = self.requests.clone().ready().await.unwrap();
            let (response, mut stream) = requests
                .send_request(head.body(()).unwrap(), false)
                .unwrap();
            let frame = [prefix_of(&request.0), request.0.clone()].concat();
            stream.send_data(frame.into(), true).unwrap();

            let response = response.await.unwrap();
            assert_eq!(response.headers()["content-type"], "application/grpc");
            let mut body = response.into_body();
            let mut frame = Vec::new();
            while let Some(chunk) = body.data().await.transpose().unwrap() {
                body.flow_control().release_capacity(chunk.len()).unwrap();
                frame.extend(chunk);
            }

            let trailers = body.trailers().await.unwrap().unwrap();
            let status: u32 = trailers["grpc-status"].to_str().unwrap().parse().unwrap();
            if status != 0 {
                return Err(status);
            }
            let message = frame.split_off(5);
            assert_eq!(frame, prefix_of(&message));
            Ok(Message(message))
        })
    }
}

fn first_line(process: &mut KillOnDrop) -> String {
    let stdout = BufReader::new(process.0.stdout.take().unwrap());
    let (send, lines) = mpsc::channel();
    std::thread::spawn(move || {
        for line in stdout.lines() {
            // The receiver is gone after the first line.
            let _ = send.send(line.unwrap());
        }
    });
    lines.recv_timeout(TIMEOUT).expect("a handshake")
}

async fn connect(socket: &str, tls: rustls::ClientConfig) -> SendRequest<Bytes> {
    let stream = UnixStream::connect(socket).await.unwrap();
    let connector = TlsConnector::from(Arc::new(tls));
    let name = "localhost".try_into().unwrap();
    let stream = connector.connect(name, stream).await.unwrap();
    // The gRPC library of OpenTofu refuses a server that chooses no protocol.
    assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));

    let (requests, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    requests
}

fn run_with_deadline<T>(runtime: &Runtime, work: impl Future<Output = T>) -> T {
    let result = runtime.block_on(async { tokio::time::timeout(TIMEOUT, work).await });
    result.expect("a response of the provider")
}

/// Returns the bytes that gRPC puts before an uncompressed message.
fn prefix_of(message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).unwrap();
    [&[0][..], &length.to_be_bytes()].concat()
}
