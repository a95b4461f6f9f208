//! Settings of a node: the flags for them, and `blixard config show`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context;
use blixard_api::Target;
use blixard_core::NodeId;
use blixard_node::config::{HypervisorKind, Layers, NodeConfig, Redacted};
use blixard_runtime::secret::without_tickets;
use blixard_transport::Ticket;
use clap::builder::PossibleValue;
use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;

use crate::failure::Failure;
use crate::support::output::{self, Output, Table};
use crate::support::values::{self, Label};

/// Configuration file that is read if it exists and no other file is named.
const FILE_DEFAULT: &str = "/etc/blixard/blixard.toml";
/// Setting that may hold a ticket with a secret.
const SECRET_SETTING: &str = "join";

/// Commands of `blixard config`.
#[derive(Debug, Subcommand)]
pub(in crate::commands) enum Verb {
    /// Show the settings that `blixard node` would start with, and the origin of each value.
    ///
    /// The order of precedence is: flags, environment variables, the configuration file, the defaults. The name of a
    /// variable is BLIXARD_ followed by the setting in capitals, as in BLIXARD_RAFT_HEARTBEAT_MS.
    #[command(after_help = "Examples:
  blixard config show
  blixard config show --config ./blixard.toml -o json
  BLIXARD_RAFT_HEARTBEAT_MS=200 blixard config show --id 1")]
    Show {
        #[command(flatten)]
        settings: NodeSettings,
        #[command(flatten)]
        output: Output,
    },
}

/// Hypervisor that runs the guests, as a value of a flag.
#[derive(Debug, Clone, Copy)]
struct Hypervisor(HypervisorKind);

impl ValueEnum for Hypervisor {
    fn value_variants<'a>() -> &'a [Self] {
        &[Self(HypervisorKind::Qemu), Self(HypervisorKind::Fake)]
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        // A kind that is new here also belongs in the list above.
        let (name, help) = match self.0 {
            HypervisorKind::Qemu => (
                "qemu",
                "QEMU: with KVM where it works, otherwise by emulation",
            ),
            HypervisorKind::Fake => ("fake", "No guests run: for tests"),
        };
        Some(PossibleValue::new(name).help(help))
    }
}

/// Settings of a node that have flags.
#[derive(Debug, Default, Args)]
pub(in crate::commands) struct NodeSettings {
    /// Set the node's number, unique in the cluster. Default: the number stored in the data directory, or the next free
    /// number.
    #[arg(long, value_name = "N", value_parser = values::node_id)]
    id: Option<NodeId>,
    /// Set the UDP address for traffic between hosts. The HTTP port is 1000 higher. [default: 0.0.0.0:7001]
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = values::bind)]
    bind: Option<SocketAddr>,
    /// Store all data of this host in this data directory. [default: /var/lib/blixard]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Join the cluster of this host: HOST:PORT of its --bind, or a DNS name of the cluster, as
    /// dns:cluster.example.org. Repeat the flag for more hosts: they are tried in turn.
    #[arg(long = "peers", value_name = "HOST:PORT", value_delimiter = ',', value_parser = values::peer)]
    peers: Vec<String>,
    /// Join with this ticket from `blixard cluster token create`. Set BLIXARD_JOIN instead to hide it from other users
    /// of this host.
    #[arg(long, value_name = "TICKET", value_parser = ticket)]
    join: Option<Redacted<String>>,
    /// Read this configuration file. [default: /etc/blixard/blixard.toml, if it exists]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Add a label to this host, for `blixard vm create --require`. May be repeated.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = values::node_label)]
    labels: Vec<Label>,
    /// Use this relay for peers without a direct connection. May be repeated.
    #[arg(long = "relay", value_name = "URL", value_parser = values::relay)]
    relays: Vec<String>,
    /// Send traces to this collector, over OTLP with HTTP, as in http://127.0.0.1:4318. Default: no traces.
    #[arg(long, value_name = "URL")]
    otlp_endpoint: Option<String>,
    /// Only vote: run no VMs and store no images. A small host as a witness lets a cluster with two other hosts survive
    /// the loss of any one host.
    #[arg(long)]
    witness: bool,
    /// Select the hypervisor that runs the guests. [default: qemu]
    #[arg(long, value_enum)]
    hypervisor: Option<Hypervisor>,
}

impl NodeSettings {
    /// Combines the layers of the configuration. Flags override the environment, which overrides the file, which
    /// overrides the defaults.
    ///
    /// # Errors
    /// Fails when a layer cannot be read.
    pub(super) fn layers(&self) -> anyhow::Result<Layers> {
        let layers = self.combine(Path::new(FILE_DEFAULT), |name| std::env::var(name).ok());
        layers.map_err(|error| Failure::usage(format!("{error:#}")).into())
    }

