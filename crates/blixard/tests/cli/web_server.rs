//! An HTTPS server on loopback for downloads. It is also a proxy that answers for every publisher itself.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use crate::test_node::{CommandResult, TestEnv};

const HOSTS: &str = "127.0.0.1 cloud.debian.org changelogs.ubuntu.com cloud-images.ubuntu.com fedoraproject.org \
    download.fedoraproject.org dl.fedoraproject.org repo.almalinux.org dl.rockylinux.org dl-cdn.alpinelinux.org \
    geo.mirror.pkgbuild.com get.opensuse.org download.opensuse.org stable.release.flatcar-linux.net \
    registry-1.docker.io auth.docker.io storage.test";

/// Request line and headers.
#[derive(Clone)]
pub(crate) struct Request(String);

impl Request {
    pub(crate) fn method(&self) -> &str {
        self.0.split(' ').next().unwrap_or_default()
    }

    pub(crate) fn path(&self) -> &str {
        self.0.split(' ').nth(1).unwrap_or_default()
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.0
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

/// Returns a response. Headers may follow the status.
pub(crate) fn response(status: &str, body: impl AsRef<[u8]>) -> Vec<u8> {
    let head = format!(
        "HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
        body.as_ref().len()
    );
    [head.as_bytes(), body.as_ref()].concat()
}

pub(crate) struct WebServer {
    pub(crate) url: String,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl WebServer {
    /// Serves until the test program ends, and writes its certificate to `trusted.pem`. `answer` also gets the number of
    /// earlier requests for the path.
    pub(crate) fn start(
        env: &TestEnv,
        answer: impl Fn(&Request, usize) -> Vec<u8> + Send + 'static,
    ) -> Self {
        let hosts: Vec<String> = HOSTS.split(' ').map(str::to_owned).collect();
        let certified = rcgen::generate_simple_self_signed(hosts).unwrap();
        env.write("trusted.pem", certified.cert.pem());
        let key =
            rustls::pki_types::PrivateKeyDer::Pkcs8(certified.signing_key.serialize_der().into());
        let builder = rustls::ServerConfig::builder_with_provider(blixard_outbound::tls::crypto());
        let builder = builder
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
        let config = Arc::new(
            builder
                .with_single_cert(vec![certified.cert.der().clone()], key)
                .unwrap(),
        );

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Self {
            url: format!("https://{}", listener.local_addr().unwrap()),
            requests: Arc::default(),
        };
        let requests = server.requests.clone();
        std::thread::spawn(move || {
            for mut socket in listener.incoming().flatten() {
                let mut first = [0];
                if socket.peek(&mut first).is_ok() && first == *b"C" {
                    read_head(&mut socket);
                    socket.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
                }

                let connection = rustls::ServerConnection::new(config.clone()).unwrap();
                let mut stream = rustls::StreamOwned::new(connection, socket);
                let request = read_head(&mut stream);
                let earlier = requests
                    .lock()
                    .unwrap()
                    .iter()
                    .filter(|other| other.path() == request.path())
                    .count();
                requests.lock().unwrap().push(request.clone());

                // The client may have refused the certificate, or the content.
                let _ = stream.write_all(&answer(&request, earlier));
                stream.conn.send_close_notify();
                let _ = stream.flush();
            }
        });
        server
    }

    pub(crate) fn requests(&self) -> Vec<Request> {
        self.requests.lock().unwrap().clone()
    }

    /// Runs a command that trusts this server, and reaches nothing else. `URL` in the line stands for the server.
    pub(crate) fn run(&self, env: &TestEnv, line: &str) -> CommandResult {
        self.run_with(env, line, &[])
    }

    pub(crate) fn run_with(
        &self,
        env: &TestEnv,
        line: &str,
        variables: &[(&str, &str)],
    ) -> CommandResult {
        let line = line
            .replace("URL", &self.url)
            .replace("HOST", self.url.trim_start_matches("https://"));
        let mut command = env.command(&line.split(' ').collect::<Vec<_>>());
        for name in [
            "http_proxy",
            "https_proxy",
            "all_proxy",
            "no_proxy",
            "ssl_cert_dir",
        ] {
            command.env_remove(name).env_remove(name.to_uppercase());
        }
        command
            .env("https_proxy", self.url.replace("https", "http"))
            .env("no_proxy", "127.0.0.1");
        CommandResult::of(
            command
                .env("SSL_CERT_FILE", "trusted.pem")
                .envs(variables.iter().copied())
                .output()
                .unwrap(),
        )
    }
}

fn read_head(stream: &mut impl Read) -> Request {
    let lines = BufReader::new(stream)
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty());
    Request(lines.collect::<Vec<_>>().join("\n"))
}
