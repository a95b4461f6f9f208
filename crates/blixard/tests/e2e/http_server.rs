//! HTTP server that stands in for a service to which nodes send, and records each request.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) path: String,
    /// Headers by their names in lower case.
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: Vec<u8>,
    pub(crate) at: Instant,
}

/// Status line, which further headers may follow, and body of an answer.
pub(crate) type ScriptedResponse = (&'static str, String);
/// Function that answers a request. It also gets the number of earlier requests for that path.
type Rules = dyn Fn(&Request, usize) -> ScriptedResponse + Send + Sync;

#[derive(Clone)]
pub(crate) struct HttpServer {
    pub(crate) url: String,
    requests: Arc<Mutex<Vec<Request>>>,
    is_failing: Arc<AtomicBool>,
    rules: Arc<Rules>,
}

impl HttpServer {
    /// Starts a server that accepts everything.
    pub(crate) fn start() -> Self {
        Self::with_rules(|_, _| ("200 OK", String::new()))
    }

    pub(crate) fn with_rules(
        rules: impl Fn(&Request, usize) -> ScriptedResponse + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server = Self {
            url,
            requests: Arc::default(),
            is_failing: Arc::default(),
            rules: Arc::new(rules),
        };
        let serving = server.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let serving = serving.clone();
                std::thread::spawn(move || serving.answer(&stream));
            }
        });
        server
    }

    /// While the server fails, it answers with status 503 and records nothing.
    pub(crate) fn set_failing(&self, is_failing: bool) {
        self.is_failing.store(is_failing, Ordering::Relaxed);
    }

    /// Returns the recorded POST requests for a path, oldest first.
    pub(crate) fn posts(&self, path: &str) -> Vec<Request> {
        self.requests
            .lock()
            .unwrap()
            .iter()
            .filter(|request| request.path == path)
            .cloned()
            .collect()
    }

    /// Returns `None` for an incomplete request, which a killed process may leave.
    fn answer(&self, mut stream: &TcpStream) -> Option<()> {
        let mut reader = BufReader::new(stream);
        let mut lines = (&mut reader).lines().map_while(Result::ok);
        let path = lines
            .next()?
            .strip_prefix("POST ")?
            .strip_suffix(" HTTP/1.1")?
            .to_owned();
        let header = |line: String| {
            line.split_once(": ")
                .map(|(name, value)| (name.to_lowercase(), value.to_owned()))
        };
        let headers: BTreeMap<String, String> = lines.map_while(header).collect();
        let mut body = vec![0; headers.get("content-length")?.parse().ok()?];
        reader.read_exact(&mut body).ok()?;

        let (status, body) = if self.is_failing.load(Ordering::Relaxed) {
            ("503 Service Unavailable", String::new())
        } else {
            let earlier = self.posts(&path).len();
            let request = Request {
                path,
                headers,
                body,
                at: Instant::now(),
            };
            self.requests.lock().unwrap().push(request.clone());
            (self.rules)(&request, earlier)
        };
        write!(
            stream,
            "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
            body.len()
        )
        .ok()
    }
}
