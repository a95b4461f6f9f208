//! A headless Chromium that is controlled through WebDriver, and the plain HTTP exchange that this needs.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tempfile::TempDir;

/// Time limit for one HTTP request. It is longer than the limits of WebDriver itself, whose errors say more.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(180);
/// Wait between two attempts to reach the driver.
const START_POLL: Duration = Duration::from_millis(20);

/// Answer of an HTTP server.
#[derive(Debug)]
pub struct BrowserResponse {
    /// Its status code.
    pub status: u16,
    head: String,
    /// Its body, if it states the length.
    pub body: String,
}

impl BrowserResponse {
    /// Returns the value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(':'));
        headers
            .find(|(found, _)| found.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.trim())
    }
}

/// Opens a connection whose reads have a time limit.
///
/// # Errors
/// When no server listens.
pub fn connect(address: &str) -> Result<TcpStream> {
    let stream = TcpStream::connect(address).with_context(|| format!("connect to {address}"))?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    Ok(stream)
}

/// Sends a request with exactly these headers.
///
/// # Errors
/// When the server sends no answer.
pub fn request(
    mut stream: impl Read + Write,
    line: &str,
    headers: &[&str],
    body: &str,
) -> Result<BrowserResponse> {
    let headers: String = headers.iter().flat_map(|header| [header, "\r\n"]).collect();
    stream.write_all(
        format!(
            "{line} HTTP/1.1\r\n{headers}Content-Length: {}\r\n\r\n{body}",
            body.len()
        )
        .as_bytes(),
    )?;
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(
            stream.read_line(&mut head)? > 0,
            "the answer to {line} ends after {head:?}"
        );
    }
    let status = head
        .split(' ')
        .nth(1)
        .context("the answer has no status")?
        .parse()?;
    let mut answer = BrowserResponse {
        status,
        head,
        body: String::new(),
    };
    let length = answer.header("content-length").map_or(Ok(0), str::parse)?;
    stream.take(length).read_to_string(&mut answer.body)?;
    Ok(answer)
}

/// Chromium with one tab, killed when this value is dropped. It reaches only 127.0.0.1, and accepts any certificate.
#[derive(Debug)]
pub struct Chromium {
    driver: Child,
    address: String,
    /// Path of the WebDriver session.
    session: String,
    home: TempDir,
}

impl Chromium {
    /// Starts the browser, with its driver on a free port.
    ///
    /// # Errors
    /// When one of them is missing, or does not start.
    pub fn start(port: u16) -> Result<Self> {
        let home = tempfile::tempdir()?;
        let mut driver = Command::new("chromedriver");
        driver
            .arg(format!("--port={port}"))
            .env("HOME", home.path())
            .env("TMPDIR", home.path())
            .process_group(0);
        driver
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let driver = driver
            .spawn()
            .context("start chromedriver, which `cargo xtask setup` installs")?;
        let mut browser = Self {
            driver,
            address: format!("127.0.0.1:{port}"),
            session: "/session".to_owned(),
            home,
        };
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        while let Err(error) = connect(&browser.address) {
            ensure!(
                Instant::now() < deadline && browser.driver.try_wait()?.is_none(),
                "chromedriver: {error:#}"
            );
            std::thread::sleep(START_POLL);
        }
        let profile = format!(
            "--user-data-dir={}",
            browser.home.path().join("profile").display()
        );
        let mut arguments = vec![
            "--headless",
            "--window-size=1280,920",
            "--remote-debugging-pipe",
            &profile,
            // Containers have no graphics card, and little shared memory.
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
            "--no-proxy-server",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-features=MediaRouter,DnsOverHttps",
        ];
        // Chromium refuses to run as root with its sandbox.
        arguments.extend(nix::unistd::geteuid().is_root().then_some("--no-sandbox"));
        let options = json!({
            "goog:chromeOptions": { "args": arguments },
            "goog:loggingPrefs": { "browser": "SEVERE" },
            "acceptInsecureCerts": true,
        });
        let session = browser.send(
            "POST",
            "",
            &json!({ "capabilities": { "alwaysMatch": options } }),
        )?;
        browser.session = format!(
            "/session/{}",
            session["sessionId"]
                .as_str()
                .context("the session has no id")?
        );
        Ok(browser)
    }

    /// Sends a command of the session, and returns its value.
    ///
    /// # Errors
    /// With the driver's message.
    pub fn send(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let line = format!("{method} {}{path}", self.session);
        let host = format!("Host: {}", self.address);
        let answer = request(connect(&self.address)?, &line, &[&host], &body)?;
        let value = serde_json::from_str::<Value>(&answer.body)?["value"].take();
        ensure!(answer.status == 200, "{}", value["message"]);
        Ok(value)
    }

    /// Loads a page.
    ///
    /// # Errors
    /// With the driver's message.
    pub fn open(&self, url: &str) -> Result<()> {
        self.send("POST", "/url", &json!({ "url": url })).map(drop)
    }

    /// Returns the value of a JavaScript expression.
    ///
    /// # Errors
    /// When it throws.
    pub fn evaluate(&self, expression: &str) -> Result<Value> {
        self.send(
            "POST",
            "/execute/sync",
            &json!({ "script": format!("return {expression}"), "args": [] }),
        )
    }

    /// Sends a command of Chromium's DevTools protocol, and returns its result.
    ///
    /// # Errors
    /// With the driver's message.
    pub fn devtools(&self, command: &str, parameters: &Value) -> Result<Value> {
        self.send(
            "POST",
            "/goog/cdp/execute",
            &json!({ "cmd": command, "params": parameters }),
        )
    }

    /// Sets the size of the window's content, in pixels.
    ///
    /// # Errors
    /// With the driver's message.
    pub fn resize(&self, width: u32, height: u32) -> Result<()> {
        let screen =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", &screen)
            .map(drop)
    }

    /// Returns a screenshot as PNG: of the window, or of its part with the element that a CSS selector names.
    ///
    /// # Errors
    /// With the driver's message.
    pub fn screenshot(&self, selector: Option<&str>) -> Result<Vec<u8>> {
        let mut parameters = json!({});
        if let Some(selector) = selector {
            let element = format!("document.querySelector({})", json!(selector));
            parameters["clip"] = self.evaluate(&format!(
                "(({{ x, y, width, height }}) => ({{ x, y, width, height: Math.min(height, innerHeight - y), scale: 1 }}))\
                 ({element}.getBoundingClientRect())"
            ))?;
        }
        let answer = self.devtools("Page.captureScreenshot", &parameters)?;
        let text = answer["data"].as_str().context("no picture")?;
        Ok(data_encoding::BASE64.decode(text.as_bytes())?)
    }
}

impl Drop for Chromium {
    fn drop(&mut self) {
        // The driver's process group contains the browser. The driver may have ended already.
        let _ = killpg(
            Pid::from_raw(self.driver.id().cast_signed()),
            Signal::SIGKILL,
        );
        let _ = self.driver.wait();
    }
}
