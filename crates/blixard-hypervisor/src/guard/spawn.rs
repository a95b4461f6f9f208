//! Starts the hypervisor of a guard, from the thread for the lease.

use std::io;
use std::os::unix::net::UnixStream;
use std::process::Child;

use super::lease::{LeaseThread, Run};
use super::write_log::WriteLog;
use super::{Isolation, files};
use crate::folder::Plan;
use crate::process::{self, Rights};
use crate::qmp::PauseMonitor;
use crate::tpm::{TPM_FD, Tpm};

/// Starts the hypervisor with its ends of the first monitor and of the serial console, and before it the TPM.
pub(super) fn hypervisor(
    plan: &Plan,
    isolation: &Isolation,
    monitor: UnixStream,
    serial: UnixStream,
    write_log: WriteLog,
) -> Result<(LeaseThread, Child, Option<Tpm>), String> {
    let pair = UnixStream::pair().and_then(|(ours, theirs)| Ok((PauseMonitor::new(ours)?, theirs)));
    let (pause_monitor, theirs) =
        pair.map_err(|error| format!("prepare the third monitor: {error}"))?;

    let mut files = files::open(plan, &isolation.rights, theirs)?;
    // The working directory is the VM's folder.
    let vm = std::env::current_dir()
        .ok()
        .and_then(|folder| folder.file_name()?.to_str()?.parse().ok());
    if let Some(router) = &plan.router {
        files.push(files::tap(router, vm)?);
    }
    for port in &plan.bridge_ports {
        files.push(files::bridged_tap(port)?);
    }
    for number in &plan.vhost_descriptors {
        files.push(files::vhost(*number)?);
    }

    let mut tpm = None;
    if let Some(program) = &plan.swtpm {
        let rights = Rights {
            keeps_bind: false,
            ..isolation.rights.clone()
        };
        let (started, socket) = Tpm::start(program, ".".as_ref(), &rights)
            .map_err(|error| format!("start swtpm: {error}"))?;
        tpm = Some(started);
        files.push(files::numbered(socket, TPM_FD)?);
    }

    let run = Run {
        vm,
        epoch: plan.epoch,
        terms: plan.lease.clone(),
        is_held: plan.origin != crate::folder::Origin::Boot,
        monitor: pause_monitor,
        write_log,
    };

    let program = plan.program.clone();
    let argv = plan.argv.clone();
    let rights = isolation.rights.clone();
    let spawn = move || {
        process::spawn_hypervisor(
            &program,
            &argv,
            monitor.into(),
            serial.into(),
            files,
            &rights,
        )
    };
    let (lease, child) =
        LeaseThread::start(run, spawn).map_err(|error| cannot_start(plan, isolation, &error))?;
    Ok((lease, child, tpm))
}

/// Returns the error for a program that did not start. A guest with a user of its own may lack permissions that root
/// has.
fn cannot_start(plan: &Plan, isolation: &Isolation, error: &io::Error) -> String {
    let program = plan.program.display();
    match &isolation.rights.account {
        Some(account) if error.kind() == io::ErrorKind::PermissionDenied => format!(
            "start {program}: {error}; the guest runs as user {}, so others must be allowed to run the program",
            account.id
        ),
        _ => format!("start {program}: {error}"),
    }
}
