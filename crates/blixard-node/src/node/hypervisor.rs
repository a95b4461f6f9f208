//! Sets up the driver from the settings, and tells the cluster what this host can do.

use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::Context;
use blixard_consensus::Raft;
use blixard_core::{
    Actor, Change, Command, FeatureLevel, HostFeature, Hypervisor, MigrationChange, NodeId, State,
};
use blixard_hypervisor::{AcceleratorChoice, FakeDriver, QemuDriver, QemuOptions, VmDriver};
use blixard_runtime::{backoff, clock, tasks};

use crate::config::{AcceleratorSetting, HypervisorKind, NodeConfig};
use crate::doctor::{Finding, HostProbe, LocalHost};

/// Interval at which the host is checked for new packages, and the first wait after a failure.
const CHECK_EVERY: Duration = Duration::from_secs(60);
const RETRY_WAIT_MIN: Duration = Duration::from_millis(500);
/// Wait before the host is probed again when it seems to have lost an ability.
const SECOND_TRY_WAIT: Duration = Duration::from_secs(10);

/// Returns the command that starts this program with a hidden subcommand.
fn own_command(subcommand: &str) -> anyhow::Result<Vec<OsString>> {
    let this = std::env::current_exe().with_context(|| {
        format!("find the path of this program, which also runs the {subcommand}")
    })?;
    Ok(vec![this.into(), subcommand.into()])
}

/// Returns the command that starts a router, or `None` for a node without real guests.
pub(super) fn router_command(config: &NodeConfig) -> anyhow::Result<Option<Vec<OsString>>> {
    match config.hypervisor {
        HypervisorKind::Qemu => own_command("router").map(Some),
        HypervisorKind::Fake => Ok(None),
    }
}

/// Returns the command that starts a proxy for domains, or `None` for a node without real guests.
pub(super) fn proxy_command(config: &NodeConfig) -> anyhow::Result<Option<Vec<OsString>>> {
    match config.hypervisor {
        HypervisorKind::Qemu => own_command("proxy").map(Some),
        HypervisorKind::Fake => Ok(None),
    }
}

/// Opens the driver on a folder of VMs.
pub(super) fn driver(config: &NodeConfig, root: &Path) -> anyhow::Result<Arc<dyn VmDriver>> {
    match config.hypervisor {
        HypervisorKind::Qemu => Ok(Arc::new(qemu_driver(config, root).context("set up QEMU")?)),
        HypervisorKind::Fake => Ok(Arc::new(
            FakeDriver::new(root)?.with_architecture(config.guest_architecture()),
        )),
    }
}

fn qemu_driver(config: &NodeConfig, root: &Path) -> anyhow::Result<QemuDriver> {
    let architecture = config.guest_architecture();
    let qemu = config
        .qemu
        .clone()
        .unwrap_or_else(|| QemuOptions::usual_name(architecture));
    let accelerator = match config.accelerator {
        AcceleratorSetting::Auto => AcceleratorChoice::Auto,
        AcceleratorSetting::Kvm => AcceleratorChoice::Kvm,
        AcceleratorSetting::Tcg => AcceleratorChoice::Tcg,
    };
    // Guards have another working directory.
    let firmware = config
        .firmware_dir
        .as_ref()
        .map(std::path::absolute)
        .transpose()?;
    let options = QemuOptions {
        qemu,
        accelerator,
        cgroup_parent: None,
    };
    let driver = QemuDriver::new(root, own_command("guard")?, options)?;
    Ok(driver
        .with_architecture(architecture)
        .with_firmware_folder(firmware))
}

/// Checks this host for a node with these settings, whether or not that node runs. If `test` is `Some`, this also boots
/// a test guest; setting the `AtomicBool` interrupts that test. It blocks.
///
/// # Errors
/// When the test cannot write to the data directory.
#[doc(hidden)]
pub fn examine_host(
    config: &NodeConfig,
    test: Option<&AtomicBool>,
) -> anyhow::Result<Vec<Finding>> {
    let host = LocalHost {
        data_dir: &config.data_dir,
        open: &|root| Ok(Arc::new(qemu_driver(config, root)?)),
        router: Some(own_command("router")?),
    };
    let Some(is_interrupted) = test else {
        return Ok(host.check());
    };
    host.test(is_interrupted).with_context(|| {
        format!(
            "the test cannot use {} (--data-dir names another folder)",
            config.data_dir.display()
        )
    })
}

