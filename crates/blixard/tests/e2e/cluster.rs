//! A cluster of node processes that tests can kill and restart.

use std::fs::File;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Instant;

use blixard_core::GroupName;
use blixard_hypervisor::PermitFile;
use blixard_lab::{Cut, Family, Firewall, Host, Lab, Link, Segment};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::guests;
use crate::http_client::{self, HttpResponse};
use crate::node_log;
use crate::open_clients::OpenClients;
use crate::program::{
    CommandResult, PROGRAM, TIMEOUT, TestEnv, as_text, eventually, free_port, rest_after, signal,
};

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

struct Member {
    address: String,
    http: String,
    /// Host in the lab, if the cluster runs in one.
    host: Option<Host>,
    child: Option<Child>,
}

impl Member {
    fn on(lab: &Lab, host: Host) -> Self {
        let address = lab
            .ipv4(host)
            .map(IpAddr::from)
            .or_else(|_| lab.ipv6(host).map(IpAddr::from))
            .unwrap();
        let at = |port: u16| SocketAddr::new(address, port).to_string();
        Self {
            address: at(LAB_PORT),
            http: at(LAB_PORT + 1000),
            host: Some(host),
            child: None,
        }
    }
}

/// Nodes 1 to n. Dropping this value kills them and their guests.
pub(crate) struct Cluster {
    pub(crate) env: TestEnv,
    pub(crate) open_clients: OpenClients,
    plan: Plan,
    members: Vec<Member>,
    lab: Option<Lab>,
}

/// Port of nodes that have a host of their own.
const LAB_PORT: u16 = 7000;

impl Cluster {
    /// Prepares addresses for the nodes, and starts none.
    pub(crate) fn planned(plan: Plan) -> Self {
        let member = |_| {
            let port = free_port(plan.host);
            let at = |port: u16| SocketAddr::new(plan.host.parse().unwrap(), port).to_string();
            Member {
                address: at(port),
                http: at(port + 1000),
                host: None,
                child: None,
            }
        };
        Self {
            env: TestEnv::new().with_host_numbers(),
            open_clients: OpenClients::default(),
            plan,
            members: (0..plan.nodes).map(member).collect(),
            lab: None,
        }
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
        let members = hosts.iter().map(|host| Member::on(&lab, *host)).collect();
        Self {
            env: TestEnv::new().with_host_numbers(),
            open_clients: OpenClients::default(),
            plan,
            members,
            lab: Some(lab),
        }
    }

    /// Runs `act` on the host of a node.
    pub(crate) fn on_host<T: Send>(&self, id: usize, act: impl FnOnce() -> T + Send) -> T {
        match (&self.lab, self.member(id).host) {
            (Some(lab), Some(host)) => lab.on(host, act).unwrap(),
            _ => act(),
        }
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
        let member = &mut self.members[id - 1];
        let (lab, host) = self
            .lab
            .as_mut()
            .zip(member.host)
            .expect("only a cluster in a lab has hosts of its own");
        lab.renumber(host).unwrap();
        *member = Member {
            child: member.child.take(),
            ..Member::on(lab, host)
        };
    }

    /// Lets a node that does not run start on a new host the next time.
    pub(crate) fn change_host(&mut self, id: usize, segment: Segment) {
        let lab = self
            .lab
            .as_mut()
            .expect("only a cluster in a lab has hosts of its own");
        let host = lab.host(segment, Link::default()).unwrap();
        self.members[id - 1] = Member::on(lab, host);
    }

    /// Returns the lab and the host of a node.
    fn host(&self, id: usize) -> (&Lab, Host) {
        let both = self.lab.as_ref().zip(self.member(id).host);
        both.expect("only a cluster in a lab has hosts of its own")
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

    /// Starts a complete cluster with an image named `disk`, from which tests create vms.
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
            .ends_with(0);
    }