    fn combine(
        &self,
        file_default: &Path,
        variables: impl Fn(&str) -> Option<String>,
    ) -> anyhow::Result<Layers> {
        let mut layers = Layers::defaults();
        match &self.config {
            Some(file) => layers = layers.file(file)?,
            None if is_unreadable(file_default) => output::note(&format!(
                "note: {} is skipped, because you may not read it: run this as root, or name a file with --config",
                file_default.display()
            )),
            None if file_default.exists() => layers = layers.file(file_default)?,
            None => {}
        }
        layers = layers.environment(variables)?;

        let data_dir = match &self.data_dir {
            Some(path) => Some(
                path.to_str()
                    .context("--data-dir must be UTF-8 text")?
                    .to_owned(),
            ),
            None => None,
        };
        let labels: Vec<String> = self
            .labels
            .iter()
            .map(|label| format!("{}={}", label.key, label.value))
            .collect();
        let hypervisor = self.hypervisor.and_then(|kind| kind.to_possible_value());
        let flags = [
            ("--id", "id", self.id.map(|id| id.to_string())),
            ("--bind", "bind", self.bind.map(|bind| bind.to_string())),
            ("--data-dir", "data_dir", data_dir),
            ("--peers", "peers", joined(&self.peers)),
            (
                "--join",
                SECRET_SETTING,
                self.join.clone().map(|ticket| ticket.0),
            ),
            ("--label", "labels", joined(&labels)),
            ("--relay", "relay.urls", joined(&self.relays)),
            // Relays on the command line override the relay mode in the file, which may be off.
            (
                "--relay",
                "relay.mode",
                (!self.relays.is_empty()).then(|| "custom".to_owned()),
            ),
            (
                "--witness",
                "witness",
                self.witness.then(|| "true".to_owned()),
            ),
            (
                "--hypervisor",
                "hypervisor",
                hypervisor.map(|value| value.get_name().to_owned()),
            ),
            (
                "--otlp-endpoint",
                "tracing.otlp_endpoint",
                self.otlp_endpoint.clone(),
            ),
        ];
        for (flag, key, value) in flags {
            if let Some(value) = value {
                layers = layers.flag(flag, key, &value)?;
            }
        }
        Ok(layers)
    }
}

/// Joins the values of a flag that may be repeated. Returns `None` if the flag was not given.
fn joined(values: &[String]) -> Option<String> {
    if values.is_empty() {
        return None;
    }
    Some(values.join(","))
}

/// Parses the ticket of `--join`.
fn ticket(text: &str) -> Result<Redacted<String>, String> {
    values::ticket(text).map(Redacted)
}

/// Returns true if the file exists but this user may not read it.
fn is_unreadable(file: &Path) -> bool {
    std::fs::File::open(file)
        .is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
}

/// Returns the configuration that results from all layers.
///
/// # Errors
/// Fails when a value is missing or invalid.
pub(super) fn resolve(layers: &Layers) -> anyhow::Result<NodeConfig> {
    let mut config = layers
        .config()
        .map_err(|error| Failure::usage(format!("{error:#}")))?;
    // A mistyped ticket leads to no node. A node that waits to join reports such peers at its public HTTP port.
    for peer in config
        .peers
        .iter_mut()
        .filter(|peer| peer.parse::<Target>().is_err())
    {
        *peer = without_tickets(peer);
    }
    Ok(config)
}

/// Returns the settings of a node on this host, from its configuration file, its environment and these two flags. If no
/// node number is set, it is 1.
fn host_layers(config: Option<PathBuf>, data_dir: Option<PathBuf>) -> anyhow::Result<Layers> {
    with_id(
        NodeSettings {
            config,
            data_dir,
            ..NodeSettings::default()
        }
        .layers()?,
    )
}

fn has_id(layers: &Layers) -> bool {
    layers.effective().any(|(key, ..)| key == "id")
}

fn with_id(layers: Layers) -> anyhow::Result<Layers> {
    if has_id(&layers) {
        Ok(layers)
    } else {
        layers.flag("--id", "id", "1")
    }
}

/// Returns the configuration of a node, and true if it has a number. If not, the number in it is 1.
pub(super) fn of_node(settings: &NodeSettings) -> anyhow::Result<(NodeConfig, bool)> {
    let layers = settings.layers()?;
    let has_id = has_id(&layers);
    Ok((resolve(&with_id(layers)?)?, has_id))
}

/// Returns the settings of a node on this host.
pub(super) fn of_this_host(
    config: Option<PathBuf>,
    data_dir: Option<PathBuf>,
) -> anyhow::Result<NodeConfig> {
    resolve(&host_layers(config, data_dir)?)
}

