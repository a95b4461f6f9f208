//! Configuration of a node, with the origin of each value. Flags override environment variables, which override the
//! configuration file, which overrides the defaults.

mod cache;
mod downloads;
mod relay;
mod shown;
mod text;
mod traces;
mod ui;
mod witness;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use blixard_core::{Architecture, NodeId, Settings};
use serde::{Deserialize, Serialize};
use toml::Value;

pub use blixard_agent::network::RouterSettings;
pub use blixard_agent::trash::TrashConfig;
pub use blixard_consensus::RaftConfig;
use blixard_runtime::damage::read_bounded;
pub use blixard_runtime::secret::Redacted;
use blixard_runtime::text::decode_text;
#[doc(hidden)]
pub use blixard_runtime::toml_syntax::describe_syntax_error;
pub use blixard_telemetry::logs::LogsConfig;
pub use cache::{CacheConfig, CacheMax};
pub use downloads::DownloadsConfig;
pub use relay::{RelayConfig, RelayMode};
use text::{Kind, expand_home, parse};
pub use traces::TracingConfig;
pub use ui::UiConfig;

pub use blixard_api::bootstrap::HTTP_PORT_OFFSET;

/// Limit on the length of a configuration file.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Driver that runs the guests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HypervisorKind {
    /// QEMU, with KVM if it works, otherwise with emulation.
    Qemu,
    /// No guests: vms are only entries in a folder. For tests and rehearsals of large clusters.
    Fake,
}

/// Way in which QEMU executes guests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum AcceleratorSetting {
    /// KVM if it works, otherwise emulation.
    #[default]
    Auto,
    /// KVM. Without it, the node gets no VMs.
    Kvm,
    /// Emulation.
    Tcg,
}

/// Resources that the node offers to vms. Missing values are measured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CapacityConfig {
    /// Processors for vms. Without a number, all of the host's.
    pub vcpus: Option<u64>,
    /// Memory for vms in MiB. Without a number, the host's memory less what the system needs.
    pub memory_mib: Option<u64>,
    /// Disk for vms in MiB. Without a number, the free space at the data directory when the node first starts.
    pub disk_mib: Option<u64>,
    /// See [`blixard_core::Capacity`].
    pub overcommit_vcpus_percent: u32,
    /// See [`blixard_core::Capacity`].
    pub overcommit_memory_percent: u32,
    /// See [`blixard_core::Capacity`].
    pub overcommit_disk_percent: u32,
}

/// Settings of image transfers to the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TransfersConfig {
    /// Images that are fetched at the same time. Each already comes from several nodes.
    pub running_max: usize,
}

impl Default for TransfersConfig {
    fn default() -> Self {
        Self { running_max: 3 }
    }
}

/// Settings of vms that boot before their image is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LazyConfig {
    /// Longest wait of a guest's read for missing content, in seconds. After that, the guest sees a disk error.
    pub patience_s: u32,
}

impl Default for LazyConfig {
    fn default() -> Self {
        Self { patience_s: 120 }
    }
}

