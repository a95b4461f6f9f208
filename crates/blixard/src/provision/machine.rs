//! A host that the user can log in to. `machine.sh` has the steps that run there.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use anyhow::{Context, bail};
use blixard_api::{Checkup, Finding};
use blixard_core::EndpointId;
use blixard_transport::{PeerAddress, Registry, Ticket};
use tokio::io::AsyncRead;

use super::destination::Destination;
use super::software::{Payload, Software};
use super::ssh::{Connection, enclosed};
use crate::failure::{Exit, Failure};
use crate::support::output;

const STEPS: &str = include_str!("machine.sh");
/// Folder on the host for the files to install. Only root can write there.
const STAGING: &str = "/var/cache/blixard-install";

/// Installation of Blixard on a host.
struct Installation {
    is_package: bool,
    version: String,
    /// `KillMode` of the systemd service. Only with `process` do guests survive a restart of the service.
    kill_mode: String,
}

/// A host, with the facts of its last inspection.
pub(crate) struct Machine {
    connection: Connection,
    architecture: String,
    installation: Option<Installation>,
    /// Name of the firewall that is active.
    firewall: Option<String>,
    /// True if its settings name a cluster to join.
    pub(super) has_join_setting: bool,
    /// Registry file of the host's node. `None` if the host has never created or joined a cluster.
    pub(crate) node: Option<Registry>,
}

impl Machine {
    /// Logs in to a host, and inspects it. Changes nothing.
    pub(crate) async fn connect(destination: Destination) -> anyhow::Result<Self> {
        let name = destination.to_string();
        let connect = async {
            let mut machine = Self {
                connection: Connection::open(destination).await?,
                architecture: String::new(),
                installation: None,
                firewall: None,
                has_join_setting: false,
                node: None,
            };
            machine.inspect().await?;
            anyhow::Ok(machine)
        };
        connect.await.context(name)
    }

    pub(crate) fn destination(&self) -> &Destination {
        &self.connection.destination
    }

    pub(super) async fn host_name(&self) -> Option<String> {
        self.connection.host_name().await
    }

    /// Names the port of a node, with the command that opens it in the firewall of this host.
    pub(super) fn port_to_open(&self, peer: &PeerAddress) -> String {
        let Some(port) = peer.addresses.first().map(std::net::SocketAddr::port) else {
            return "UDP port of the setting `bind`".to_owned();
        };
        match self.firewall.as_deref() {
            Some("firewalld") => format!(
                "UDP port {port} (there: `firewall-cmd --permanent --add-port={port}/udp && firewall-cmd --reload`)"
            ),
            Some("ufw") => format!("UDP port {port} (there: `ufw allow {port}/udp`)"),
            _ => format!("UDP port {port}"),
        }
    }

    /// Prints a line of progress.
    pub(crate) fn note(&self, text: &str) {
        output::note(&format!("{}: {text}", self.destination()));
    }

    async fn inspect(&mut self) -> anyhow::Result<()> {
        let mut facts = self.step("inspect", &[]).await?;
        let mut take = |name| facts.remove(name);
        self.architecture = take("architecture").context("the host has told no facts")?;
        self.installation = take("prefix").map(|prefix| Installation {
            is_package: prefix == "/usr",
            version: take("version").unwrap_or_default(),
            kill_mode: take("kill_mode").unwrap_or_default(),
        });
        self.firewall = take("firewall");
        self.has_join_setting = take("joins").is_some();
        self.node = match take("registry") {
            Some(text) => Some(Registry::decode(text.as_bytes()).context("read its registry")?),
            None => None,
        };
        Ok(())
    }

    /// Runs a step of `machine.sh`, and returns the facts that it prints.
    async fn step(
        &self,
        name: &str,
        variables: &[(&str, &str)],
    ) -> anyhow::Result<BTreeMap<String, String>> {
        let script = script(name, variables);
        let text = self.connection.run("sh -s", script.as_bytes()).await?;
        Ok(facts(&text))
    }

    /// Returns true if the host has a package of the version that this program would bring.
    fn has_package_of(&self, software: &Software) -> bool {
        let Some(installation) = &self.installation else {
            return false;
        };
        matches!(software.payload, Payload::OwnProgram)
            && installation.is_package
            && installation.version == software.version
    }

    /// Checks that the host can get this software.
    pub(super) fn check_installation(&self, software: &Software) -> anyhow::Result<()> {
        if self.has_package_of(software) {
            return Ok(());
        }
        self.check_payload(software)
    }

    fn check_payload(&self, software: &Software) -> anyhow::Result<()> {
        if !matches!(software.payload, Payload::OwnProgram) {
            return Ok(());
        }
        let problem = if self
            .installation
            .as_ref()
            .is_some_and(|installed| installed.is_package)
        {
            "it has the package of Blixard, which only a package can replace".to_owned()
        } else if !cfg!(feature = "node") {
            "this program is a client, which has no node to send".to_owned()
        } else if self.architecture != std::env::consts::ARCH {
            let architecture = output::clean(&self.architecture);
            format!("this program does not run on its architecture, {architecture}")
        } else {
            return Ok(());
        };
        let failure = Failure::new(Exit::Conflict, format!("{}: {problem}", self.destination()));
        bail!(failure.next_step("name the folder of a release with --release"))
    }

    /// Checks that the host can change to this software while its guests run.
    pub(crate) fn check_upgrade(&self, software: &Software) -> anyhow::Result<()> {
        let problem = match &self.installation {
            None => "its node is no service that Blixard has installed",
            Some(installation) if installation.kill_mode != "process" => {
                "a restart of its service would end its guests, because it lacks KillMode=process"
            }
            Some(_) => return self.check_payload(software),
        };
        let failure = Failure::new(Exit::Conflict, format!("{}: {problem}", self.destination()));
        bail!(failure.next_step("upgrade this host by hand"))
    }

