//! Measures `tofu plan` for 100 VMs that exist and have no change.

use super::samples::{Goal, Results, Samples};
use super::{Request, fleet};
use anyhow::{Context, Result};
use serde_json::{Value, json};
use std::fs;
use std::process::Command;
use std::time::Instant;
use xtask::cluster::Cluster;
use xtask::{process, setup};

const VMS: u32 = 100;
const GOAL_S: f64 = 3.0;

/// Returns the seconds that a command takes, which has to succeed.
fn seconds_of(command: &mut Command) -> Result<f64> {
    let started = Instant::now();
    process::output(command)?;
    Ok(started.elapsed().as_secs_f64())
}

/// Returns the configuration of the VMs, and one with as many resources that OpenTofu plans without a provider.
fn configurations() -> [(&'static str, Value); 2] {
    let name = "vm-${count.index}";
    let vms = json!({
        "terraform": { "required_providers": { "blixard": { "source": "localhost/blixard/blixard" } } },
        "resource": { "blixard_vm": { "all": { "count": VMS, "name": name, "image": fleet::IMAGE, "start": false } } },
    });
    let built_in =
        json!({ "resource": { "terraform_data": { "all": { "count": VMS, "input": name } } } });
    [("vms", vms), ("built-in", built_in)]
}

pub(super) fn run(request: &Request) -> Result<Results> {
    let program = setup::from_conda_forge("opentofu", "tofu")?;
    let mut cluster = Cluster::new(request.binary, request.interrupt)?;
    fleet::start_voters(&mut cluster)?;

    let dir = cluster.dir();
    let plugins = dir.join("plugins").display().to_string();
    cluster.ask(1, &["provider", "install", "--dir", &plugins])?;
    let programs = request
        .binary
        .parent()
        .context("find the program's folder")?;
    let tofu = |folder: &str, arguments: &[&str]| {
        let mut command = Command::new(&program);
        command.args(arguments).current_dir(dir.join(folder));
        command.env_clear().env("HOME", dir).env("PATH", programs);
        command.env("BLIXARD_STATE_DIR", cluster.state_dir());
        command.env("BLIXARD_NODE_ADDR", cluster.registry(1));
        command
    };
    for (folder, configuration) in configurations() {
        fs::create_dir(dir.join(folder))?;
        fs::write(
            dir.join(folder).join("main.tf.json"),
            configuration.to_string(),
        )?;
        process::output(&mut tofu(folder, &["init", "-plugin-dir", &plugins]))?;
        process::output(&mut tofu(folder, &["apply", "-auto-approve"]))?;
    }
    let file = dir.join("vms.yaml").display().to_string();
    fs::write(&file, cluster.ask(1, &["export"])?)?;

    let [mut plan, mut built_in, mut dry_run] = [
        "`tofu plan` of 100 VMs",
        "`tofu plan` of 100 `terraform_data`",
        "`blixard apply --dry-run` of the same VMs",
    ]
    .map(|what| Samples::of(what, "s"));
    // With this flag, a plan that has changes fails.
    let arguments = ["plan", "-detailed-exitcode"];
    for _ in 0..request.runs {
        plan.add(seconds_of(&mut tofu("vms", &arguments))?);
        built_in.add(seconds_of(&mut tofu("built-in", &arguments))?);
        let mut apply = cluster.command_to(1, &["apply", "-f", &file, "--dry-run"]);
        dry_run.add(seconds_of(&mut apply)?);
    }
    cluster.shut_down()?;

    let goal = Goal::at_most("s for the plan", plan.median(), GOAL_S);
    Ok(Results {
        all: vec![plan, built_in, dry_run],
        goals: goal.into_iter().collect(),
    })
}