/// Keeps the cluster's record of this host's abilities up to date. Never returns.
pub(super) async fn report(raft: Raft, config: Arc<NodeConfig>, probe: HostProbe) {
    let is_arm = config.guest_architecture().is_arm();
    // The record has an architecture only from feature level 4 on, so an ARM64 node waits for that level.
    let first_level = if is_arm {
        FeatureLevel::FOURTH
    } else {
        FeatureLevel::THIRD
    };
    let is_wanted = |state: &State| {
        // With the fake driver and x86-64, only migrations need the record, and without an image there is no VM to
        // migrate. An ARM64 node always reports, because the cluster otherwise assumes x86-64.
        let has_use =
            config.hypervisor == HypervisorKind::Qemu || is_arm || !state.images.is_empty();
        state.level >= first_level && state.nodes.contains_key(&config.id) && has_use
    };
    let mut failures = 0;
    loop {
        until(&raft, is_wanted).await;
        let level = raft.read(|state| state.level);
        let wait = match report_once(&raft, config.id, probe.clone(), level).await {
            Ok(()) => {
                failures = 0;
                CHECK_EVERY
            }
            Err(error) => {
                failures += 1;
                if failures == 1 {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "failed to report what this host can do; retrying"
                    );
                }
                backoff::after(failures, RETRY_WAIT_MIN, CHECK_EVERY)
            }
        };
        if level < FeatureLevel::FIFTH {
            // Levels 4 and 5 add abilities to the record, so the node reports again as soon as the level rises.
            let _ = tokio::time::timeout(wait, until(&raft, |state| state.level != level)).await;
        } else {
            tokio::time::sleep(wait).await;
        }
    }
}

async fn until(raft: &Raft, holds: impl Fn(&State) -> bool) {
    let mut applied = raft.watch();
    applied.notice();
    while !raft.read(&holds) {
        applied.changed().await;
        applied.notice();
    }
}

async fn report_once(
    raft: &Raft,
    node: NodeId,
    probe: HostProbe,
    level: FeatureLevel,
) -> anyhow::Result<()> {
    let known = raft.read(|state| state.moves.hypervisors.get(&node).cloned());
    let is_witness =
        raft.read(|state| state.nodes.get(&node).is_some_and(|node| node.is_witness()));
    let try_host = || {
        let probe = probe.clone();
        tasks::blocking(move || probe.hypervisor())
    };
    let mut own = match &known {
        None if is_witness => return Ok(()),
        // Release 0.3.0 has recorded the hypervisor of a witness too. That record would limit the hardware of all
        // guests, so an empty one replaces it.
        Some(_) if is_witness => Hypervisor::default(),
        _ => try_host().await??,
    };
    restrict_to_level(&mut own, level);
    // A lost ability makes the cluster move replicas to other nodes. The probed program may only have been killed, or
    // be in an upgrade, so the host is probed a second time.
    if known
        .as_ref()
        .is_some_and(|known| has_lost_ability(known, &own))
    {
        tokio::time::sleep(SECOND_TRY_WAIT).await;
        own = try_host().await??;
        restrict_to_level(&mut own, level);
    }
    if known.as_ref() == Some(&own) {
        return Ok(());
    }

    let command = Command {
        request: None,
        at: clock::now(),
        by: Actor::Node(node),
        change: Change::Move(MigrationChange::ReportHypervisor(node, own.clone())),
    };
    raft.propose(&command).await??;
    log_lacks(&own);
    Ok(())
}

/// Removes the parts of a record that the nodes of a feature level cannot read.
fn restrict_to_level(hypervisor: &mut Hypervisor, level: FeatureLevel) {
    if level < FeatureLevel::FOURTH {
        hypervisor.abilities = None;
    }
    if level < FeatureLevel::FIFTH
        && let Some(host) = &mut hypervisor.abilities
    {
        host.lacking.remove(&HostFeature::WriteLog);
    }
}

fn has_lost_ability(before: &Hypervisor, now: &Hypervisor) -> bool {
    let (Some(before), Some(now)) = (&before.abilities, &now.abilities) else {
        return false;
    };
    // A host that could not run guests has listed only that lack, so its other lacks are not new.
    !before.lacking.contains_key(&HostFeature::Guests)
        && now
            .lacking
            .keys()
            .any(|feature| !before.lacking.contains_key(feature))
}

fn log_lacks(hypervisor: &Hypervisor) {
    let Some(host) = &hypervisor.abilities else {
        return;
    };
    if let Some(lack) = host.lacking.get(&HostFeature::Guests) {
        tracing::warn!(reason = lack.reason, "no guest can start on this host");
    }
    if let Some(lack) = host.lacking.get(&HostFeature::Kvm) {
        tracing::warn!(
            reason = lack.reason,
            "this host has no KVM; its guests are emulated"
        );
    }
}
