//! `cargo xtask pictures`: takes the pictures of the manual and the README from the dashboard of a real cluster.
//!
//! [`sites`] starts three hosts with real guests, and with real delays between them. [`scenes`] lists the pictures, and
//! [`camera`] takes them in Chromium. For the last pictures, the task kills a host.

mod camera;
mod scenes;
mod sites;

use crate::cluster::{self, Cluster, Profile};
use crate::guest;
use crate::interrupt::Interrupt;
use crate::setup::{self, Tool};
use anyhow::{Context, Result};
use camera::Camera;
use std::path::PathBuf;

/// Writes `docs/pictures/*.png` and `docs/dashboard.png`.
pub fn run(program: Option<PathBuf>) -> Result<()> {
    let tools = [Tool::Chromium, Tool::Chromedriver, Tool::Pngquant];
    setup::install_missing(&[setup::BOOT, &tools].concat())?;
    guest::run(false, false)?;
    let program = match program {
        Some(path) => path.canonicalize().context("find the program")?,
        None => cluster::blixard(Profile::Dev)?,
    };

    let mut cluster = Cluster::new(&program, &Interrupt::listen()?)?;
    let (lab, viewer_host) = sites::start(&mut cluster)?;
    sites::populate(&mut cluster)?;
    // The browser reaches the dashboard on loopback, so it has to run on the same simulated host.
    lab.on(viewer_host, || take_all(&mut cluster))?
}

fn take_all(cluster: &mut Cluster) -> Result<()> {
    let camera = Camera::open(cluster)?;
    for scene in scenes::HEALTHY {
        camera.take(cluster, scene)?;
    }

    sites::lose_rack(cluster)?;
    for scene in scenes::OUTAGE {
        camera.take(cluster, scene)?;
    }
    sites::restart_rack(cluster)?;
    camera.take(cluster, &scenes::LAST_WRITES)
}