/// Configuration of a node. Its `Debug` form shows no ticket, but its serialized form is complete.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// Number of the node in the cluster.
    pub id: NodeId,
    /// UDP address for traffic between hosts. HTTP is served at the same address, 1000 ports higher.
    pub bind: SocketAddr,
    /// Directory for all files of the node.
    pub data_dir: PathBuf,
    /// Nodes to join, as HOST:PORT of their `bind`, or DNS names that resolve to some, such as
    /// `dns:cluster.example.org`.
    pub peers: Vec<String>,
    /// Ticket to join a cluster with.
    pub join: Option<String>,
    /// Shares images with other nodes, and allows discovery by mDNS and DHT.
    pub p2p_enabled: bool,
    /// Nodes on the local network find each other by mDNS. Needs `p2p_enabled`.
    pub enable_mdns_discovery: bool,
    /// The node asks its router to open the port of `bind`.
    pub enable_port_mapping: bool,
    /// The public metrics include those that have the names of VMs.
    pub metrics_name_vms: bool,
    /// The public metrics include the name and resource use of each running VM. Needs `metrics_name_vms`.
    pub metrics_vm_usage: bool,
    /// Nodes find each other by the Mainline DHT, to which this node publishes its addresses. Needs `p2p_enabled`.
    pub enable_dht_discovery: bool,
    /// First nodes of the DHT to contact, as HOST:PORT. Without any, the public ones.
    pub dht_bootstrap: Vec<String>,
    /// Limit on the traffic that the node forwards between nodes without a path to each other, in Mbit/s. 0 turns
    /// forwarding off.
    pub carry_mbit: u32,
    /// Relays that the node uses, and its own relay.
    #[serde(default)]
    pub relay: RelayConfig,
    /// Labels for `--require`.
    pub labels: BTreeMap<String, String>,
    /// The node only votes: it runs no vms and holds no images.
    #[serde(default)]
    pub witness: bool,
    /// Driver that runs the guests.
    pub hypervisor: HypervisorKind,
    /// Architecture of the guests. Without one, that of the host; guests of another one are emulated.
    #[serde(default)]
    pub architecture: Option<Architecture>,
    /// Path of the QEMU to run. Without one, it is that for the architecture in `PATH`, or `/usr/libexec/qemu-kvm`.
    #[serde(default)]
    pub qemu: Option<PathBuf>,
    /// Way in which QEMU executes guests.
    #[serde(default)]
    pub accelerator: AcceleratorSetting,
    /// Folder with UEFI firmware or its descriptors, in place of those of the distribution.
    #[serde(default)]
    pub firmware_dir: Option<PathBuf>,
    /// Device of a hardware watchdog, which resets the host if it cannot pause its protected guests.
    #[serde(default)]
    pub watchdog: Option<PathBuf>,
    /// Resources that the node offers to vms.
    pub capacity: CapacityConfig,
    /// Timing and thresholds of consensus.
    pub raft: RaftConfig,
    /// Settings of the cluster, if this node creates it.
    pub cluster: Settings,
    /// Settings of image transfers to the node.
    #[serde(default)]
    pub transfers: TransfersConfig,
    /// Settings of vms that boot before their image is complete.
    #[serde(default)]
    pub lazy: LazyConfig,
    /// Limits on the images of the node.
    #[serde(default)]
    pub cache: CacheConfig,
    /// Limits on the trash of the node.
    #[serde(default)]
    pub trash: TrashConfig,
    /// Servers from which the node downloads images.
    #[serde(default)]
    pub downloads: DownloadsConfig,
    /// Stored log of the node.
    #[serde(default)]
    pub logs: LogsConfig,
    /// Dashboard that the node serves.
    #[serde(default)]
    pub ui: UiConfig,
    /// Router of the guests.
    #[serde(default)]
    pub router: RouterSettings,
    /// Export of traces.
    #[serde(default)]
    pub tracing: TracingConfig,
}

/// Origin of a value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum Origin {
    /// The built-in default.
    Default,
    /// A configuration file.
    File(PathBuf),
    /// An environment variable.
    Environment(String),
    /// A command-line flag.
    Flag(String),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File(path) => write!(f, "file {}", path.display()),
            Self::Environment(name) => write!(f, "environment {name}"),
            Self::Flag(name) => write!(f, "flag {name}"),
        }
    }
}

