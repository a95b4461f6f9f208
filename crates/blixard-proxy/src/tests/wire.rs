//! Reads and writes HTTP/1.1 as text, for the clients and the backends of the tests.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Time limit of each wait. A test that passes never comes near it.
const DEADLINE: Duration = Duration::from_secs(20);

pub(crate) async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future)
        .await
        .expect("the deadline has passed")
}

pub(crate) async fn eventually(mut condition: impl AsyncFnMut() -> bool) {
    soon(async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

pub(crate) trait Wire: AsyncRead + AsyncWrite + Unpin + Sized {
    async fn put(&mut self, text: &str) {
        soon(self.write_all(text.as_bytes())).await.unwrap();
        soon(self.flush()).await.unwrap();
    }

    /// Reads up to and including `end`. Returns `None` if the connection closes first.
    async fn try_until(&mut self, end: &str) -> Option<String> {
        let mut bytes = Vec::new();
        while !bytes.ends_with(end.as_bytes()) {
            bytes.push(soon(self.read_u8()).await.ok()?);
        }
        Some(String::from_utf8(bytes).unwrap())
    }

    async fn until(&mut self, end: &str) -> String {
        self.try_until(end)
            .await
            .expect("the connection has closed")
    }

    /// Reads the head of a message, and returns it in lower case.
    async fn head(&mut self) -> String {
        self.until("\r\n\r\n").await.to_lowercase()
    }

    /// Reads a response with a `Content-Length`, and returns its status and its body.
    async fn response(&mut self) -> (u16, String) {
        let head = self.head().await;
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.unwrap().parse().unwrap()];
        soon(self.read_exact(&mut body)).await.unwrap();
        (
            head[9..12].parse().unwrap(),
            String::from_utf8(body).unwrap(),
        )
    }

    async fn status(&mut self) -> u16 {
        self.response().await.0
    }

    async fn ask(&mut self, method: &str, name: &str, headers: &str) {
        self.put(&format!(
            "{method} / HTTP/1.1\r\nHost: {name}\r\n{headers}\r\n"
        ))
        .await;
    }

    async fn get(&mut self, name: &str) -> (u16, String) {
        self.ask("GET", name, "").await;
        self.response().await
    }

    async fn reply(&mut self, status: u16, body: &str) {
        let length = body.len();
        self.put(&format!(
            "HTTP/1.1 {status} Status\r\nContent-Length: {length}\r\n\r\n{body}"
        ))
        .await;
    }

    /// Waits until the peer closes the connection, and returns what it has sent before.
    async fn closed(&mut self) -> Vec<u8> {
        let mut rest = Vec::new();
        let _ = soon(self.read_to_end(&mut rest)).await;
        rest
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> Wire for T {}
