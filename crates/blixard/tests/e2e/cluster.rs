//! The cluster of an end-to-end test. The lab runs its nodes.
//!
//! This module adds what only a test needs: the test's environment, faults of the network, and waits that panic. The
//! nodes have the numbers 1 to n.

use std::path::PathBuf;
use std::process::Command;

use blixard_core::GroupName;
use blixard_hypervisor::PermitFile;
use blixard_lab::cluster::{self as lab_cluster, JoinMode, Pace, Wait};
use blixard_lab::{Cut, Family, Firewall, Host, Lab, Link, Segment};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::guests;
use crate::http_client::{self, HttpResponse};
use crate::open_clients::OpenClients;
use crate::program::{CommandResult, Exit, PROGRAM, TIMEOUT, TestEnv, as_text, eventually};

/// Configuration of a test cluster.
#[derive(Clone, Copy)]
pub(crate) struct Plan {
    /// Number of nodes.
    pub(crate) nodes: usize,
    /// `qemu` or `fake`.
    pub(crate) hypervisor: &'static str,
    /// Address that the nodes listen on.
    pub(crate) host: &'static str,
    /// Environment variables of the nodes.
    pub(crate) environment: &'static [(&'static str, &'static str)],
}

impl Plan {
    /// Nodes with the fake driver, without real guests.
    pub(crate) fn fake(nodes: usize) -> Self {
        Self {
            nodes,
            hypervisor: "fake",
            host: "127.0.0.1",
            environment: &[],
        }
    }

    /// Nodes that run guests under QEMU.
    pub(crate) fn qemu(nodes: usize) -> Self {
        Self {
            hypervisor: "qemu",
            ..Self::fake(nodes)
        }
    }
}

/// Nodes 1 to n. Dropping this value kills them and their guests.
pub(crate) struct Cluster {
    pub(crate) env: TestEnv,
    pub(crate) open_clients: OpenClients,
    plan: Plan,
    nodes: lab_cluster::Cluster,
    lab: Option<Lab>,
}

/// Port of nodes that have a host of their own.
const LAB_PORT: u16 = 7000;
const NEEDS_LAB: &str = "only a cluster in a lab has hosts of its own";

impl Cluster {
    fn without_nodes(plan: Plan, lab: Option<Lab>) -> Self {
        let env = TestEnv::new().with_host_numbers();
        Self {
            nodes: lab_cluster::Cluster::new(env.dir(), "data"),
            env,
            open_clients: OpenClients::default(),
            plan,
            lab,
        }
    }

    /// Prepares addresses for the nodes, and starts none.
    pub(crate) fn planned(plan: Plan) -> Self {
        let mut cluster = Self::without_nodes(plan, None);
        for id in 1..=plan.nodes {
            cluster.place(id);
        }
        cluster
    }

    fn place(&mut self, id: usize) {
        let ip = self.plan.host.parse().unwrap();
        self.nodes.place(id as u64, ip).unwrap();
    }

    fn place_on_host(&mut self, id: usize, host: Host) {
        let lab = self.lab.as_ref().expect(NEEDS_LAB);
        self.nodes
            .place_on_host(id as u64, lab, host, LAB_PORT)
            .unwrap();
    }

    /// Starts a complete cluster. Each node has a host of its own, which tests can disconnect.
    pub(crate) fn in_lab(plan: Plan) -> Self {
        let mut lab = Lab::new().unwrap();
        let lan = lab.segment(Family::V4).unwrap();
        let hosts: Vec<Host> = (0..plan.nodes)
            .map(|_| lab.host(lan, Link::default()).unwrap())
            .collect();
        Self::on_hosts(plan, lab, &hosts).started()
    }

    /// Prepares nodes on these hosts of a lab, in this order, and starts none.
    pub(crate) fn on_hosts(plan: Plan, lab: Lab, hosts: &[Host]) -> Self {
        let mut cluster = Self::without_nodes(plan, Some(lab));
        for (id, host) in (1..).zip(hosts) {
            cluster.place_on_host(id, *host);
        }
        cluster
    }

    /// Runs `act` on the host of a node.
    pub(crate) fn on_host<T: Send>(&self, id: usize, act: impl FnOnce() -> T + Send) -> T {
        self.nodes.on_host(id as u64, act).unwrap()
    }

    /// Runs `act` on a host of the lab that has no node.
    pub(crate) fn on_lab_host<T: Send>(&self, host: Host, act: impl FnOnce() -> T + Send) -> T {
        self.lab.as_ref().unwrap().on(host, act).unwrap()
    }

