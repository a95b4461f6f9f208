//! `cargo xtask schema`: tests the running control API against its OpenAPI document with schemathesis.
//!
//! schemathesis generates valid and invalid requests from docs/openapi.json. It sends them through `blixard api proxy`
//! to a cluster of real processes, and checks that the document allows each answer. `xtask/schema/schemathesis.toml`
//! selects the checks, and gives a reason for each exception. The same seed gives the same requests.

use crate::cluster::{self, Cluster, JoinMode, Profile};
use crate::interrupt::Interrupt;
use crate::process;
use crate::{setup, workspace_root};
use anyhow::{Context, Result, ensure};
use blixard_lab::KillOnDrop;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Seed of the requests, so that a failure can be repeated.
const SEED: &str = "20260114";
/// Number of generated requests of each kind per operation.
const EXAMPLES: &str = "25";
/// Capacity in the nodes' configuration, so that the requested vms fit on any host.
const CAPACITY: [(&str, &str); 3] = [
    ("BLIXARD_CAPACITY_VCPUS", "64"),
    ("BLIXARD_CAPACITY_MEMORY_MIB", "65536"),
    ("BLIXARD_CAPACITY_DISK_MIB", "1048576"),
];
/// Operations that remove nodes from the cluster.
const REMOVALS: [&str; 2] = ["/v1/cluster/leave", "/v1/nodes/{node}/remove"];
/// Size of the imported disk, in bytes.
const DISK_BYTES: usize = 1 << 20;

/// Tests the API against its document. Returns an error when an answer does not match it.
pub fn run() -> Result<()> {
    setup::install_missing(setup::SCHEMA)?;
    let program = schemathesis()?;
    let binary = cluster::blixard(Profile::Dev).context("build blixard")?;
    let interrupt = Interrupt::listen()?;
    // The operations that remove nodes run on a single node, which cannot be removed. All others run on three nodes.
    for (nodes, filter) in [(3, "--exclude-path"), (1, "--include-path")] {
        let mut cluster = Cluster::new(&binary, &interrupt)?;
        let result = check_api(&mut cluster, nodes, &program, filter);
        if result.is_err() {
            println!("{}", cluster.log_tails());
        }
        result.with_context(|| {
            format!("the API of a cluster of {nodes} does not match its document")
        })?;
        cluster.shut_down()?;
    }
    println!("schema: docs/openapi.json allows all answers");
    Ok(())
}

/// Installs schemathesis in a virtual environment below target/, with pinned versions, and returns its path.
fn schemathesis() -> Result<PathBuf> {
    let requirements = include_str!("../schema/requirements.txt");
    Ok(setup::from_pypi("schemathesis", requirements)?.join("schemathesis"))
}

fn check_api(cluster: &mut Cluster, nodes: u64, program: &Path, filter: &str) -> Result<()> {
    cluster.set("BLIXARD_HYPERVISOR", "fake");
    for (variable, value) in CAPACITY {
        cluster.set(variable, value);
    }
    cluster.start(1, &JoinMode::NewCluster)?;
    for id in 2..=nodes {
        cluster.start(id, &JoinMode::Peer(1))?;
    }
    cluster.wait_for_voters(1, nodes, nodes)?;
    prepare(cluster)?;
    let port = cluster.free_port()?;
    let mut command = cluster.command_to(
        1,
        &["api", "proxy", "--listen", &format!("127.0.0.1:{port}")],
    );
    let shown = process::shown(&command);
    let mut proxy = KillOnDrop(
        command
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .context("start the proxy")?,
    );
    let stdout = proxy
        .0
        .stdout
        .take()
        .context("the proxy's output was piped")?;
    let mut token = String::new();
    BufReader::new(stdout)
        .read_line(&mut token)
        .with_context(|| format!("read what `{shown}` prints"))?;
    ensure!(!token.trim().is_empty(), "`{shown}` ended without output");

    let root = workspace_root();
    let settings = root.join("xtask/schema");
    let mut schemathesis = Command::new(program);
    schemathesis
        .args(["--no-color", "--config-file"])
        .arg(settings.join("schemathesis.toml"))
        .arg("run")
        .arg(root.join("docs/openapi.json"))
        .args(["--url", &format!("http://127.0.0.1:{port}")])
        .args(["--seed", SEED, "--max-examples", EXAMPLES])
        .args(REMOVALS.iter().flat_map(|path| [filter, path]))
        // schemathesis stores its results in the working directory.
        .current_dir(cluster.dir())
        .env("SCHEMATHESIS_HOOKS", "hooks")
        .env("PYTHONPATH", &settings)
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env("BLIXARD_PROXY_TOKEN", token.trim())
        .stdin(Stdio::null());
    process::check(&mut schemathesis)
}

/// Creates an image and vms, so that requests can refer to them.
fn prepare(cluster: &mut Cluster) -> Result<()> {
    let disk = cluster.dir().join("disk.raw");
    let mut content = vec![0; DISK_BYTES];
    // A raw disk is recognised by this boot sector signature.
    content[510..512].copy_from_slice(&[0x55, 0xaa]);
    fs::write(&disk, content).context("write a disk")?;
    let disk = disk.to_str().context("a temporary path is not text")?;
    cluster.ask(1, &["image", "import", "--name", "tiny", disk])?;
    for name in ["web", "db"] {
        cluster.ask(1, &["vm", "create", name, "--image", "tiny"])?;
    }
    Ok(())
}
