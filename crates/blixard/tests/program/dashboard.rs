//! The server of the dashboard, and a headless Chromium that is controlled through WebDriver.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{TIMEOUT, eventually, free_port, rest_after};

/// Time limit for one HTTP request. It is longer than the limits of WebDriver itself, whose errors say more.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(180);
/// The key Enter in WebDriver.
pub(crate) const ENTER: char = '\u{e007}';

/// Answer of an HTTP server.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    head: String,
    pub(crate) body: String,
}

impl Answer {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(':'));
        headers.find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
    }
}

/// Sends a request with exactly these headers. Reads the body only if the answer states its length.
pub(crate) fn request(address: &str, line: &str, headers: &[&str], body: &str) -> Answer {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(REQUEST_TIMEOUT)).unwrap();
    let headers: String = headers.iter().flat_map(|header| [header, "\r\n"]).collect();
    let request = format!("{line} HTTP/1.1\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).unwrap();
    let (mut stream, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") {
        assert_ne!(stream.read_line(&mut head).unwrap(), 0, "{line}: {head}");
    }
    let mut answer = Answer { status: head.split(' ').nth(1).unwrap().parse().unwrap(), head, body: String::new() };
    let length = answer.header("content-length").map_or(0, |length| length.parse().unwrap());
    stream.take(length).read_to_string(&mut answer.body).unwrap();
    answer
}

/// Running `blixard ui`, killed when this value is dropped.
pub(crate) struct Dashboard {
    child: Child,
    pub(crate) link: String,
}

impl Dashboard {
    /// Runs a command `blixard ui`, and reads its link.
    pub(crate) fn start(command: &mut Command) -> Self {
        let mut dashboard = Self { child: command.stdout(Stdio::piped()).spawn().unwrap(), link: String::new() };
        BufReader::new(dashboard.child.stdout.take().unwrap()).read_line(&mut dashboard.link).unwrap();
        assert_eq!(dashboard.link.pop(), Some('\n'), "the command printed no link");
        dashboard
    }

    pub(crate) fn address(&self) -> &str {
        self.link.split('/').nth(2).unwrap()
    }
}

