//! `cargo xtask`: the development tasks of Blixard, one subcommand each.

// This program runs in a terminal and prints its progress there.
#![allow(clippy::print_stdout, clippy::print_stderr)]

use anyhow::Context;
use clap::{Parser, Subcommand};
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::ExitCode;
use xtask::{
    ci, demo, dist, fuzz, grafana, guest, pages, pictures, process, qemus, scenarios, service,
    setup, sim, site, tidy, workspace_root,
};

#[derive(Parser)]
#[command(
    name = "cargo xtask",
    about = "Development tasks of Blixard.",
    disable_help_subcommand = true
)]
struct Cli {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Build a tiny Linux guest for tests and the demo in target/guest: a kernel, an initramfs and a disk image.
    Guest {
        /// Build again with the newest packages, even when the last build is up to date.
        #[arg(long)]
        refresh: bool,
        /// Boot the guest in QEMU and check its console, its shell and its power button.
        #[arg(long)]
        check: bool,
    },
    /// Show Blixard in a minute: a cluster of three nodes, a boot, a live move and a failover.
    /// Installs missing tools and builds the program first.
    Demo {
        /// Also show logins, the guests' network, a snapshot, crashes of nodes, and a boot during a download.
        #[arg(long, conflicts_with_all = ["keep", "end"])]
        long: bool,
        /// Leave the cluster and its vm running, and print commands to try.
        #[arg(long)]
        keep: bool,
        /// End the cluster that an earlier demo left running in this folder, and delete its vms and files.
        #[arg(long, value_name = "DIR", conflicts_with = "keep")]
        end: Option<PathBuf>,
    },
    /// Run the lints, all tests without guests, and the demo; or only the tests of one crate. Installs missing tools.
    Test {
        /// Run only the tests of this crate that need no guests.
        #[arg(value_name = "CRATE")]
        name: Option<String>,
        /// Run only the tests of the crate with this word in their name, also those with guests.
        word: Option<String>,
    },
    /// Run a benchmark and print its results as a table. Without a name, list the benchmarks.
    #[command(disable_help_flag = true)]
    Bench {
        /// The name of a benchmark and its flags; `cargo xtask bench --help` lists them.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    /// Build a release in target/dist, and check it: packages, a tarball, an installer and signed checksums.
    Dist {
        /// Package the build that tests use. It saves minutes of build time, and is slower than a release.
        #[arg(long)]
        dev: bool,
    },
    /// Fuzz the decoders of outside bytes with libFuzzer. Inputs that break one are saved in target/fuzz/found.
    Fuzz {
        /// Only this target, a folder of fuzz/corpus; without it, all targets.
        target: Option<String>,
        /// Time for each target, in seconds.
        #[arg(long, value_name = "N", default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
        seconds: u32,
        /// Run only the input in this file.
        #[arg(long, value_name = "FILE", requires = "target")]
        input: Option<PathBuf>,
    },
    /// Simulate clusters from a seed, with crashes, torn writes, network cuts and wrong clocks. The same seed gives the
    /// same run.
    Sim(sim::Arguments),
    /// Test the control API against docs/openapi.json, with schemathesis and a cluster of real processes.
    Schema,
    /// Write docs/grafana-dashboard.json from the list of metrics.
    Grafana,
    /// Build each earlier release from the git history, and upgrade a cluster of it to this version under load.
    Upgrade,
    /// Build a Debian cloud image from packages, and boot it, the Debian installer, GRUB, iPXE and Memtest86+. Import a
    /// disk on XFS. Needs root.
    Boot,
    /// Build a Debian cloud image from packages, and test `run`, `vm ssh`, `vm exec` and `vm cp` with it. Needs root.
    Access,
    /// Build a Debian cloud image from packages, and test its cards in a LAN. Needs root.
    Networks,
    /// Copy files from attached backups and snapshots in a Debian guest, while their sources fail. Needs root.
    SingleFiles,
    /// Run containers that umoci has built, from Debian's registry with tokens. Needs root and Debian.
    Containers,
    /// Run PostgreSQL and Redis from images, with an update and the loss of a host. Needs root and Debian.
    Databases,
    /// Reach two tiny guests with Ansible, through the output of `blixard inventory`. Needs root.
    Ansible,
    /// Test single sign-on against a real identity provider, and keys that expire. Needs root.
    SignOn,
    /// Test the provider with real OpenTofu. Needs root.
    Opentofu,
    /// Test snapshots and backups with killed processes, full disks and two S3 servers. Needs root.
    Backups,
    /// Test replicas and failovers with killed processes and full disks. Needs root.
    Replicas,
    /// Test replicas and restores on a host that loses its power. Needs root.
    Power,
    /// Test imported VMs, CDs, Secure Boot and the TPM with Debian guests. Needs root.
    Hardware,
    /// Run the matrix of hosts: four versions of QEMU, moves between them, other firmware, KVM and AppArmor. Needs root
    /// and Debian.
    Hosts,
    /// Check the JavaScript of the web dashboard with ESLint and tsc.
    Pages,
    /// Take the pictures of the manual and the README from the dashboard of a real cluster. Needs root.
    Pictures {
        /// Use this build of blixard. Without it, a development build is made.
        #[arg(long, value_name = "FILE")]
        program: Option<PathBuf>,
    },
    /// Build the manual as a site with search in target/site, and check its links.
    Site {
        /// Take the reference of the commands from this build of blixard. Without it, a development build is made.
        #[arg(long, value_name = "FILE")]
        program: Option<PathBuf>,
    },
    /// Run the commands of docs/tutorial.md on three hosts and a laptop, made of namespaces. Needs root and Debian.
    Tutorial {
        /// Package this build of blixard. Without it, a development build is made.
        #[arg(long, value_name = "FILE")]
        program: Option<PathBuf>,
    },
    /// Add and upgrade hosts over ssh, on hosts made of namespaces. Needs root and Debian.
    Provision,
    /// Test ARM guests, and the package for ARM64 on an emulated host with KVM. Needs root and Debian.
    Arm,
    /// Lint the client for macOS, and use the same build on Linux. Needs root.
    Client,
    /// Test the package under systemd in a Debian guest: installation, upgrade, reboot, removal and purge. Needs root.
    Service {
        /// Debian release of the guest.
        #[arg(long, default_value = service::RELEASE, value_parser = ["bookworm", "trixie"])]
        release: String,
    },
    /// Install the tools that the other tasks need (QEMU and a few more). Prints each command before it runs.
    Setup,
    /// Run the gate, which every change must pass: `cargo xtask test`, then the main promises with real guests. Or run
    /// the deep checks.
    Ci(ci::Arguments),
    /// Check the rules that the compiler cannot enforce: dependencies between crates and modules, names, sizes,
    /// licences.
    Tidy,
}

fn main() -> ExitCode {
    exit_code(match Cli::parse().task {
        Task::Guest { refresh, check } => {
            guest::run(refresh, check).and_then(|()| guest::archive::provide_for_tests())
        }
        Task::Demo { end: Some(dir), .. } => demo::end(&dir),
        Task::Demo { keep: true, .. } => demo::keep(),
        Task::Demo { long: true, .. } => demo::run(demo::Length::Long),
        Task::Demo { .. } => demo::run(demo::Length::Short),
        Task::Test { name: None, .. } => ci::test(),
        Task::Test {
            name: Some(name),
            word,
        } => ci::test_crate(&name, word.as_deref()),
        Task::Bench { arguments } => bench(&arguments),
        Task::Dist { dev } => dist::run(dev),
        Task::Fuzz {
            target,
            seconds,
            input,
        } => fuzz::run(&fuzz::Request {
            target: target.as_deref(),
            seconds,
            input: input.as_deref(),
        }),
        Task::Schema => ci::run_only(&["schema"]),
        Task::Grafana => grafana::run(),
        Task::Boot => ci::run_only(&["boot"]),
        Task::Access => ci::run_only(&["access"]),
        Task::Networks => ci::run_only(&["networks"]),
        Task::SingleFiles => ci::run_only(&["single-files"]),
        Task::Containers => ci::run_only(&["containers"]),
        Task::Databases => ci::run_only(&["databases"]),
        Task::Ansible => ci::run_only(&["ansible"]),
        Task::SignOn => ci::run_only(&["sign-on"]),
        Task::Opentofu => ci::run_only(&["opentofu"]),
        Task::Backups => ci::run_only(&["backups"]),
        Task::Site { program } => site::run(program),
        Task::Pages => pages::run(),
        Task::Pictures { program } => pictures::run(program),
        Task::Hardware => ci::run_only(&["hardware"]),
        Task::Replicas => ci::run_only(&["replicas"]),
        Task::Power => ci::run_only(&["power"]),
        Task::Tutorial { program } => scenarios::tutorial::run(program),
        Task::Provision => ci::run_only(&["provision"]),
        Task::Arm => ci::run_only(&["arm-guests", "arm-host"]),
        Task::Client => ci::run_only(&["client"]),
        Task::Service { release } => service::run(&release),
        Task::Upgrade => ci::run_only(&["upgrade"]),
        Task::Sim(arguments) => sim::run(&arguments),
        Task::Setup => setup::install_missing(&setup::ALL_TOOLS.concat())
            .and_then(|()| qemus::Qemu::V7_2.install().map(drop)),
        Task::Ci(arguments) => ci::run(&arguments),
        Task::Hosts => ci::run_matrix_of_hosts(),
        Task::Tidy => tidy::run(&workspace_root()),
    })
}

/// Replaces this process by the build and the run of the benchmarks. They are a crate of their own, so that the other
/// tasks do not compile them.
fn bench(arguments: &[OsString]) -> anyhow::Result<()> {
    let mut cargo = process::cargo();
    cargo.args(["run", "--quiet", "--profile=xtask", "--package=bench", "--"]);
    // This returns only if cargo does not start.
    let error = cargo.args(arguments).exec();
    Err(error).context("start cargo")
}

fn exit_code(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}