    pub(crate) fn cut(&self, id: usize, way: Cut) {
        let (lab, host) = self.host(id);
        lab.cut(host, way).unwrap();
    }

    pub(crate) fn heal(&self, id: usize) {
        let (lab, host) = self.host(id);
        lab.heal(host).unwrap();
    }

    /// Puts a firewall in front of a node's host.
    pub(crate) fn set_firewall(&self, id: usize, firewall: Firewall) {
        let (lab, host) = self.host(id);
        lab.set_firewall(host, firewall).unwrap();
    }

    /// Removes that firewall.
    pub(crate) fn remove_firewall(&self, id: usize) {
        let (lab, host) = self.host(id);
        lab.remove_firewall(host).unwrap();
    }

    /// Connects or disconnects the network cable of a node's host.
    pub(crate) fn set_link_up(&self, id: usize, is_up: bool) {
        self.open_clients.close(id);
        let (lab, host) = self.host(id);
        lab.set_link_up(host, is_up).unwrap();
    }

    /// Returns the bytes that a node's host has received over its link.
    pub(crate) fn received_bytes(&self, id: usize) -> u64 {
        let (lab, host) = self.host(id);
        lab.received_bytes(host).unwrap()
    }

    /// Gives the host of a node a slow uplink with a large buffer.
    pub(crate) fn limit_uplink(&self, id: usize, rate_mbit: u32) {
        let (lab, host) = self.host(id);
        lab.limit_uplink(host, rate_mbit).unwrap();
    }

    /// Gives the host of a node new addresses, as if it moved to another network.
    pub(crate) fn renumber(&mut self, id: usize) {
        self.open_clients.close(id);
        let (_, host) = self.host(id);
        self.lab.as_mut().expect(NEEDS_LAB).renumber(host).unwrap();
        self.place_on_host(id, host);
    }

    /// Lets a node that does not run start on a new host the next time.
    pub(crate) fn change_host(&mut self, id: usize, segment: Segment) {
        let lab = self.lab.as_mut().expect(NEEDS_LAB);
        let host = lab.host(segment, Link::default()).unwrap();
        self.place_on_host(id, host);
    }

    /// Returns the lab and the host of a node.
    fn host(&self, id: usize) -> (&Lab, Host) {
        let lab = self.lab.as_ref().expect(NEEDS_LAB);
        (lab, self.nodes.host(id as u64).expect(NEEDS_LAB))
    }

    /// Starts a cluster, and waits until all nodes are ready and the voters are elected.
    pub(crate) fn start(plan: Plan) -> Self {
        Self::planned(plan).started()
    }

    /// Starts all nodes, and waits until the cluster is complete.
    pub(crate) fn started(mut self) -> Self {
        self.spawn(1);
        self.wait_ready(1);
        for id in 2..=self.plan.nodes {
            self.spawn(id);
        }
        self.wait_complete();
        self
    }

    /// Starts a complete cluster with an image named `disk`, from which tests create VMs.
    pub(crate) fn with_disk(plan: Plan) -> Self {
        let cluster = Self::start(plan);
        cluster.import_disk();
        cluster
    }

    /// Imports the image `disk`.
    pub(crate) fn import_disk(&self) {
        let mut disk = vec![0; 1 << 20];
        disk[510..512].copy_from_slice(&[0x55, 0xaa]);
        let disk = self.env.write("disk.raw", disk);
        self.run(1, &["image", "import", "--name", "disk", &disk])
            .succeeds();
    }

    /// Prepares one more node, and returns its number. The node counts as part of the cluster, but does not run yet.
    pub(crate) fn add_node(&mut self) -> usize {
        self.plan.nodes += 1;
        self.place(self.plan.nodes);
        self.plan.nodes
    }

    /// Forgets the last node, which must have ended and been removed from the cluster.
    pub(crate) fn remove_last(&mut self) {
        self.nodes.remove(self.plan.nodes as u64).unwrap();
        self.plan.nodes -= 1;
    }

    /// Returns the number of nodes that the cluster should have.
    pub(crate) fn size(&self) -> usize {
        self.plan.nodes
    }

    pub(crate) fn address(&self, id: usize) -> &str {
        self.nodes.address(id as u64).unwrap()
    }

    /// Returns the address of a node's public HTTP endpoint.
    pub(crate) fn http_address(&self, id: usize) -> &str {
        self.nodes.http_address(id as u64).unwrap()
    }

    pub(crate) fn data_dir(&self, id: usize) -> PathBuf {
        self.nodes.data_dir(id as u64)
    }