/// All settings: the key in the file, the type of the value, and the default in TOML. An empty default means none.
const SETTINGS: &[(&str, Kind, &str)] = &[
    ("id", Kind::Number, ""),
    ("bind", Kind::Text, "'0.0.0.0:7001'"),
    ("data_dir", Kind::Text, "'/var/lib/blixard'"),
    ("peers", Kind::List, "[]"),
    ("join", Kind::Text, ""),
    ("p2p_enabled", Kind::Switch, "true"),
    ("enable_mdns_discovery", Kind::Switch, "true"),
    ("enable_port_mapping", Kind::Switch, "true"),
    ("metrics_name_vms", Kind::Switch, "true"),
    // Off by default, because the metrics need no login.
    ("metrics_vm_usage", Kind::Switch, "false"),
    // Off by default, because it publishes the node's addresses to the whole world.
    ("enable_dht_discovery", Kind::Switch, "false"),
    ("dht_bootstrap", Kind::List, "[]"),
    // About as much as one CPU can forward: each packet is decrypted and encrypted again.
    ("carry_mbit", Kind::Number, "1000"),
    ("relay.mode", Kind::Text, "'custom'"),
    ("relay.urls", Kind::List, "[]"),
    ("relay.serve", Kind::Text, ""),
    ("labels", Kind::Map, "{}"),
    ("witness", Kind::Switch, "false"),
    ("hypervisor", Kind::Text, "'qemu'"),
    ("architecture", Kind::Text, ""),
    ("qemu", Kind::Text, ""),
    ("accelerator", Kind::Text, "'auto'"),
    ("firmware_dir", Kind::Text, ""),
    ("watchdog", Kind::Text, ""),
    ("capacity.vcpus", Kind::Number, ""),
    ("capacity.memory_mib", Kind::Number, ""),
    ("capacity.disk_mib", Kind::Number, ""),
    // Guests share processors over time, and most are idle. Memory and disk cannot be shared like that.
    ("capacity.overcommit_vcpus_percent", Kind::Number, "400"),
    ("capacity.overcommit_memory_percent", Kind::Number, "100"),
    ("capacity.overcommit_disk_percent", Kind::Number, "100"),
    ("raft.heartbeat_ms", Kind::Number, "50"),
    ("raft.election_min_ms", Kind::Number, "200"),
    ("raft.election_max_ms", Kind::Number, "250"),
    ("raft.snapshot_entries", Kind::Number, "5000"),
    ("raft.keep_entries", Kind::Number, "1000"),
    ("raft.direct_members", Kind::Number, "64"),
    ("cluster.voters", Kind::Number, "3"),
    ("cluster.copies", Kind::Number, "2"),
    // More transfers at the same time would only slow each other down.
    ("transfers.running_max", Kind::Number, "3"),
    // Longer than it takes to find another source or to restart a node. Linux waits about as long before it reports a
    // hung task.
    ("lazy.patience_s", Kind::Number, "120"),
    ("cache.max", Kind::Text, "'50%'"),
    ("trash.keep_hours", Kind::Number, "24"),
    ("trash.reserve_max_gib", Kind::Number, "20"),
    ("downloads.allow", Kind::List, "[]"),
    ("downloads.debian_mirror", Kind::Text, ""),
    ("logs.max_mib", Kind::Number, "128"),
    ("logs.forward", Kind::Text, ""),
    ("logs.authorization_file", Kind::Text, ""),
    ("logs.headers_file", Kind::Text, ""),
    ("logs.unit", Kind::Text, ""),
    ("ui.listen", Kind::Text, ""),
    ("ui.url", Kind::Text, ""),
    ("ui.certificate", Kind::Text, ""),
    ("ui.key", Kind::Text, ""),
    ("router.allow", Kind::List, "[]"),
    ("router.resolvers", Kind::List, "[]"),
    ("tracing.otlp_endpoint", Kind::Text, ""),
    ("tracing.headers_file", Kind::Text, ""),
];

/// Values of all settings, merged from all layers.
#[derive(Clone, Default)]
pub struct Layers {
    values: BTreeMap<&'static str, (Redacted<Value>, Origin)>,
}

fn setting(key: &str) -> Option<(&'static str, Kind)> {
    SETTINGS
        .iter()
        .find(|(name, ..)| *name == key)
        .map(|(name, kind, _)| (*name, *kind))
}

impl Layers {
    /// Returns the defaults.
    pub fn defaults() -> Self {
        let mut values = BTreeMap::new();
        for (key, _, default) in SETTINGS.iter().filter(|(.., default)| !default.is_empty()) {
            let mut table: toml::Table = format!("v = {default}")
                .parse()
                .expect("the defaults above are TOML");
            let value = table.remove("v").expect("just parsed");
            values.insert(*key, (Redacted(value), Origin::Default));
        }
        Self { values }
    }

    /// Overrides the values with those of a configuration file.
    ///
    /// # Errors
    /// When the file cannot be read, is not TOML, or has an unknown setting.
    pub fn file(self, path: &Path) -> anyhow::Result<Self> {
        let read = || {
            decode_text(&read_bounded(path, FILE_BYTES_MAX)?)
                .context("it is not text: save it as UTF-8")
        };
        let text = read().with_context(|| format!("read configuration file {}", path.display()))?;
        self.text(&text, path)
    }

    /// Overrides the values with the text of a configuration file. `path` appears in errors and origins.
    ///
    /// # Errors
    /// When the text is not TOML, or has an unknown setting.
    pub fn text(mut self, text: &str, path: &Path) -> anyhow::Result<Self> {
        let table: toml::Table = text.parse().map_err(|error| {
            anyhow::anyhow!(
                "read configuration file {}: {}",
                path.display(),
                describe_syntax_error(text, &error)
            )
        })?;
        for (key, value) in table {
            match value {
                Value::Table(section) if setting(&key).is_none() => {
                    for (inner, value) in section {
                        self.set_from_file(&format!("{key}.{inner}"), value, path)?;
                    }
                }
                value => self.set_from_file(&key, value, path)?,
            }
        }
        Ok(self)
    }