    /// Installs the software and the tools that it needs. Starts nothing.
    pub(super) async fn install(&self, software: &Software) -> anyhow::Result<()> {
        if self.has_package_of(software) {
            return Ok(());
        }
        let staging = self.send(software).await?;
        self.note("installing Blixard and QEMU");
        let variables = [("staging", &*staging), ("installer", software.installer())];
        let installed = self.step("install_software", &variables).await;
        installed.map(drop).context("install Blixard")
    }

    /// Installs the software that [`send`](Self::send) has put into `staging`, and restarts the node. Returns to the old
    /// program if the new one does not start.
    pub(crate) async fn upgrade(&self, software: &Software, staging: &str) -> anyhow::Result<()> {
        self.note("installing it, and restarting the node");
        let variables = [("staging", staging), ("installer", software.installer())];
        self.step("upgrade", &variables).await.map(drop)
    }

    /// Deletes software that was sent and will not be installed. Errors are ignored, because a later command deletes
    /// leftovers.
    pub(crate) async fn discard(&self, staging: &str) {
        let _ = self.step("discard", &[("staging", staging)]).await;
    }

    /// Copies the files of the software into a new folder of the host, and returns its path.
    pub(crate) async fn send(&self, software: &Software) -> anyhow::Result<String> {
        self.note(&format!("sending Blixard {}", software.version));
        let number = getrandom::u64().context("choose the name of a folder")?;
        let staging = format!("{STAGING}/{number:016x}");
        self.step("prepare", &[("staging", &staging)]).await?;

        match &software.payload {
            Payload::OwnProgram => {
                for (name, text) in Payload::FILES_OF_PROGRAM {
                    self.upload(&staging, name, text.as_bytes()).await?;
                }
                let program = tokio::fs::File::open("/proc/self/exe").await;
                let program = program.context("open this program")?;
                self.upload(&staging, "blixard", program).await?;
            }
            Payload::Release(folder) => {
                for name in Payload::FILES_OF_RELEASE {
                    self.upload(&staging, name, folder.open(name).await?)
                        .await?;
                }
                // The installer knows which file fits the host, and verifies that there.
                let mut facts = self.step("name_package", &[("staging", &staging)]).await?;
                let name = facts.remove("file").unwrap_or_default();
                let package = folder.open_package(&name).await?;
                self.upload(&staging, &name, package).await?;
            }
        }
        Ok(staging)
    }

    async fn upload(
        &self,
        staging: &str,
        name: &str,
        content: impl AsyncRead + Unpin,
    ) -> anyhow::Result<()> {
        let command = format!("dd bs=1M status=none of={staging}/{name}");
        let sent = self.connection.run(&command, content).await;
        sent.map(drop).with_context(|| format!("send {name}"))
    }

    /// Runs `doctor --test`, and returns its findings.
    pub(super) async fn test_guest(&self) -> anyhow::Result<Vec<Finding>> {
        let mut facts = self.step("test_guest", &[]).await?;
        let text = facts.remove("findings").unwrap_or_default();
        let Ok(checkups) = serde_json::from_str::<Vec<Checkup>>(&text) else {
            bail!(
                "`blixard doctor --test` has failed: {}",
                output::clean(&text)
            );
        };
        Ok(checkups
            .into_iter()
            .flat_map(|checkup| checkup.findings)
            .collect())
    }

    /// Starts the service, and returns its node. Without a ticket, a new node creates a cluster.
    pub(super) async fn start(&mut self, ticket: Option<&Ticket>) -> anyhow::Result<Registry> {
        let ticket = ticket.map(Ticket::to_string).unwrap_or_default();
        self.step("start_node", &[("ticket", &ticket)]).await?;
        self.inspect().await?;
        let node = self.node.clone();
        node.context("its service runs, but its data directory has no registry file")
    }

    /// Makes a key an admin, by running `blixard cluster grant` as root on the host.
    pub(super) async fn grant(&self, client: EndpointId, name: &str) -> anyhow::Result<()> {
        let variables = [("client", &*client.to_string()), ("name", name)];
        self.step("grant", &variables).await.map(drop)
    }
}

/// Returns the script of a step. Its values travel on standard input, so no list of processes shows a ticket.
fn script(step: &str, variables: &[(&str, &str)]) -> String {
    let mut script = String::new();
    for (name, value) in variables {
        let quoted = value.replace('\'', r"'\''");
        writeln!(script, "{name}='{quoted}'").expect("a string takes any text");
    }
    enclosed(&format!("{script}{STEPS}\n{step}"))
}

fn facts(output: &str) -> BTreeMap<String, String> {
    let mut facts = BTreeMap::new();
    for line in output.lines() {
        let fact = line.strip_prefix("blixard-fact ");
        if let Some((name, value)) = fact.and_then(|fact| fact.split_once(' ')) {
            facts.insert(name.to_owned(), value.to_owned());
        }
    }
    facts
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn run(script: &str) -> BTreeMap<String, String> {
        let mut shell = std::process::Command::new("sh");
        let output = shell.args(["-c", script]).output().unwrap();
        facts(&String::from_utf8(output.stdout).unwrap())
    }

    #[test]
    fn values_stay_text_and_a_script_that_is_cut_off_does_nothing() {
        let name = r#"o'neil $(id) `id` "\n" ; *"#;
        let script = script("echo Welcome; fact name \"$name\"", &[("name", name)]);
        assert_eq!(run(&script), [("name".into(), name.into())].into());

        let end = script.rfind('}').unwrap();
        assert_eq!(run(&script[..end]), BTreeMap::new());
    }
}