    /// Prepares one more node, and returns its number. The node counts as part of the cluster, but does not run yet.
    pub(crate) fn add_node(&mut self) -> usize {
        let mut more = Self::planned(Plan {
            nodes: 1,
            ..self.plan
        });
        self.members.append(&mut more.members);
        self.plan.nodes += 1;
        self.plan.nodes
    }

    /// Forgets the last node, which must have ended and been removed from the cluster.
    pub(crate) fn remove_last(&mut self) {
        let id = self.plan.nodes;
        assert!(
            self.members
                .pop()
                .is_some_and(|member| member.child.is_none()),
            "node {id} runs"
        );
        std::fs::remove_dir_all(self.data_dir(id)).unwrap();
        self.plan.nodes -= 1;
    }

    /// Returns the number of nodes that the cluster should have.
    pub(crate) fn size(&self) -> usize {
        self.plan.nodes
    }

    fn member(&self, id: usize) -> &Member {
        &self.members[id - 1]
    }

    pub(crate) fn address(&self, id: usize) -> &str {
        &self.member(id).address
    }

    /// Returns the address of a node's public HTTP endpoint.
    pub(crate) fn http_address(&self, id: usize) -> &str {
        &self.member(id).http
    }

    pub(crate) fn data_dir(&self, id: usize) -> PathBuf {
        self.env.path(&format!("data{id}"))
    }