    fn set_from_file(&mut self, key: &str, value: Value, path: &Path) -> anyhow::Result<()> {
        let Some((name, _)) = setting(key) else {
            let known = SETTINGS
                .iter()
                .map(|(name, ..)| *name)
                .collect::<Vec<_>>()
                .join(", ");
            bail!(
                "{}: unknown setting {:?}; the settings are: {known}",
                path.display(),
                Redacted(key)
            );
        };
        self.values
            .insert(name, (Redacted(value), Origin::File(path.to_owned())));
        Ok(())
    }

    /// Overrides the values with environment variables. Their names are `BLIXARD_` and the key in capitals, with `_`
    /// for `.`.
    ///
    /// # Errors
    /// When a value has the wrong type.
    pub fn environment(
        mut self,
        variables: impl Fn(&str) -> Option<String>,
    ) -> anyhow::Result<Self> {
        for (key, kind, _) in SETTINGS {
            let name = format!("BLIXARD_{}", key.to_ascii_uppercase().replace('.', "_"));
            // An empty variable for a list or map replaces the value from the file. Other empty variables count as
            // unset.
            if let Some(text) = variables(&name)
                .filter(|text| !text.is_empty() || matches!(kind, Kind::List | Kind::Map))
            {
                let value = parse(*kind, &text)
                    .with_context(|| format!("read environment variable {name}"))?;
                self.values
                    .insert(key, (Redacted(value), Origin::Environment(name)));
            }
        }
        Ok(self)
    }

    /// Overrides a value with a flag.
    ///
    /// # Errors
    /// When the setting is unknown, or the value has the wrong type.
    pub fn flag(mut self, flag: &str, key: &str, text: &str) -> anyhow::Result<Self> {
        let (name, kind) = setting(key).with_context(|| format!("unknown setting {key:?}"))?;
        let value = parse(kind, text).with_context(|| format!("read flag {flag}"))?;
        self.values
            .insert(name, (Redacted(value), Origin::Flag(flag.to_owned())));
        Ok(self)
    }

    /// Returns each setting that has a value, with the value as TOML and its origin.
    pub fn effective(&self) -> impl Iterator<Item = (&'static str, &Value, &Origin)> {
        self.values
            .iter()
            .map(|(key, (value, origin))| (*key, &value.0, origin))
    }

    /// Returns the resulting configuration.
    ///
    /// # Errors
    /// When a value is missing or not valid. The error names the origin of the value.
    pub fn config(&self) -> anyhow::Result<NodeConfig> {
        if !self.values.contains_key("id") {
            bail!(
                "the node id is missing: give --id N, set BLIXARD_ID, or write id = N in the configuration file"
            );
        }
        let mut config: NodeConfig = match Value::Table(self.table()).try_into() {
            Ok(config) => config,
            Err(error) => bail!(
                "the configuration cannot be read: {}",
                self.invalid_settings(&error)
            ),
        };
        config.data_dir = expand_home(config.data_dir);
        config.firmware_dir = config.firmware_dir.map(expand_home);
        config.check()?;
        Ok(config)
    }

    /// Returns all values in the form of a configuration file.
    fn table(&self) -> toml::Table {
        let mut table = toml::Table::new();
        for (key, value, _) in self.effective() {
            match key.split_once('.') {
                None => drop(table.insert(key.to_owned(), value.clone())),
                Some((section, inner)) => {
                    let section = table
                        .entry(section)
                        .or_insert_with(|| Value::Table(toml::Table::new()));
                    if let Value::Table(section) = section {
                        section.insert(inner.to_owned(), value.clone());
                    }
                }
            }
        }
        table
    }
}

impl NodeConfig {
    pub(crate) fn guest_architecture(&self) -> Architecture {
        self.architecture.unwrap_or(Architecture::NATIVE)
    }

