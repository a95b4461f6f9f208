//! Drives the dashboard in Chromium, and saves small pictures of it.

use super::scenes::{Frame, Scene, Step};
use super::sites::CLOUD;
use crate::cluster::Cluster;
use crate::{process, workspace_root};
use anyhow::{Context, Result, ensure};
use blixard_lab::KillOnDrop;
use blixard_lab::browser::Chromium;
use serde_json::json;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

/// Port of the browser's driver. The simulated host has no other users.
const DRIVER_PORT: u16 = 9515;
const WINDOW_WIDTH: u32 = 1280;
/// Longest wait for one step. The graphs need some minutes of samples.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
/// Largest picture. The program embeds all of them.
const PICTURE_BYTES_MAX: u64 = 60_000;
/// Numbers of colours that are tried, until a picture is small enough.
const PALETTES: [&str; 4] = ["128", "64", "48", "32"];

/// Browser that has logged in to the dashboard.
pub(super) struct Camera {
    browser: Chromium,
    _dashboard: KillOnDrop,
}

impl Camera {
    pub(super) fn open(cluster: &Cluster) -> Result<Self> {
        let mut command = cluster.command_to(CLOUD, &["ui", "--no-open"]);
        command.stdout(Stdio::piped()).stderr(Stdio::null());
        let mut dashboard = KillOnDrop(command.spawn().context("start `blixard ui`")?);
        let output = dashboard.0.stdout.as_mut().expect("it was piped just now");
        let mut link = String::new();
        BufReader::new(output).read_line(&mut link)?;

        let browser = Chromium::start(DRIVER_PORT)?;
        browser.devtools("Emulation.setScrollbarsHidden", &json!({ "hidden": true }))?;
        browser.open(link.trim())?;
        Ok(Self {
            browser,
            _dashboard: dashboard,
        })
    }

    /// Carries out the steps of a scene, and writes its picture below `docs/`.
    pub(super) fn take(&self, cluster: &mut Cluster, scene: &Scene) -> Result<()> {
        self.browser.resize(WINDOW_WIDTH, scene.window_height)?;
        let opening = [Step::See("live"), Step::Open(scene.address)];
        for step in opening.iter().chain(scene.steps) {
            let what = format!("{step:?} for {}", scene.file);
            let script = script_of(step);
            cluster.wait_at_most(STEP_TIMEOUT, &what, |_| {
                // The pause between two checks lets the page, and the guests, have the CPU.
                let paused =
                    format!("new Promise((go) => setTimeout(go, 300)).then(() => {script})");
                let is_done = self.browser.evaluate(&paused)? == true;
                let page = self.browser.evaluate("document.body.innerText")?;
                ensure!(is_done, "the page shows {page}");
                Ok(())
            })?;
        }

        self.browser.evaluate("document.activeElement.blur()")?;
        let selector = match scene.frame {
            Frame::Window => None,
            Frame::Page => Some("main"),
            Frame::Dialog => Some("dialog"),
        };
        let original = cluster.dir().join("screenshot.png");
        std::fs::write(&original, self.browser.screenshot(selector)?)?;

        let path = workspace_root().join("docs").join(scene.file);
        for colours in PALETTES {
            let mut pngquant = Command::new("pngquant");
            pngquant.args(["--force", "--strip", "--nofs", "--speed", "1", "--output"]);
            process::output(pngquant.arg(&path).arg(colours).arg(&original))?;
            if path.metadata()?.len() <= PICTURE_BYTES_MAX {
                break;
            }
        }
        let kilobytes = path.metadata()?.len() / 1000;
        println!("pictures: docs/{} has {kilobytes} kB", scene.file);
        Ok(())
    }
}

/// Returns a JavaScript expression that tries a step, and is true if the step is done.
fn script_of(step: &Step) -> String {
    let body = match step {
        Step::Open(address) => format!(
            "document.querySelector('dialog')?.close(); document.getElementById('notices').replaceChildren(); \
             location.hash = {}; return document.querySelector('main').dataset.page === location.hash",
            json!(format!("#/{address}"))
        ),
        Step::Click(text) => format!(
            "const all = [...document.querySelectorAll('button, summary, label strong, label.check')]; \
             const found = all.findLast((element) => element.checkVisibility() \
             && element.innerText.trim().startsWith({})); \
             found?.click(); return Boolean(found)",
            json!(text)
        ),
        Step::Enter(field, value) => format!(
            "const found = document.querySelector({}); if (!found) return false; found.value = {}; \
             found.dispatchEvent(new Event('input', {{ bubbles: true }})); return true",
            json!(format!(
                "dialog :is([name='{field}'], [aria-label='{field}'])"
            )),
            json!(value)
        ),
        Step::See(text) => format!("return document.body.innerText.includes({})", json!(text)),
        Step::Until(expression) => format!("return Boolean({expression})"),
    };
    format!("{{ {body} }}")
}
