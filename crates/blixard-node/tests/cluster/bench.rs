//! Test fixtures: nodes with their own directories, and waiting for a condition with a deadline.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use blixard_core::{NodeId, VmName};
use blixard_hypervisor::{ExitReason, FakeDriver, FakeScript};
use blixard_node::api::{
    AddImage, Client, ClientError, ClusterView, CreateVm, FaultKind, ImageSource, ImageView,
    NodeState, NodeView, Target, VmView,
};
use blixard_node::config::{HTTP_PORT_OFFSET, Layers, NodeConfig};
use blixard_node::transport::{Registry, SecretKey, Transport, TransportConfig};
use blixard_node::user::UserState;
use blixard_node::{Node, StartError};
use bytes::Bytes;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Maximum wait of a test for a condition. It is far longer than needed, because test machines are busy.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Directories, users and ports of a cluster under test.
pub(crate) struct Bench {
    dir: TempDir,
}

impl Bench {
    pub(crate) fn new() -> Self {
        blixard_lab::enter_own_session();
        // The log is shown with the output of a failed test. BLIXARD_LOG selects the events.
        let filter = tracing_subscriber::EnvFilter::try_from_env("BLIXARD_LOG");
        let filter = filter.unwrap_or_else(|_| "blixard_=info".into());
        // This fails when another test of the process has already installed a subscriber.
        let _ = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_test_writer()
            .try_init();
        Self {
            dir: tempfile::tempdir().unwrap(),
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the state folder of a user.
    pub(crate) fn user(&self, name: &str) -> UserState {
        UserState::at(self.path(name))
    }

    /// Builds the configuration of a node with its own data directory and free ports.
    pub(crate) fn config(&self, id: u64, settings: &[(&str, &str)]) -> NodeConfig {
        let mut layers = Layers::defaults()
            .flag("--id", "id", &id.to_string())
            .and_then(|layers| layers.flag("--bind", "bind", &format!("127.0.0.1:{}", free_port())))
            .and_then(|layers| {
                layers.flag(
                    "--data-dir",
                    "data_dir",
                    self.path(&format!("data{id}")).to_str().unwrap(),
                )
            })
            .and_then(|layers| layers.flag("--hypervisor", "hypervisor", "fake"))
            .unwrap();
        // These limits are fixed, so that a test does not depend on the size of the host.
        for (key, value) in [
            ("capacity.vcpus", "8"),
            ("capacity.memory_mib", "8192"),
            ("capacity.disk_mib", "65536"),
            ("trash.reserve_max_gib", "1"),
        ] {
            layers = layers.flag("test", key, value).unwrap();
        }
        for (key, value) in settings {
            layers = layers.flag("test", key, value).unwrap();
        }
        layers.config().unwrap()
    }

    /// Starts a node as the default user.
    pub(crate) async fn start(&self, config: &NodeConfig) -> Node {
        self.try_start(config).await.unwrap()
    }

    pub(crate) async fn try_start(&self, config: &NodeConfig) -> Result<Node, StartError> {
        self.try_start_as("user", config).await
    }

    /// Starts a node as the given user.
    pub(crate) async fn try_start_as(
        &self,
        user: &str,
        config: &NodeConfig,
    ) -> Result<Node, StartError> {
        let started = Node::start(config.clone(), self.user(user));
        tokio::time::timeout(TIMEOUT, started)
            .await
            .expect("the node did not start in time")
    }

    /// Opens a client of the default user, with the address from a node's registry file.
    pub(crate) async fn client(&self, node: &Node) -> Client {
        client(&self.user("user"), node.registry()).await
    }

    /// Creates a cluster of one node.
    pub(crate) async fn one(&self, settings: &[(&str, &str)]) -> (NodeConfig, Node, Client) {
        let config = self.config(1, settings);
        let node = self.start(&config).await;
        let client = self.client(&node).await;
        (config, node, client)
    }

    /// Starts three nodes that all vote. The second and third join the first.
    pub(crate) async fn three(&self) -> (Vec<NodeConfig>, Vec<Node>, Client) {
        self.cluster(3, &[], 3).await
    }

    /// Starts a cluster of nodes 1 to `count` with the same settings. All of them are ready and `voting` of them vote.
    /// The client is connected to node 1.
    pub(crate) async fn cluster(
        &self,
        count: u64,
        settings: &[(&str, &str)],
        voting: usize,
    ) -> (Vec<NodeConfig>, Vec<Node>, Client) {
        let configs = self.configs(count, settings);
        let (nodes, client) = self.start_all(&configs, voting).await;
        (configs, nodes, client)
    }

    /// Builds the configurations of nodes 1 to `count`. The first node is the peer of all others.
    pub(crate) fn configs(&self, count: u64, settings: &[(&str, &str)]) -> Vec<NodeConfig> {
        let first = self.config(1, settings);
        let peer = first.bind.to_string();
        let mut configs = vec![first];
        configs.extend((2..=count).map(|id| {
            let joining: Vec<_> = settings
                .iter()
                .copied()
                .chain([("peers", peer.as_str())])
                .collect();
            self.config(id, &joining)
        }));
        configs
    }

    /// Starts the nodes and waits until all are ready and `voting` of them vote.
    pub(crate) async fn start_all(
        &self,
        configs: &[NodeConfig],
        voting: usize,
    ) -> (Vec<Node>, Client) {
        let mut nodes = vec![self.start(&configs[0]).await];
        let others = configs[1..].iter().map(|config| self.start(config));
        nodes.extend(futures::future::join_all(others).await);
        let client = self.client(&nodes[0]).await;
        until("all nodes ready and enough of them voting", async || {
            let Ok(view) = client.cluster(false).await else {
                return false;
            };
            let ready = view
                .nodes
                .iter()
                .filter(|node| node.state == NodeState::Ready)
                .count();
            let settled = view.voters == voting && !view.voters_changing;
            view.leader.is_some() && settled && ready == configs.len()
        })
        .await;
        (nodes, client)
    }

    /// Opens the fake driver of a node, so that the test can inspect and control it without the node.
    pub(crate) fn driver(&self, node: u64) -> FakeDriver {
        FakeDriver::new(&self.path(&format!("data{node}")).join("vms")).unwrap()
    }

    /// Ends the run of a vm on a node as if the guest had ended by itself.
    pub(crate) fn end_run(&self, node: u64, vm: &VmView, reason: ExitReason) {
        assert!(
            self.driver(node)
                .end_run(&vm.id.to_string(), reason)
                .unwrap(),
            "vm {} does not run",
            vm.name
        );
    }

    /// Sets the failures that a node's driver simulates from this call on.
    pub(crate) fn script(&self, node: u64, script: &FakeScript) {
        self.driver(node).set_script(script).unwrap();
    }
}

pub(crate) async fn client(user: &UserState, registry: &Path) -> Client {
    let target: Target = registry.to_str().unwrap().parse().unwrap();
    let (peers, _) = target.resolve(&[]).await.unwrap();
    Client::open(user.client_key().unwrap(), peers)
        .await
        .unwrap()
}

/// Returns the number of voters, or `None` when the cluster does not answer or has no leader.
pub(crate) async fn voters(client: &Client) -> Option<usize> {
    let view: ClusterView = client.cluster(false).await.ok()?;
    view.leader.map(|_| view.voters)
}

/// Returns a node as the cluster reports it.
pub(crate) async fn node_view(client: &Client, id: u64) -> Option<NodeView> {
    let view = client.cluster(false).await.ok()?;
    view.nodes.into_iter().find(|node| node.id == NodeId(id))
}

/// Builds the smallest file that is accepted as a kernel. Its content depends on `mark`.
pub(crate) fn kernel(mark: u8, bytes: usize) -> Vec<u8> {
    let mut image = vec![mark; bytes.max(1024)];
    image[510..512].copy_from_slice(&[0x55, 0xaa]);
    image[0x202..0x208].copy_from_slice(b"HdrS\x0f\x02");
    image[0x236] = 1;
    image
}

/// Opens an endpoint with this key that knows the node's address.
pub(crate) async fn endpoint(key: SecretKey, node: &Node) -> Transport {
    let bind = vec!["127.0.0.1:0".parse().unwrap()];
    let transport = Transport::open(TransportConfig {
        key,
        bind,
        uses_relays: false,
    })
    .await
    .unwrap();
    transport.learn(&Registry::read(node.registry()).unwrap().address());
    transport
}

/// Imports a kernel image with the given content at the client's node.
pub(crate) async fn import(client: &Client, name: &str, content: Vec<u8>) -> ImageView {
    let pieces: Vec<std::io::Result<Bytes>> = content
        .chunks(64 << 10)
        .map(|c| Ok(Bytes::copy_from_slice(c)))
        .collect();
    let blob = client.upload(futures::stream::iter(pieces)).await.unwrap();
    assert_eq!(blob.bytes, content.len() as u64);
    let source = ImageSource::Kernel {
        kernel: blob.hash,
        initrd: None,
        root: None,
        cmdline: "console=ttyS0".into(),
    };
    client
        .add_image(&AddImage {
            name: name.parse().unwrap(),
            source,
        })
        .await
        .unwrap()
}

/// Builds the request for a small vm, which the test can adapt.
pub(crate) fn vm(name: &str, image: &str) -> CreateVm {
    CreateVm {
        name: name.parse().unwrap(),
        image: image.parse().unwrap(),
        vcpus: 1,
        memory_mib: 64,
        disk_mib: None,
        publish: Vec::new(),
        seed: Default::default(),
        require: Default::default(),
        anti_affinity: None,
        strategy: Default::default(),
        node: None,
        restart: Default::default(),
        config_files: Vec::new(),
        lazy: None,
        start: true,
    }
}

/// Waits until a vm is in a phase.
pub(crate) async fn until_phase(client: &Client, name: &str, phase: &str) -> VmView {
    until_vm(client, name, phase, |vm| vm.phase == phase).await
}

/// Waits until a condition on a vm holds.
pub(crate) async fn until_vm(
    client: &Client,
    name: &str,
    what: &str,
    holds: impl Fn(&VmView) -> bool,
) -> VmView {
    let name: VmName = name.parse().unwrap();
    let mut last = None;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match client.vm(&name).await {
            Ok(view) if holds(&view) => return view,
            other => last = Some(other).or(last),
        }
        assert!(
            Instant::now() < deadline,
            "waited {TIMEOUT:?} for vm {name} to be {what}: {last:?}"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns the kind and the message of the fault in an answer, and fails the test when there is none.
pub(crate) fn fault<T: std::fmt::Debug>(answer: Result<T, ClientError>) -> (FaultKind, String) {
    match answer {
        Err(ClientError::Fault(fault)) => (fault.kind, fault.message),
        other => panic!("not a fault: {other:?}"),
    }
}

/// A node on its own runtime, so that the test can crash it.
pub(crate) struct Host {
    pub(crate) config: NodeConfig,
    pub(crate) node: Node,
    runtime: Option<tokio::runtime::Runtime>,
}

impl Host {
    pub(crate) async fn start(bench: &Bench, config: &NodeConfig) -> Self {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let starting = runtime.spawn(Node::start(config.clone(), bench.user("user")));
        let started = tokio::time::timeout(TIMEOUT, starting)
            .await
            .expect("the node did not start in time");
        Self {
            config: config.clone(),
            node: started.unwrap().unwrap(),
            runtime: Some(runtime),
        }
    }

    /// Ends all tasks of the node at once, without a transfer, a flush or a message. Returns the configuration of a
    /// host that starts with the disk's content at that moment, at another address.
    pub(crate) async fn kill(mut self) -> NodeConfig {
        let runtime = self.runtime.take().unwrap();
        let mut config = self.config.clone();
        let (done, ended) = tokio::sync::oneshot::channel();
        // A runtime must not be shut down within another one.
        std::thread::spawn(move || {
            runtime.shutdown_timeout(TIMEOUT);
            // This fails only when the test has already timed out.
            let _ = done.send(());
        });
        ended.await.unwrap();
        let left = config.data_dir.clone();
        config
            .data_dir
            .set_file_name(format!("left-by-{}", config.id));
        copy_dir(&left, &config.data_dir);
        config.bind.set_port(free_port());
        // Dropping the node would close it in order, which is no crash. So its resources, such as its port, stay open.
        std::mem::forget(self);
        config
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Reads a node's own metrics from its HTTP server.
pub(crate) async fn metrics(config: &NodeConfig) -> String {
    let address =
        std::net::SocketAddr::new(config.bind.ip(), config.bind.port() + HTTP_PORT_OFFSET);
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    stream
        .write_all(b"GET /metrics HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n")
        .await
        .unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

/// Reads one of these metrics.
pub(crate) async fn metric(config: &NodeConfig, name: &str) -> u64 {
    let text = metrics(config).await;
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no metric {name} in {text}"))
        .parse()
        .unwrap()
}

/// Returns a free UDP port. The TCP port 1000 above it is free as well.
pub(crate) fn free_port() -> u16 {
    blixard_lab::free_port([127, 0, 0, 1].into()).unwrap()
}

/// Waits until a condition holds, and fails the test when it does not hold within [`TIMEOUT`].
pub(crate) async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds().await {
        assert!(Instant::now() < deadline, "waited {TIMEOUT:?} for {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