    fn check(&self) -> anyhow::Result<()> {
        let raft = &self.raft;
        if self.id.0 == 0 {
            bail!("id must be at least 1");
        }
        self.relay.check()?;
        self.logs.check()?;
        self.ui.check()?;
        self.router.check()?;
        self.allowed_servers()?;
        self.downloads.mirror_address()?;
        if raft.heartbeat_ms == 0
            || raft.election_min_ms < 2 * raft.heartbeat_ms
            || raft.election_max_ms <= raft.election_min_ms
        {
            bail!(
                "raft: expected 0 < heartbeat_ms, 2 * heartbeat_ms <= election_min_ms < election_max_ms, found {}, {}, {}",
                raft.heartbeat_ms,
                raft.election_min_ms,
                raft.election_max_ms
            );
        }
        self.check_witness()?;
        if self.transfers.running_max == 0 {
            bail!("transfers.running_max must be at least 1, or no image could be fetched");
        }
        if self.lazy.patience_s == 0 {
            bail!(
                "lazy.patience_s must be at least 1, or no guest could boot before its image is complete"
            );
        }
        if raft.snapshot_entries == 0 {
            bail!("raft.snapshot_entries must be at least 1");
        }
        if self.bind.port() == 0 || self.bind.port().checked_add(HTTP_PORT_OFFSET).is_none() {
            bail!(
                "bind: port {} is not between 1 and 64535, so that the HTTP port can be 1000 higher",
                self.bind.port()
            );
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn each_layer_overrides_the_ones_below() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("blixard.toml");
        std::fs::write(&path, "id = 1\nbind = '127.0.0.1:1'\nvoters_typo = 1\n").unwrap();
        assert!(
            Layers::defaults()
                .file(&path)
                .unwrap_err()
                .to_string()
                .contains("voters_typo")
        );
        std::fs::write(
            &path,
            "id = 1\nbind = '127.0.0.1:7009'\n[raft]\nheartbeat_ms = 70\n[labels]\nzone = 'a'\n",
        )
        .unwrap();
        let env = |name: &str| match name {
            "BLIXARD_ID" => Some("2".to_owned()),
            "BLIXARD_RAFT_HEARTBEAT_MS" => Some("80".to_owned()),
            "BLIXARD_P2P_ENABLED" => Some("false".to_owned()),
            _ => None,
        };
        let layers = Layers::defaults()
            .file(&path)
            .unwrap()
            .environment(env)
            .unwrap()
            .flag("--id", "id", "3")
            .unwrap();
        let config = layers.config().unwrap();
        assert_eq!(
            (config.id, config.bind.port(), config.raft.heartbeat_ms),
            (NodeId(3), 7009, 80)
        );
        assert!(!config.p2p_enabled);
        assert_eq!(config.labels["zone"], "a");
        assert_eq!(config.raft.keep_entries, RaftConfig::default().keep_entries);
        let origin = |key| {
            layers
                .effective()
                .find(|(name, ..)| *name == key)
                .unwrap()
                .2
                .to_string()
        };
        assert_eq!(origin("id"), "flag --id");
        assert_eq!(
            origin("raft.heartbeat_ms"),
            "environment BLIXARD_RAFT_HEARTBEAT_MS"
        );
        assert_eq!(origin("bind"), format!("file {}", path.display()));
        assert_eq!(origin("cluster.voters"), "default");
    }

    #[test]
    fn defaults_equal_those_of_the_types() {
        let config = Layers::defaults()
            .flag("--id", "id", "1")
            .unwrap()
            .config()
            .unwrap();
        assert_eq!(config.raft, RaftConfig::default());
        assert_eq!(config.cluster, Settings::default());
        assert_eq!(config.transfers, TransfersConfig::default());
        assert_eq!(config.lazy, LazyConfig::default());
        assert_eq!(config.cache, CacheConfig::default());
        assert_eq!(config.logs, LogsConfig::default());
        assert_eq!(config.relay, RelayConfig::default());
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        let error = |key: &str, text: &str| {
            let layers = Layers::defaults().flag("--id", "id", "1").unwrap();
            layers
                .flag("--x", key, text)
                .and_then(|layers| layers.config())
                .unwrap_err()
                .to_string()
        };
        assert!(
            Layers::defaults()
                .config()
                .unwrap_err()
                .to_string()
                .contains("--id")
        );
        assert!(error("bind", "nonsense").contains("nonsense"));
        assert!(error("bind", "127.0.0.1:65000").contains("HTTP port"));
        assert!(error("hypervisor", "xen").contains("xen"));
        assert!(error("raft.election_min_ms", "99").contains("heartbeat"));
        assert!(error("transfers.running_max", "0").contains("at least 1"));
        assert!(error("lazy.patience_s", "0").contains("at least 1"));
        for text in [
            "",
            "0%",
            "101%",
            "0GiB",
            "5",
            "-1GiB",
            "18446744073709551615TiB",
        ] {
            assert!(error("cache.max", text).contains("200GiB"), "{text}");
        }
        assert!(error("relay.mode", "on").contains("custom"));
        assert!(error("relay.urls", "relay.example").contains("https://"));
        assert!(error("relay.serve", "https://relay.example").contains("certificate"));
        assert!(error("ui.listen", "8443").contains("0.0.0.0:8443"));
        assert!(error("ui.url", "http://cluster.example").contains("https://"));
        assert!(error("ui.key", "key.pem").contains("ui.certificate"));
        assert_eq!("2GiB".parse(), Ok(CacheMax::Bytes(2 << 30)));
        assert!(error("id", "0").contains("at least 1"));
    }
}