/// Returns all settings of a node on this host, without tickets.
pub(in crate::commands) fn as_json(
    config: Option<PathBuf>,
    data_dir: Option<PathBuf>,
) -> anyhow::Result<serde_json::Value> {
    serde_json::to_value(shown(&host_layers(config, data_dir)?)?).context("encode the settings")
}

/// Setting with its value and the origin of that value. It shows no ticket, because users copy it into bug reports.
#[derive(Debug, Serialize)]
struct Setting {
    key: &'static str,
    value: Redacted<serde_json::Value>,
    origin: String,
}

/// Runs `blixard config`.
pub(in crate::commands) fn run(verb: Verb) -> anyhow::Result<()> {
    let Verb::Show { settings, output } = verb;
    let layers = settings.layers()?;
    let shown = shown(&layers)?;
    output.show(
        &shown,
        |shown| table(shown).render(),
        |shown| shown.iter().map(|setting| setting.key).collect(),
    )?;
    resolve(&with_id(layers)?).map(drop)
}

fn table(settings: &[Setting]) -> Table {
    let mut table = Table::new(&["SETTING", "VALUE", "ORIGIN"]);
    for setting in settings {
        table.row([&setting.key, &setting.value, &setting.origin]);
    }
    table
}

fn shown(layers: &Layers) -> anyhow::Result<Vec<Setting>> {
    let mut settings = Vec::new();
    for (key, value, origin) in layers.effective() {
        let mut value = serde_json::to_value(value).context("show a setting")?;
        if key == SECRET_SETTING {
            value = describe_ticket(&value);
        }
        settings.push(Setting {
            key,
            value: Redacted(value),
            origin: origin.to_string(),
        });
    }
    Ok(settings)
}

/// Returns a description of a ticket, without its secret.
fn describe_ticket(value: &serde_json::Value) -> serde_json::Value {
    let ticket: Option<Ticket> = value.as_str().and_then(|text| text.parse().ok());
    match ticket {
        Some(ticket) => format!("a ticket for cluster {}", ticket.cluster.short()).into(),
        None => "not a ticket".into(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use blixard_core::ClusterId;
    use blixard_transport::TicketSecret;

    use super::*;

    fn joining_ticket() -> String {
        let secret = TicketSecret {
            token: blixard_core::TokenId([1; 8]),
            secret: [9; 32],
        };
        Ticket {
            cluster: ClusterId([3; 32]),
            peers: vec![],
            secret: Some(secret),
        }
        .to_string()
    }

    #[test]
    fn a_ticket_is_shown_without_its_secret() {
        let text = joining_ticket();
        let layers = Layers::defaults().flag("--join", "join", &text).unwrap();
        let shown = serde_json::to_string(&shown(&layers).unwrap()).unwrap();
        assert!(
            !shown.contains(&text) && shown.contains("a ticket for cluster 0303030303"),
            "{shown}"
        );
    }

    #[test]
    fn tickets_among_the_peers_are_not_shown() {
        let good = joining_ticket();
        let mistyped = joining_ticket()[1..].to_uppercase();
        let peers = format!("{good},{mistyped},a:1");
        let layers = Layers::defaults()
            .flag("--id", "id", "1")
            .unwrap()
            .flag("--peers", "peers", &peers)
            .unwrap();
        let settings = serde_json::to_string(&shown(&layers).unwrap()).unwrap();
        assert!(
            settings.contains(r#"["(a ticket)","(a ticket)","a:1"]"#),
            "{settings}"
        );
        assert_eq!(
            resolve(&layers).unwrap().peers,
            [good.as_str(), "(a ticket)", "a:1"],
            "a valid ticket is used"
        );
        let arguments = NodeSettings {
            join: Some(Redacted(good.clone())),
            ..NodeSettings::default()
        };
        assert!(!format!("{arguments:?}").contains(&good));
    }

    #[test]
    fn the_default_file_is_read_unless_another_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let default_file = dir.path().join("default_file.toml");
        let other = dir.path().join("other.toml");
        let id = |settings: &NodeSettings| {
            let layers = settings.combine(&default_file, |_| None).unwrap();
            layers
                .effective()
                .find(|(key, ..)| *key == "id")
                .map(|(_, value, _)| value.to_string())
        };
        assert_eq!(
            id(&NodeSettings::default()),
            None,
            "there is no such file yet"
        );
        std::fs::write(&default_file, "id = 1").unwrap();
        std::fs::write(&other, "id = 2").unwrap();
        assert_eq!(id(&NodeSettings::default()).as_deref(), Some("1"));
        assert_eq!(
            id(&NodeSettings {
                config: Some(other),
                ..Default::default()
            })
            .as_deref(),
            Some("2")
        );
        let missing = NodeSettings {
            config: Some(dir.path().join("missing")),
            ..Default::default()
        };
        assert!(
            missing.combine(&default_file, |_| None).is_err(),
            "a named file must exist"
        );
    }
}
