//! Probes which features this host offers to guests. The node reports the result to the cluster, and `doctor` shows it.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_core::{HostFeature, Hypervisor, Lack, RouterConfig};
use blixard_hypervisor::VmDriver;
use blixard_router::control::{Connection, Setup, StartError};
use parking_lot::Mutex;

use super::Finding;
use super::routes::routed_subnets;

/// Beginning of the names of temporary folders, also of those of the driver.
pub(super) const SCRATCH_PREFIX: &str = "probe-";

/// Probes the hypervisor and the router of this host. Clones share their results.
#[derive(Clone)]
pub(crate) struct HostProbe {
    pub(super) driver: Arc<dyn VmDriver>,
    /// Command that starts a router. A node without real guests has none.
    pub(super) router: Option<Vec<OsString>>,
    /// Folder for temporary files.
    pub(super) folder: PathBuf,
    /// True once a router has worked.
    can_route: Arc<Mutex<bool>>,
}

/// Starts a router with namespaces of its own. The router ends once the connection is closed and it has no guest.
pub(super) fn start_router(
    command: &[OsString],
    folder: &Path,
    config: RouterConfig,
) -> Result<Connection, StartError> {
    let router = Connection::start(command, folder, config.subnet, None)?;
    match router.configure(Setup {
        config,
        ..Setup::default()
    }) {
        Ok(_) => Ok(router),
        Err(error) => Err(StartError::Failed(format!("configure the router: {error}"))),
    }
}

impl HostProbe {
    pub(crate) fn new(
        driver: Arc<dyn VmDriver>,
        router: Option<Vec<OsString>>,
        folder: PathBuf,
    ) -> Self {
        Self {
            driver,
            router,
            folder,
            can_route: Arc::default(),
        }
    }

    /// Returns what this host can do. The first call blocks for about a second.
    ///
    /// # Errors
    /// When a test has ended without a result.
    pub(crate) fn hypervisor(&self) -> io::Result<Hypervisor> {
        let mut hypervisor = self.driver.migrator().hypervisor()?;
        if let Some(host) = &mut hypervisor.abilities
            && let Err(StartError::Unsupported(reason) | StartError::Failed(reason)) =
                self.try_router()
        {
            // The router's error text says what to do, so it serves as the advice.
            host.add_lack(HostFeature::Router, "it does not start", &reason);
        }
        if let Some(host) = &mut hypervisor.abilities
            && self.router.is_some()
        {
            // Without the routes, the cluster still avoids the addresses of this host.
            let routed = routed_subnets().unwrap_or_default();
            host.routed_subnets = routed.into_keys().collect();
        }
        Ok(hypervisor)
    }

    fn try_router(&self) -> Result<(), StartError> {
        let mut can_route = self.can_route.lock();
        let Some(command) = &self.router else {
            return Ok(());
        };
        if *can_route {
            return Ok(());
        }
        let folder = tempfile::Builder::new()
            .prefix(SCRATCH_PREFIX)
            .tempdir_in(&self.folder)
            .map_err(|error| StartError::Failed(format!("test the router: {error}")))?;
        let router = start_router(command, folder.path(), RouterConfig::default())?;
        *can_route = true;
        // A failure does no harm: the router also ends when its folder is deleted.
        let _ = router.stop();
        Ok(())
    }

    /// Deletes the folders of the tests during which an earlier process was killed.
    pub(crate) fn remove_leftovers(&self) {
        for entry in std::fs::read_dir(&self.folder)
            .into_iter()
            .flatten()
            .flatten()
        {
            if entry
                .file_name()
                .to_string_lossy()
                .starts_with(SCRATCH_PREFIX)
            {
                // A failure is ignored, because such a folder takes only a few bytes.
                let _ = std::fs::remove_dir_all(entry.path());
            }
        }
    }
}

/// Returns the findings about the abilities of a host, apart from its router.
pub(super) fn findings(hypervisor: &Hypervisor) -> Vec<Finding> {
    let Some(host) = &hypervisor.abilities else {
        return Vec::new();
    };
    // This is no failure, because a witness needs no QEMU.
    if let Some(Lack { reason, advice, .. }) = host.lacking.get(&HostFeature::Guests) {
        return vec![Finding::warning(
            "qemu",
            format!("no guest can start here: {reason}"),
            advice,
        )];
    }

    let mut found = vec![Finding::ok(
        "qemu",
        format!("QEMU {} on {}", hypervisor.version, hypervisor.processor),
    )];
    found.push(match host.lacking.get(&HostFeature::Kvm) {
        None => Finding::ok("kvm", "KVM runs guests"),
        Some(Lack { reason, advice, .. }) => Finding::warning(
            "kvm",
            format!("KVM does not work on this host, so guests are emulated and many times slower: {reason}"),
            advice,
        ),
    });
    for (feature, Lack { reason, advice, .. }) in &host.lacking {
        if [HostFeature::Kvm, HostFeature::Router].contains(feature) {
            continue;
        }
        // This is no warning: most VMs need none of these features, and a VM that needs one is placed on another host.
        let says = format!(
            "this host {} ({reason}); for VMs that need it, {advice}",
            feature.absence()
        );
        found.push(Finding::ok("hardware", says));
    }
    found
}

/// Returns the reason why a host cannot run the router, with the next step.
pub(crate) fn router_failure(hypervisor: &Hypervisor) -> Option<StartError> {
    let lack = hypervisor
        .abilities
        .as_ref()?
        .lacking
        .get(&HostFeature::Router)?;
    Some(StartError::Unsupported(lack.advice.clone()))
}
