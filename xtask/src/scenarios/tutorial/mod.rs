//! `cargo xtask tutorial`: runs the commands of `docs/tutorial.md` as they stand there, and compares their output.
//!
//! It runs on the [`Machines`]. The tiny guest takes the place of Debian's image.

mod page;

use super::machines::{LAPTOP, Machines};
use crate::cluster::{self, Profile};
use crate::interrupt::Interrupt;
use crate::{guest, workspace_root};
use anyhow::{Context, Result, bail};
use page::Step;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const PAGE: &str = "docs/tutorial.md";
/// Command that would download an image. The tiny guest is imported under that name before it.
const DOWNLOAD: &str = "blixard run debian";
/// Time for which a command is repeated until it prints the page's lines. A cluster takes seconds to add a voter or to
/// notice a lost node.
const OUTPUT_WAIT_MAX: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_secs(1);

/// Runs the tutorial with a release of `program`, or of a development build.
pub fn run(program: Option<PathBuf>) -> Result<()> {
    let page = read_page()?;
    let steps = page::steps(&page).with_context(|| format!("read {PAGE}"))?;
    guest::run(false, false)?;
    let program = program.map_or_else(|| cluster::blixard(Profile::Dev), Ok)?;

    let interrupt = Interrupt::listen()?;
    let machines = Machines::start(&program, add_guest)?;
    machines.run("ada", LAPTOP, "ln -s /mnt/release dist")?;
    let started = Instant::now();
    follow(&steps, &machines, &interrupt).inspect_err(|_| machines.print_logs())?;
    println!(
        "tutorial: {} commands passed in {} s",
        steps.len(),
        started.elapsed().as_secs()
    );
    Ok(())
}

fn read_page() -> Result<String> {
    fs::read_to_string(workspace_root().join(PAGE)).with_context(|| format!("read {PAGE}"))
}

fn add_guest(folder: &Path) -> Result<()> {
    for name in [guest::KERNEL, guest::LOGIN_INITRD] {
        fs::copy(guest::folder().join(name), folder.join(name))
            .with_context(|| format!("copy {name}"))?;
    }
    Ok(())
}

fn follow(steps: &[Step], machines: &Machines, interrupt: &Interrupt) -> Result<()> {
    for step in steps {
        interrupt.check()?;
        println!("{}@{}: {}", step.user, step.host, step.command);
        if step.command.starts_with(DOWNLOAD) {
            let import = format!(
                "blixard image import --name debian --kernel /mnt/{} --initrd /mnt/{} --cmdline 'console=ttyS0 quiet'",
                guest::KERNEL,
                guest::LOGIN_INITRD
            );
            machines.run(step.user, step.host, &import)?;
        }
        run_until_shown(machines, step, interrupt)?;
    }
    Ok(())
}

/// Repeats a command until it prints the lines that the page shows. A command that fails is not repeated.
fn run_until_shown(machines: &Machines, step: &Step, interrupt: &Interrupt) -> Result<()> {
    let deadline = Instant::now() + OUTPUT_WAIT_MAX;
    loop {
        let output = machines.run(step.user, step.host, step.command)?;
        match step.missing_line(&output) {
            None => return Ok(()),
            Some(line) if Instant::now() > deadline => {
                bail!("{PAGE} shows `{line}`, but the output is:\n{output}")
            }
            Some(_) => interrupt.wait(POLL)?,
        }
    }
}
