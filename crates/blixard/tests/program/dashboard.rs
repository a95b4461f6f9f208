//! The server of the dashboard, and a browser that uses its pages.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

pub(crate) use blixard_lab::browser::BrowserResponse;
use blixard_lab::browser::{self, Chromium};
use blixard_lab::cluster::{Pace, Wait};
use serde_json::{Value, json};

use super::{GUEST_TIMEOUT, free_port};

/// The key Enter in WebDriver.
pub(crate) const ENTER: char = '\u{e007}';

/// Sends a request with exactly these headers.
pub(crate) fn request(address: &str, line: &str, headers: &[&str], body: &str) -> BrowserResponse {
    browser::request(browser::connect(address).unwrap(), line, headers, body).unwrap()
}

/// Running `blixard ui`, killed when this value is dropped.
pub(crate) struct Dashboard {
    child: Child,
    pub(crate) link: String,
}

impl Dashboard {
    /// Runs a command `blixard ui`, and reads its link.
    pub(crate) fn start(command: &mut Command) -> Self {
        let mut dashboard = Self {
            child: command.stdout(Stdio::piped()).spawn().unwrap(),
            link: String::new(),
        };
        BufReader::new(dashboard.child.stdout.take().unwrap())
            .read_line(&mut dashboard.link)
            .unwrap();
        assert_eq!(
            dashboard.link.pop(),
            Some('\n'),
            "the command printed no link"
        );
        dashboard
    }

    pub(crate) fn address(&self) -> &str {
        self.link.split('/').nth(2).unwrap()
    }
}

impl Drop for Dashboard {
    fn drop(&mut self) {
        blixard_lab::child::kill(&mut self.child);
    }
}

/// Browser with a page of the dashboard. Elements are named by CSS selectors.
pub(crate) struct Browser(pub(crate) Chromium);

impl Browser {
    /// Starts the browser, and logs in.
    pub(crate) fn open(link: &str) -> Self {
        let browser = Self(Chromium::start(free_port("127.0.0.1") + 1000).unwrap());
        browser.0.open(link).unwrap();
        browser.sees(".connection", "live");
        browser
    }

    /// Sends a command of the session. Returns its value, or the message of its error.
    fn send(&self, method: &str, path: &str, body: &Value) -> Result<Value, String> {
        self.0
            .send(method, path, body)
            .map_err(|error| format!("{error:#}"))
    }

    /// Returns the value of a JavaScript expression.
    pub(crate) fn evaluate(&self, expression: &str) -> Result<Value, String> {
        self.0
            .evaluate(expression)
            .map_err(|error| format!("{error:#}"))
    }

    /// Repeats an attempt until it succeeds. A failure shows the page and its errors.
    #[track_caller]
    pub(crate) fn until(&self, what: &str, attempt: impl Fn() -> Result<(), String>) {
        let mut wait = Wait::begin(GUEST_TIMEOUT, Pace::Sparing);
        loop {
            let Err(error) = attempt() else { return };
            assert!(
                wait.pause(),
                "timeout: {what}: {error}\n{:?}\n{:#?}",
                self.evaluate("document.body.innerText"),
                self.errors()
            );
        }
    }

    /// Waits for an element, and types into it.
    #[track_caller]
    pub(crate) fn type_into(&self, selector: &str, text: &str) {
        self.until(selector, || {
            let found = self.send(
                "POST",
                "/element",
                &json!({ "using": "css selector", "value": selector }),
            )?;
            let id = found
                .as_object()
                .unwrap()
                .values()
                .next()
                .unwrap()
                .as_str()
                .unwrap();
            self.send(
                "POST",
                &format!("/element/{id}/value"),
                &json!({ "text": text }),
            )
            .map(drop)
        });
    }

    /// Waits for a button or link, and activates it with the keyboard. A click could miss an element that moves.
    #[track_caller]
    pub(crate) fn press(&self, selector: &str) {
        self.type_into(selector, &ENTER.to_string());
    }

    /// Waits for the last button, link or option with this text, and clicks it. An open dialog has the last ones.
    #[track_caller]
    pub(crate) fn click(&self, text: &str) {
        let path = format!(
            "(//*[self::button or self::a or self::summary or self::option][normalize-space() = {}])[last()]",
            json!(text)
        );
        self.until(text, || {
            let found = self.send(
                "POST",
                "/element",
                &json!({ "using": "xpath", "value": path }),
            )?;
            let id = found
                .as_object()
                .unwrap()
                .values()
                .next()
                .unwrap()
                .as_str()
                .unwrap();
            self.send("POST", &format!("/element/{id}/click"), &json!({}))
                .map(drop)
        });
    }