    pub(crate) fn registry(&self, id: usize) -> String {
        as_text(&self.data_dir(id).join(format!("node-{id}-registry.json"))).to_owned()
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
        let number = id.to_string();
        let data_dir = self.data_dir(id);
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path(id))
            .unwrap();
        let mut command = self.env.command_of(program, &["node"]);
        let defaults = [
            ("--id", number.as_str()),
            ("--bind", self.address(id)),
            ("--data-dir", as_text(&data_dir)),
            ("--hypervisor", self.plan.hypervisor),
        ];
        for (name, value) in defaults
            .into_iter()
            .filter(|(name, _)| !arguments.contains(name))
        {
            command.args([name, value]);
        }
        if id > 1 && !arguments.contains(&"--join") && !arguments.contains(&"--peers") {
            command.args(["--peers", self.address(1)]);
        }
        // Only the tests for port mapping turn it on.
        command.env("BLIXARD_ENABLE_PORT_MAPPING", "false");
        command.env("BLIXARD_ROUTER_ALLOW", crate::observer::OBSERVER);
        command
            .args(arguments)
            .envs(self.plan.environment.iter().copied())
            .envs(environment.iter().copied());
        command.stdout(Stdio::null()).stderr(log);
        let child = self.on_host(id, || command.spawn().unwrap());
        self.members[id - 1].child = Some(child);
    }

    /// Starts a relay on the host of a node, instead of the node.
    pub(crate) fn spawn_relay(&mut self, id: usize, arguments: &[&str]) {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path(id))
            .unwrap();
        let mut command = self.env.command(&["relay"]);
        command
            .args(arguments)
            .envs(self.plan.environment.iter().copied())
            .stdout(Stdio::null())
            .stderr(log);
        let child = self.on_host(id, || command.spawn().unwrap());
        self.members[id - 1].child = Some(child);
    }

    fn log_path(&self, id: usize) -> PathBuf {
        self.env.path(&format!("node-{id}.log"))
    }

    pub(crate) fn log(&self, id: usize) -> String {
        std::fs::read_to_string(self.log_path(id)).unwrap_or_default()
    }

    pub(crate) fn http(&self, id: usize, path: &str) -> Option<HttpResponse> {
        let http = &self.member(id).http;
        self.on_host(id, || http_client::get(http, path))
    }

    /// Waits until a node reports that it is ready.
    #[track_caller]
    pub(crate) fn wait_ready(&mut self, id: usize) {
        let ready = || {
            self.http(id, "/readyz")
                .filter(|answer| answer.status == 200)
                .map(drop)
        };
        eventually(&format!("readiness of node {id}"), ready);
        let ended = self.members[id - 1]
            .child
            .as_mut()
            .unwrap()
            .try_wait()
            .unwrap();
        assert_eq!(ended, None, "node {id} has ended");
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
            let settled = status["voters_changing"] == false;
            let has_reports = !nodes.iter().any(|node| self.tries_its_host(node));
            (ready == self.plan.nodes && voters == expected_voters && settled && has_reports)
                .then_some(())
        });
    }

    /// Whether a node of the cluster's status has yet to report what its host can run.
    fn tries_its_host(&self, node: &Value) -> bool {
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
        let ran = self.run(id, &[arguments, &["-o", "json"]].concat());
        (ran.code == 0).then(|| ran.json())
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

    /// Returns a vm with the fields of `vm status`.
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

    /// Waits until a vm meets a condition.
    #[track_caller]
    pub(crate) fn wait_for_vm(
        &self,
        id: usize,
        name: &str,
        what: &str,
        is: impl Fn(&Value) -> bool,
    ) -> Value {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let check_started = Instant::now();
            let view = self.vm(id, name);
            match view {
                Some(view) if is(&view) => return view,
                view => assert!(
                    Instant::now() < deadline,
                    "vm {name} did not become {what}: {view:?}"
                ),
            }
            rest_after(check_started);
        }
    }

    /// Sends a signal to a node.
    pub(crate) fn signal(&self, id: usize, what: Signal) {
        signal(self.member(id).child.as_ref().expect("it runs"), what);
        self.open_clients.close(id);
    }

    /// Kills nodes without warning, all at the same time, as a power cut would.
    pub(crate) fn kill(&mut self, ids: &[usize]) {
        for &id in ids {
            self.signal(id, Signal::SIGKILL);
        }
        for &id in ids {
            self.members[id - 1].child.take().unwrap().wait().unwrap();
        }
    }

    /// Returns the exit code of a node if it has ended.
    pub(crate) fn has_ended(&mut self, id: usize) -> Option<Option<i32>> {
        let child = self.members[id - 1].child.as_mut().expect("it was started");
        child.try_wait().unwrap().map(|status| status.code())
    }

    /// Waits until a node has ended, by itself or by a signal, and returns its exit code.
    #[track_caller]
    pub(crate) fn ends(&mut self, id: usize) -> Option<i32> {
        let child = self.members[id - 1].child.as_mut().unwrap();
        let status = eventually(&format!("the end of node {id}"), || {
            child.try_wait().unwrap()
        });
        self.members[id - 1].child = None;
        status.code()
    }

    /// Waits until all nodes have applied the same log entries, and returns the digest of their state.
    #[track_caller]
    pub(crate) fn agreed_digest(&self) -> String {
        eventually("the same state on all nodes", || {
            let seen: Option<Vec<(u64, String)>> = (1..=self.plan.nodes)
                .map(|id| {
                    let view = self.look(id, async |client| client.cluster(true).await);
                    view.map(|view| (view.applied, view.state_digest.to_string()))
                })
                .collect();
            let seen = seen?;
            for (applied, digest) in &seen {
                for (other_applied, other) in &seen {
                    assert!(
                        applied != other_applied || digest == other,
                        "the replicas differ: {seen:?}"
                    );
                }
            }
            seen.iter()
                .all(|one| *one == seen[0])
                .then(|| seen[0].1.clone())
        })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for member in &mut self.members {
            if let Some(child) = &mut member.child {
                // The node may have ended already. SIGKILL also ends a stopped process.
                let _ = child.kill();
                let _ = child.wait();
            }
        }
        for id in 1..=self.members.len() {
            guests::kill_guests(&self.data_dir(id));
            // Only a node with protected VMs has this file, which is outside of its data directory.
            let _ = PermitFile::of(&self.data_dir(id))
                .and_then(|file| std::fs::remove_file(file.path()));
        }
        if std::thread::panicking() {
            let logs: Vec<String> = (1..=self.members.len()).map(|id| self.log(id)).collect();
            print!("{}", node_log::report(&logs));
        }
    }
}