impl Drop for Dashboard {
    fn drop(&mut self) {
        // The command may have failed already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Chromium with one tab, killed when this value is dropped. Elements are named by CSS selectors.
pub(crate) struct Browser {
    driver: Child,
    address: String,
    /// Path of the WebDriver session.
    session: String,
    home: TempDir,
}

impl Browser {
    /// Starts the browser, and logs in.
    pub(crate) fn open(dashboard: &Dashboard) -> Self {
        let (home, port) = (tempfile::tempdir().unwrap(), free_port("127.0.0.1") + 1000);
        let mut driver = Command::new("chromedriver");
        driver.arg(format!("--port={port}")).env("HOME", home.path()).env("TMPDIR", home.path()).process_group(0);
        driver.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let driver = driver.spawn().expect("chromedriver is installed: see `cargo xtask setup`");
        let mut browser = Self { driver, address: format!("127.0.0.1:{port}"), session: "/session".to_owned(), home };
        eventually("chromedriver", || TcpStream::connect(&browser.address).ok());
        let arguments = [
            "--headless",
            "--window-size=1280,920",
            "--remote-debugging-pipe",
            &format!("--user-data-dir={}", browser.home.path().join("profile").display()),
            // Tests run as root, and in containers without a graphics card and with little shared memory.
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            // The browser reaches no other host.
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
            "--no-proxy-server",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-features=MediaRouter,DnsOverHttps",
        ];
        let options =
            json!({ "goog:chromeOptions": { "args": arguments }, "goog:loggingPrefs": { "browser": "SEVERE" } });
        let session = browser.send("POST", "", &json!({ "capabilities": { "alwaysMatch": options } })).unwrap();
        browser.session = format!("/session/{}", session["sessionId"].as_str().unwrap());
        browser.send("POST", "/url", &json!({ "url": dashboard.link })).unwrap();
        browser.sees(".connection", "live");
        browser
    }

    /// Sends a command of the session. Returns its value, or the message of its error.
    fn send(&self, method: &str, path: &str, body: &Value) -> Result<Value, String> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let host = format!("Host: {}", self.address);
        let answer = request(&self.address, &format!("{method} {}{path}", self.session), &[&host], &body);
        let value = serde_json::from_str::<Value>(&answer.body).unwrap()["value"].take();
        if answer.status == 200 { Ok(value) } else { Err(value["message"].to_string()) }
    }

    /// Returns the value of a JavaScript expression.
    pub(crate) fn evaluate(&self, expression: &str) -> Result<Value, String> {
        self.send("POST", "/execute/sync", &json!({ "script": format!("return {expression}"), "args": [] }))
    }

    /// Repeats an attempt until it succeeds. A failure shows the page and its errors.
    #[track_caller]
    pub(crate) fn until(&self, what: &str, attempt: impl Fn() -> Result<(), String>) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let started = Instant::now();
            let Err(error) = attempt() else { return };
            let page = || self.evaluate("document.body.innerText");
            assert!(Instant::now() < deadline, "timeout: {what}: {error}\n{:?}\n{:#?}", page(), self.errors());
            rest_after(started);
        }
    }

    /// Waits for an element, and types into it.
    #[track_caller]
    pub(crate) fn type_into(&self, selector: &str, text: &str) {
        self.until(selector, || {
            let found = self.send("POST", "/element", &json!({ "using": "css selector", "value": selector }))?;
            let id = found.as_object().unwrap().values().next().unwrap().as_str().unwrap();
            self.send("POST", &format!("/element/{id}/value"), &json!({ "text": text })).map(drop)
        });
    }

    /// Waits for a button or link, and activates it with the keyboard. A click could miss an element that moves.
    #[track_caller]
    pub(crate) fn press(&self, selector: &str) {
        self.type_into(selector, &ENTER.to_string());
    }

    /// Returns the text of all elements that match.
    pub(crate) fn text(&self, selector: &str) -> String {
        let all = format!("[...document.querySelectorAll({})]", json!(selector));
        self.evaluate(&format!("{all}.map((found) => found.innerText).join('')")).unwrap().as_str().unwrap().to_owned()
    }

    /// Waits until the elements that match contain a text.
    #[track_caller]
    pub(crate) fn sees(&self, selector: &str, text: &str) {
        let check = || if self.text(selector).contains(text) { Ok(()) } else { Err(format!("no {text:?}")) };
        self.until(selector, check);
    }

    /// Submits the open dialog, and waits until it has closed.
    #[track_caller]
    pub(crate) fn submit(&self) {
        self.close_dialog("dialog .buttons button:last-child");
    }

    /// Cancels the open dialog, and waits until it has closed.
    #[track_caller]
    pub(crate) fn cancel(&self) {
        self.close_dialog("dialog .buttons button:first-child");
    }

    #[track_caller]
    fn close_dialog(&self, button: &str) {
        self.press(button);
        self.until("the dialog", || if self.text("dialog").is_empty() { Ok(()) } else { Err("still open".to_owned()) });
    }

    /// Returns uncaught exceptions and violations of the content security policy since the last call.
    pub(crate) fn errors(&self) -> Vec<Value> {
        let log = self.send("POST", "/se/log", &json!({ "type": "browser" })).unwrap();
        log.as_array().unwrap().iter().filter(|entry| entry["source"] != "network").cloned().collect()
    }

    /// Returns a screenshot as PNG.
    pub(crate) fn screenshot(&self) -> Vec<u8> {
        let text = self.send("GET", "/screenshot", &Value::Null).unwrap();
        data_encoding::BASE64.decode(text.as_str().unwrap().as_bytes()).unwrap()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The driver's process group contains the browser. The driver may have ended already.
        let _ = killpg(Pid::from_raw(i32::try_from(self.driver.id()).unwrap()), Signal::SIGKILL);
        let _ = self.driver.wait();
    }
}
