//! Checks this host without a node, with a driver in a temporary folder.

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use blixard_hypervisor::{QemuDriver, QemuOptions, VmDriver};

use super::{Finding, Host, HostProbe, Router, router_failure, test_guest};

/// Data directory, driver and router that a node on this host would use.
pub(crate) struct LocalHost<'a> {
    pub(crate) data_dir: &'a Path,
    /// Opens the driver on a folder.
    pub(crate) open: &'a dyn Fn(&Path) -> anyhow::Result<Arc<dyn VmDriver>>,
    pub(crate) router: Option<Vec<OsString>>,
}

impl LocalHost<'_> {
    /// Returns the findings that need no guest.
    pub(crate) fn check(&self) -> Vec<Finding> {
        // The data directory may be missing or full, which has findings of its own.
        let hypervisor = self
            .with_probe(self.data_dir, HostProbe::hypervisor)
            .or_else(|_| self.with_probe(&std::env::temp_dir(), HostProbe::hypervisor))
            .unwrap_or_else(|error| Err(io::Error::other(error)));
        let router = Router {
            failure: hypervisor.as_ref().ok().and_then(router_failure),
            ..Router::default()
        };
        let mut found = Host::probe(self.data_dir, hypervisor, false).findings();
        found.extend(router.findings());
        found
    }

    /// Checks the host, and also runs a test guest on the file system that the node's guests will have.
    pub(crate) fn test(&self, is_interrupted: &AtomicBool) -> anyhow::Result<Vec<Finding>> {
        let data_dir = std::path::absolute(self.data_dir)?;
        let missing = Vec::from_iter(data_dir.ancestors().take_while(|folder| !folder.exists()));
        std::fs::create_dir_all(&data_dir)?;

        let tested = self.with_probe(&data_dir, |probe| {
            let mut found = vec![system()];
            found.extend(Host::probe(&data_dir, probe.hypervisor(), false).findings());
            found.extend(test_guest::run(probe, is_interrupted));
            found
        });
        for folder in missing {
            // Removes the folders that the test has created. That fails, as it should, if a node has begun to use them.
            let _ = std::fs::remove_dir(folder);
        }
        tested
    }

    fn with_probe<T>(
        &self,
        parent: &Path,
        work: impl FnOnce(&HostProbe) -> T,
    ) -> anyhow::Result<T> {
        let folder = tempfile::Builder::new()
            .prefix(super::abilities::SCRATCH_PREFIX)
            .tempdir_in(parent)?;
        let driver = (self.open)(folder.path())?;
        Ok(work(&HostProbe::new(
            driver,
            self.router.clone(),
            folder.path().to_owned(),
        )))
    }
}

/// Names the releases that a bug report needs.
fn system() -> Finding {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let release = read("/etc/os-release");
    let name = release
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="));
    let user = if nix::unistd::geteuid().is_root() {
        "as root"
    } else {
        "without root"
    };
    let says = format!(
        "Blixard {} on {}, Linux {}, {user}",
        env!("CARGO_PKG_VERSION"),
        name.unwrap_or("an unknown distribution").trim_matches('"'),
        read("/proc/sys/kernel/osrelease").trim()
    );
    Finding::ok("system", says)
}

/// Checks this host without a node, with the default settings. `guard` is the command that starts a guard.
pub fn check_host(data_dir: &Path, guard: &[OsString]) -> Vec<Finding> {
    let host = LocalHost {
        data_dir,
        open: &|root| {
            Ok(Arc::new(QemuDriver::new(
                root,
                guard.to_vec(),
                QemuOptions::default(),
            )?))
        },
        router: None,
    };
    host.check()
}