    pub(crate) fn registry(&self, id: usize) -> String {
        as_text(&self.nodes.registry(id as u64)).to_owned()
    }

    /// Starts a node as a user does. All nodes but the first name the first as their peer.
    pub(crate) fn spawn(&mut self, id: usize) {
        self.spawn_with(id, &[], &[]);
    }

    /// Starts a node with additional arguments and environment variables.
    pub(crate) fn spawn_with(
        &mut self,
        id: usize,
        arguments: &[&str],
        environment: &[(&str, &str)],
    ) {
        self.spawn_program(PROGRAM, id, arguments, environment);
    }

    /// Starts a node with any build of the program.
    pub(crate) fn spawn_program(
        &mut self,
        program: &str,
        id: usize,
        arguments: &[&str],
        environment: &[(&str, &str)],
    ) {
        self.open_clients.close(id);
        let join_mode = match id {
            1 => JoinMode::NewCluster,
            _ => JoinMode::Peer(1),
        };
        let flags = self.nodes.flags(id as u64, &join_mode).unwrap();

        let mut command = self.env.command_of(program, &[]);
        command.args(flags.hypervisor(self.plan.hypervisor).arguments(arguments));
        // Only the tests for port mapping turn it on.
        command.env("BLIXARD_ENABLE_PORT_MAPPING", "false");
        command.env("BLIXARD_ROUTER_ALLOW", crate::observer::OBSERVER);
        self.spawn_command(id, command, environment);
    }

    /// Starts a relay on the host of a node, instead of the node.
    pub(crate) fn spawn_relay(&mut self, id: usize, arguments: &[&str]) {
        let mut command = self.env.command(&["relay"]);
        command.args(arguments);
        self.spawn_command(id, command, &[]);
    }

    /// Starts the process of a node. The variables of this start override those of the plan.
    fn spawn_command(&mut self, id: usize, mut command: Command, environment: &[(&str, &str)]) {
        command
            .envs(self.plan.environment.iter().copied())
            .envs(environment.iter().copied());
        self.nodes.spawn(id as u64, command).unwrap();
    }

    pub(crate) fn log(&self, id: usize) -> String {
        self.nodes.log(id as u64)
    }

    pub(crate) fn http(&self, id: usize, path: &str) -> Option<HttpResponse> {
        let address = self.http_address(id);
        self.on_host(id, || http_client::get(address, path))
    }

    /// Waits until a node reports that it is ready.
    #[track_caller]
    pub(crate) fn wait_ready(&mut self, id: usize) {
        eventually(&format!("readiness of node {id}"), || {
            let response = self.http(id, "/readyz")?;
            (response.status == 200).then_some(())
        });
        let status = self.nodes.exit_status(id as u64).unwrap();
        assert_eq!(status, None, "node {id} has ended");
    }

    /// Waits until every node answers, and the expected number of nodes votes.
    #[track_caller]
    pub(crate) fn wait_complete(&mut self) {
        for id in 1..=self.plan.nodes {
            self.wait_ready(id);
        }
        // Of two nodes only one votes. With two votes, the loss of either node would stop the cluster.
        let expected_voters = if self.plan.nodes < 3 { 1 } else { 3 };
        eventually("a complete cluster", || {
            let status = json!(self.look(1, async |client| client.cluster(false).await)?);
            let nodes = status["nodes"].as_array()?;
            let ready = nodes.iter().filter(|node| node["state"] == "ready").count();
            let voters = nodes
                .iter()
                .filter(|node| node["role"] == "voter" || node["role"] == "leader")
                .count();
            let is_settled = status["voters_changing"] == false;
            let has_reports = !nodes.iter().any(|node| self.owes_host_report(node));
            (ready == self.plan.nodes && voters == expected_voters && is_settled && has_reports)
                .then_some(())
        });
    }

    /// Returns true if a node of the cluster's status has yet to report what its host can run.
    fn owes_host_report(&self, node: &Value) -> bool {
        // Nodes have names from the feature level at which they report. A witness has no capacity.
        let will_report = self.plan.hypervisor == "qemu"
            && node["version"] == env!("CARGO_PKG_VERSION")
            && node["name"].is_string()
            && node["capacity"] != json!(blixard_core::Resources::default());
        will_report && node["hypervisor"].is_null()
    }

    /// Runs a command that contacts this node.
    pub(crate) fn run(&self, id: usize, arguments: &[&str]) -> CommandResult {
        let env = &self.env;
        let registry = self.registry(id);
        self.on_host(id, || {
            env.run(&[arguments, &["--addr", &registry]].concat())
        })
    }

