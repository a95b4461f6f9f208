//! Guard: one small process per run of a vm, the parent of its hypervisor.
//!
//! With a guard, a vm outlives the process that launched it. The guard owns the hypervisor's monitor and serial
//! console, writes the console log, accepts requests on `control.sock`, serves viewers on `console.sock`, and records the
//! end of the run. It never restarts a vm, and it communicates only through the vm's folder.
//!
//! It has one main loop (`supervise.rs`), threads for the lease, the write log, a TPM and calls that may block, and no
//! memory use that grows with time. If the guard dies, the kernel kills the hypervisor (parent death signal), so no guest runs without
//! a guard.
//!
//! ```text
//! plan.json ──> starting ──monitor answers──> running ──stop request──> stopping
//!                  │ ends or takes too long       │ ends                   │ ends, or is cut off at the deadline
//!                  v                              v                        v
//!              exit.json: launch failed       exit.json: why           exit.json: stopped or forced
//! ```

mod claim;
mod client;
mod clock;
mod console;
mod control;
mod files;
mod health;
mod lease;
mod migration;
mod mirror;
mod rights;
mod schedule;
mod spawn;
mod stream;
mod supervise;
mod thaw;
mod workload;
mod write_log;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use nix::fcntl::Flock;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};

pub(crate) use client::{
    request_enforce, request_hold, request_kill, request_release, request_settle, request_stop,
    request_suspend,
};
pub(crate) use migration::SWITCHOVER_TIMEOUT;
pub(crate) use write_log::changed_ranges;

use crate::exit::ExitRecord;
use crate::folder::{Folder, Origin, Plan, now_ms};
use crate::host::kvm;
use crate::observed::ExitReason;
use crate::process::Rights;
use claim::{Claim, LAST_GUARD_TIMEOUT};

/// Time limit for the first answer of a hypervisor on its monitor. It takes 50 ms on an idle host; the limit is for an
/// overloaded one.
pub(crate) const LAUNCH_TIMEOUT: Duration = Duration::from_secs(20);
/// Additional time for a hypervisor that reads its image from a server. It reads parts of the image before it answers,
/// and these may first have to be fetched from another host.
const LAZY_LAUNCH_TIMEOUT: Duration = Duration::from_secs(60);
/// Slowest rate at which a hypervisor reads a suspended guest. It may not answer meanwhile.
const LOAD_MIB_PER_S_MIN: u64 = 10;
/// Limit of open files, for the sockets of published ports and their connections, for disks, and a reserve.
const OPEN_FILES_MAX: u64 = 4096;

/// Returns the time limit for the first answer of a hypervisor.
pub(crate) fn launch_timeout(plan: &Plan) -> Duration {
    let mut timeout = LAUNCH_TIMEOUT;
    if let Origin::File(mib) = plan.origin {
        timeout += Duration::from_secs(mib / LOAD_MIB_PER_S_MIN);
    }
    if plan.settling.is_some() {
        timeout += LAZY_LAUNCH_TIMEOUT;
    }
    timeout
}

/// Report of a guard to its launcher: the only line on its standard output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Report {
    Running,
    Failed(String),
}

/// Runs the hidden `guard` subcommand; `arguments` are those after `guard` on the command line. Call it first in the
/// process's main thread, before another thread or an async runtime starts, because the guard blocks signals for all
/// its threads.
pub fn run(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    let mut arguments = arguments.into_iter();
    let Some(first) = arguments.next() else {
        return fail("a guard needs the folder of its vm");
    };
    if first == kvm::PROBE_ARGUMENT {
        return kvm::run_stage(arguments.next().as_deref());
    }
    match guard(Path::new(&first)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(detail) => fail(&detail),
    }
}

fn fail(detail: &str) -> ExitCode {
    // The launcher may have ended, and there is no other receiver.
    let _ = send_report(&Report::Failed(detail.to_owned()));
    ExitCode::FAILURE
}

fn send_report(report: &Report) -> io::Result<()> {
    let mut line = serde_json::to_vec(report)?;
    line.push(b'\n');
    let mut stdout = io::stdout().lock();
    stdout.write_all(&line)?;
    stdout.flush()
}