    /// Replaces the text of a field.
    #[track_caller]
    pub(crate) fn fill(&self, name: &str, text: &str) {
        // Ctrl-A, and the release of Ctrl.
        self.type_into(
            &format!("dialog [name={name}]"),
            &format!("\u{e009}a\u{e000}{text}"),
        );
    }

    /// Replaces the text of the field that has this label for screen readers.
    #[track_caller]
    pub(crate) fn fill_labelled(&self, label: &str, text: &str) {
        self.type_into(
            &format!("dialog [aria-label='{label}']"),
            &format!("\u{e009}a\u{e000}{text}"),
        );
    }

    /// Enters a quantity such as `512 MiB` as a number and a unit.
    #[track_caller]
    pub(crate) fn fill_quantity(&self, label: &str, quantity: &str) {
        let (number, unit) = quantity.split_once(' ').unwrap();
        self.fill_labelled(label, number);
        self.choose(&format!("[aria-label='Unit of {label}']"), unit);
    }

    /// Chooses the option of a list whose text begins like this.
    #[track_caller]
    pub(crate) fn choose(&self, list: &str, text: &str) {
        let script = format!(
            "{{ const list = document.querySelector({}); \
             list.value = [...list.options].find((option) => option.text.startsWith({})).value; \
             list.dispatchEvent(new Event('input', {{ bubbles: true }})) }}",
            json!(format!("dialog select{list}")),
            json!(text)
        );
        self.until(list, || {
            self.evaluate(&format!("(() => {script})()")).map(drop)
        });
    }

    /// Selects a radio button.
    #[track_caller]
    pub(crate) fn select(&self, name: &str, value: &str) {
        self.type_into(&format!("dialog [name='{name}'][value='{value}']"), " ");
    }

    /// Checks that the page shows no raw backtick, and calls no host by its number.
    #[track_caller]
    pub(crate) fn assert_plain_words(&self) {
        let text = self.text("body");
        assert!(!text.contains('`'), "a raw backtick in:\n{text}");
        for number in 1..=3 {
            let mention = format!("node {number}");
            assert!(
                !text.to_lowercase().contains(&mention),
                "{mention} in:\n{text}"
            );
        }
    }

    /// Waits until no element matches.
    #[track_caller]
    pub(crate) fn lacks(&self, selector: &str) {
        let found = format!(
            "document.querySelector({})?.outerHTML ?? null",
            json!(selector)
        );
        self.until(selector, || {
            self.evaluate(&found)?
                .as_str()
                .map_or(Ok(()), |html| Err(html.to_owned()))
        });
    }

    /// Returns the text of all elements that match.
    pub(crate) fn text(&self, selector: &str) -> String {
        let all = format!("[...document.querySelectorAll({})]", json!(selector));
        self.evaluate(&format!("{all}.map((found) => found.innerText).join('')"))
            .unwrap()
            .as_str()
            .unwrap()
            .to_owned()
    }

    /// Waits until the elements that match contain a text.
    #[track_caller]
    pub(crate) fn sees(&self, selector: &str, text: &str) {
        let check = || {
            if self.text(selector).contains(text) {
                Ok(())
            } else {
                Err(format!("no {text:?}"))
            }
        };
        self.until(selector, check);
    }

    /// Submits the open dialog, and waits until it has closed.
    #[track_caller]
    pub(crate) fn submit(&self) {
        self.close_dialog("dialog footer .buttons button:last-child");
    }

    /// Cancels the open dialog, and waits until it has closed.
    #[track_caller]
    pub(crate) fn cancel(&self) {
        self.close_dialog("dialog .buttons button:first-child");
    }

    #[track_caller]
    fn close_dialog(&self, button: &str) {
        self.press(button);
        self.lacks("dialog");
    }

    /// Returns uncaught exceptions and violations of the content security policy since the last call.
    pub(crate) fn errors(&self) -> Vec<Value> {
        let log = self
            .send("POST", "/se/log", &json!({ "type": "browser" }))
            .unwrap();
        log.as_array()
            .unwrap()
            .iter()
            .filter(|entry| entry["source"] != "network")
            .cloned()
            .collect()
    }
}
