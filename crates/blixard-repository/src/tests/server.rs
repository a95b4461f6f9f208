//! A small S3 server on loopback, with the traits in which real ones differ. It does not check signatures.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::Arc;

use blixard_core::BackupTarget;
use md5::{Digest, Md5};
use parking_lot::{Mutex, MutexGuard};

/// Objects in one answer to a list. Real servers send 1,000.
const PAGE_OBJECTS: usize = 10;
const BUCKET: &str = "bucket";

#[derive(Default)]
pub(crate) struct Behaviour {
    pub(crate) objects: BTreeMap<String, Vec<u8>>,
    /// Method of each request, or `LIST`.
    pub(super) requests: Vec<String>,
    /// Numbers of the requests that get the status 503.
    pub(super) outage: std::ops::Range<usize>,
    pub(super) has_object_lock: bool,
    pub(super) denies_deletions: bool,
    pub(super) needs_virtual_host: bool,
    pub(super) region: Option<&'static str>,
}

pub(crate) struct Server {
    behaviour: Arc<Mutex<Behaviour>>,
    endpoint: String,
}

struct Request {
    method: String,
    url: reqwest::Url,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

struct S3Response {
    status: u16,
    headers: &'static str,
    body: Vec<u8>,
}

impl Server {
    pub(crate) fn start(tls: Option<rustls::ServerConfig>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let port = listener.local_addr().unwrap().port();
        let behaviour = Arc::<Mutex<Behaviour>>::default();
        let shared = behaviour.clone();
        let tls = tls.map(Arc::new);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A client that refuses the certificate ends its connection.
                let _ = match &tls {
                    Some(config) => {
                        let connection = rustls::ServerConnection::new(config.clone()).unwrap();
                        serve(rustls::StreamOwned::new(connection, stream), &shared)
                    }
                    None => serve(stream, &shared),
                };
            }
        });
        Self {
            behaviour,
            endpoint: format!("{scheme}://localhost:{port}"),
        }
    }

    pub(crate) fn behaviour(&self) -> MutexGuard<'_, Behaviour> {
        self.behaviour.lock()
    }

    pub(crate) fn target(&self) -> BackupTarget {
        let mut target = BackupTarget::new(format!("s3://{BUCKET}"));
        target.endpoint = Some(self.endpoint.clone());
        target.access_key_id = Some("id-of-the-test".into());
        target.secret_access_key = Some("secret-of-the-test".into());
        target
    }
}

/// Returns the settings of a server with a new self-signed certificate, and that certificate in PEM.
pub(crate) fn self_signed() -> (rustls::ServerConfig, String) {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut request = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
    // OpenSSL marks such a certificate as an authority.
    request.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let certificate = request.self_signed(&key).unwrap();

    let key = rustls::pki_types::PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let config = rustls::ServerConfig::builder_with_provider(blixard_outbound::tls::crypto())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key);
    (config.unwrap(), certificate.pem())
}

fn serve(stream: impl Read + Write, behaviour: &Mutex<Behaviour>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let request = read_request(&mut reader)?;
    let answer = behaviour.lock().answer(&request);

    let stream = reader.get_mut();
    let head = format!(
        "HTTP/1.1 {} Status\r\nConnection: close\r\nETag: \"1\"\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n\
         Content-Length: {}\r\n{}\r\n",
        answer.status,
        answer.body.len(),
        answer.headers
    );
    stream.write_all(head.as_bytes())?;
    if request.method != "HEAD" {
        stream.write_all(&answer.body)?;
    }
    stream.flush()
}

fn read_request(reader: &mut impl BufRead) -> io::Result<Request> {
    let mut lines = reader.lines();
    let first = lines.next().ok_or(io::ErrorKind::UnexpectedEof)??;
    let mut headers = BTreeMap::new();
    for line in lines {
        let line = line?;
        let Some((name, value)) = line.split_once(": ") else {
            break;
        };
        headers.insert(name.to_ascii_lowercase(), value.to_owned());
    }
    let length = headers.get("content-length");
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body)?;

    let words: Vec<&str> = first.split(' ').collect();
    Ok(Request {
        method: words[0].to_owned(),
        url: format!("http://{}{}", headers["host"], words[1])
            .parse()
            .unwrap(),
        headers,
        body,
    })
}

fn success(body: impl Into<Vec<u8>>) -> S3Response {
    S3Response {
        status: 200,
        headers: "",
        body: body.into(),
    }
}

fn refusal(status: u16, code: &str, more: &str) -> S3Response {
    let xml = format!("<Error><Code>{code}</Code><Message>Refused.</Message>{more}</Error>");
    S3Response {
        status,
        ..success(xml)
    }
}

impl Behaviour {
    fn answer(&mut self, request: &Request) -> S3Response {
        let query: BTreeMap<_, _> = request.url.query_pairs().into_owned().collect();
        let is_list = query.contains_key("list-type");
        let kind = if is_list { "LIST" } else { &request.method };
        self.requests.push(kind.to_owned());
        if self.outage.contains(&self.requests.len()) {
            return refusal(503, "SlowDown", "");
        }
        if let Some(region) = self.region
            && !request.headers["authorization"].contains(&format!("/{region}/"))
        {
            let region = format!("<Region>{region}</Region>");
            return refusal(400, "AuthorizationHeaderMalformed", &region);
        }

        let mut key = request.url.path().trim_start_matches('/');
        if !request.headers["host"].starts_with(BUCKET) {
            if self.needs_virtual_host {
                return refusal(403, "PathStyleDomainForbidden", "");
            }
            key = key.strip_prefix(BUCKET).unwrap().trim_start_matches('/');
        }
        match kind {
            "LIST" => self.list(&query),
            "PUT" => self.put(key, request),
            "DELETE" if self.denies_deletions => refusal(403, "AccessDenied", ""),
            "DELETE" => {
                self.objects.remove(key);
                success("")
            }
            _ => match self.objects.get(key) {
                Some(content) => success(content.clone()),
                None => refusal(404, "NoSuchKey", ""),
            },
        }
    }

    fn put(&mut self, key: &str, request: &Request) -> S3Response {
        let checksum = data_encoding::BASE64.encode(&Md5::digest(&request.body));
        let mut answer = success("");
        if self.has_object_lock {
            if request.headers.get("content-md5") != Some(&checksum) {
                return refusal(400, "InvalidRequest", "");
            }
            answer.headers = "x-amz-version-id: 7\r\n";
        }
        self.objects.insert(key.to_owned(), request.body.clone());
        answer
    }

    fn list(&self, query: &BTreeMap<String, String>) -> S3Response {
        let after = query.get("continuation-token").or(query.get("start-after"));
        let keys = self.objects.keys();
        let mut keys = keys.filter(|key| key.starts_with(&query["prefix"]) && Some(*key) > after);
        let page: Vec<&String> = keys.by_ref().take(PAGE_OBJECTS).collect();

        let mut xml = String::from("<ListBucketResult>");
        for key in &page {
            xml += &format!(
                "<Contents><Key>{key}</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            );
        }
        if keys.next().is_some() {
            let last = page[PAGE_OBJECTS - 1];
            xml += &format!("<NextContinuationToken>{last}</NextContinuationToken>");
        }
        success(xml + "</ListBucketResult>")
    }
}