/// Returns a function for `map_err` that names the step which has failed.
fn context(step: &'static str) -> impl Fn(io::Error) -> String {
    move |error| format!("{step}: {error}")
}

fn guard(dir: &Path) -> Result<(), String> {
    // From here on every path is relative: socket addresses are short, but the path of a data folder may be long.
    std::env::set_current_dir(dir).map_err(context("enter the folder of the vm"))?;
    let folder = Folder::new(PathBuf::from("."));
    let lock = folder
        .lock()
        .map_err(context("lock the folder of the vm"))?;
    let lock: Flock<File> = lock.ok_or("another guard already runs this vm")?;
    let plan = folder
        .plan()
        .map_err(|error| error.to_string())?
        .ok_or("there is no plan.json")?;

    let vm = dir.file_name().unwrap_or_default().to_string_lossy();
    let claim = match plan.origin {
        Origin::Host(_) => Claim::when_free(&vm),
        _ => Claim::take(&vm, LAST_GUARD_TIMEOUT)?,
    };

    let (reason, failure) = match isolate(&plan) {
        Ok(isolation) => supervise::supervise(&folder, &plan, isolation, &claim),
        Err(detail) => (ExitReason::LaunchFailed { detail }, None),
    };
    rights::take_pci_devices_back(&plan);

    let at_ms = now_ms();
    let since_ms = match folder.guard() {
        Ok(Some(record)) => record.since_ms,
        Ok(None) | Err(_) => at_ms,
    };
    let ran_ms = at_ms.saturating_sub(since_ms);
    let record = ExitRecord::new(plan.epoch, plan.run, reason.clone(), at_ms, ran_ms)
        .with_failure(failure, folder.last_exit());
    let written = folder
        .write_exit(&record)
        .map_err(context("write exit.json"));

    // Claim and lock are released after the record is written, so that the next run cannot begin before.
    drop(claim);
    drop(lock);
    written?;
    match reason {
        ExitReason::LaunchFailed { detail } => Err(detail),
        _ => Ok(()),
    }
}

/// Decodes a request and encodes it again.
pub(crate) fn reread_request(line: &[u8]) -> io::Result<Vec<u8>> {
    let request: control::GuardRequest = serde_json::from_slice(line)?;
    Ok(serde_json::to_vec(&request)?)
}

/// Rights of the hypervisor, and the reasons for confinement that this host does not offer.
struct Isolation {
    rights: Rights,
    shared_user: Option<String>,
    group: Result<PathBuf, String>,
}

/// Sets the limits that the hypervisor inherits, and chooses its rights. Confinement that the host does not offer is
/// reported instead of required.
fn isolate(plan: &Plan) -> Result<Isolation, String> {
    nix::sys::prctl::set_no_new_privs().map_err(|error| format!("set no_new_privs: {error}"))?;
    lower_limit(Resource::RLIMIT_CORE, 0).map_err(|error| format!("forbid core dumps: {error}"))?;
    lower_limit(Resource::RLIMIT_NOFILE, OPEN_FILES_MAX)
        .map_err(|error| format!("limit open files: {error}"))?;

    let group = plan.group.clone().and_then(enter_group);
    let (rights, shared_user) = rights::choose(plan);
    rights::allow_pci_devices(plan, &rights)?;
    Ok(Isolation {
        rights,
        shared_user,
        group,
    })
}

/// Sets the soft and the hard limit of a resource to `wanted`, or to the hard limit if that is lower.
fn lower_limit(resource: Resource, wanted: u64) -> nix::Result<()> {
    let (_, hard) = getrlimit(resource)?;
    let limit = hard.min(wanted);
    setrlimit(resource, limit, limit)
}

/// Moves the guard into a control group. The hypervisor inherits the group, so it never runs outside of it.
fn enter_group(group: PathBuf) -> Result<PathBuf, String> {
    // Zero means the writing process.
    std::fs::write(group.join("cgroup.procs"), "0").map_err(context("enter the control group"))?;
    Ok(group)
}