    /// Runs a command that contacts no node, on the host of this node.
    pub(crate) fn run_without_node(&self, id: usize, arguments: &[&str]) -> CommandResult {
        self.on_host(id, || self.env.run(arguments))
    }

    /// Runs a command that contacts this node, and returns its output as JSON. Returns `None` if it failed.
    pub(crate) fn ask(&self, id: usize, arguments: &[&str]) -> Option<Value> {
        let result = self.run(id, &[arguments, &["-o", "json"]].concat());
        if !result.is_success() {
            return None;
        }
        Some(result.json())
    }

    /// Returns the cluster's state from the leader, through this node.
    pub(crate) fn status(&self, id: usize) -> Option<Value> {
        self.ask(id, &["cluster", "status"])
    }

    /// Returns the leader that this node knows.
    pub(crate) fn leader_seen_by(&self, id: usize) -> Option<usize> {
        let status = self.look(id, async |client| client.cluster(true).await)?;
        Some(status.leader?.0 as usize)
    }

    /// Returns a VM with the fields of `vm status`.
    pub(crate) fn vm(&self, id: usize, name: &str) -> Option<Value> {
        self.look(id, async |client| {
            let vm = client.vm(&name.parse().unwrap()).await?;
            let mut view = json!(vm);
            if !vm.options.replicas.is_empty() {
                view["replica_status"] = json!(client.replicas(&GroupName::Vm(vm.name)).await?);
            }
            Ok(view)
        })
    }

    /// Waits until a VM meets a condition.
    #[track_caller]
    pub(crate) fn wait_for_vm(
        &self,
        id: usize,
        name: &str,
        what: &str,
        condition: impl Fn(&Value) -> bool,
    ) -> Value {
        let mut wait = Wait::begin(TIMEOUT, Pace::Sparing);
        loop {
            match self.vm(id, name) {
                Some(view) if condition(&view) => return view,
                view => assert!(wait.pause(), "vm {name} did not become {what}: {view:?}"),
            }
        }
    }

    /// Sends a signal to a node.
    pub(crate) fn signal(&self, id: usize, signal: Signal) {
        self.nodes.signal(id as u64, signal).unwrap();
        self.open_clients.close(id);
    }

    /// Kills nodes without warning, all at the same time, as a power cut would.
    pub(crate) fn kill(&mut self, ids: &[usize]) {
        let numbers = Vec::from_iter(ids.iter().map(|&id| id as u64));
        self.nodes.kill(&numbers).unwrap();
        for &id in ids {
            self.open_clients.close(id);
        }
    }

    /// Returns the exit code of a node if it has ended.
    pub(crate) fn has_ended(&mut self, id: usize) -> Option<Option<Exit>> {
        let status = self.nodes.exit_status(id as u64).unwrap()?;
        Some(Exit::of(status))
    }

    /// Waits until a node has ended, by itself or by a signal, and returns its exit code.
    #[track_caller]
    pub(crate) fn ends(&mut self, id: usize) -> Option<Exit> {
        let status = eventually(&format!("the end of node {id}"), || {
            self.nodes.collect_end(id as u64).unwrap()
        });
        Exit::of(status)
    }

    /// Waits until all nodes have applied the same log entries, and returns the digest of their state.
    #[track_caller]
    pub(crate) fn agreed_digest(&self) -> String {
        eventually("the same state on all nodes", || {
            let mut states = Vec::new();
            for id in 1..=self.plan.nodes {
                let view = self.look(id, async |client| client.cluster(true).await)?;
                states.push((view.applied, view.state_digest.to_string()));
            }

            // Nodes may lag behind, but those with the same log entries must never differ.
            for (applied, digest) in &states {
                for (other_applied, other_digest) in &states {
                    assert!(
                        applied != other_applied || digest == other_digest,
                        "the replicas differ: {states:?}"
                    );
                }
            }

            if states.iter().any(|state| *state != states[0]) {
                return None;
            }
            let (_, digest) = states.swap_remove(0);
            Some(digest)
        })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // The nodes end first, because a node would restart a killed guest.
        self.nodes.kill_all();
        for id in self.nodes.ids() {
            let data_dir = self.nodes.data_dir(id);
            guests::kill_guests(&data_dir);
            // Only a node with protected VMs has this file, which is outside of its data directory.
            if let Ok(permit) = PermitFile::of(&data_dir) {
                let _ = std::fs::remove_file(permit.path());
            }
        }

        if std::thread::panicking() {
            print!("{}", self.nodes.log_report());
        }
    }
}
