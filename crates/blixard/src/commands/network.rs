//! `blixard net`: checks the network connection of a node's host, and manages the networks of guests.

mod lans;

use std::net::Ipv4Addr;
use std::process::ExitCode;

use blixard_api::{Client, SubnetView};
use blixard_core::{LanDefinition, LanName, NodeId, Ports, Reachability, Subnet, VmName};
use clap::Subcommand;

use super::doctor;
use super::peer::{milliseconds, path_name};
use crate::support::connect::NodeAddress;
use crate::support::output::{self, Output, Table};
use crate::support::{hosts, listing};

/// Commands of `blixard net`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Check the network from a host: UDP, NAT, IPv6, packet size and relays.
    #[command(after_help = "Examples:
  blixard net check
  blixard net check --host 3            run the check on host 3

Exit codes: 0 without problems, 1 with warnings, 2 with failures; others as for all commands.")]
    Check {
        /// Run the check on this host. Default: the host that answers the command.
        #[arg(long = "host", alias = "node", value_name = "HOST", value_parser = hosts::parse)]
        node: Option<NodeId>,
        #[command(flatten)]
        output: Output,
    },
    /// Say whether one VM can connect to another, by which rule, and on which path.
    #[command(after_help = "Examples:
  blixard net explain web db:5432
  blixard net explain web dns:53/udp

Exit codes: 0 if it can connect, 1 if not; others as for all commands.")]
    Explain {
        /// The VM that connects.
        #[arg(value_name = "FROM")]
        from: VmName,
        /// The VM and its port. Without a port, the answer is about ping.
        #[arg(value_name = "TO[:PORT[/udp]]", value_parser = destination)]
        to: (VmName, Option<Ports>),
        #[command(flatten)]
        output: Output,
    },
    /// Create a LAN: guests join it through a bridge that their host has already.
    #[command(after_help = "Examples:
  blixard net create lan --bridge br0
  blixard net create dmz --bridge br0 --vlan 20
  blixard vm create nas --image debian --net lan")]
    Create {
        /// The name of the LAN.
        #[arg(value_name = "NAME")]
        name: LanName,
        /// The name of the bridge, on each host that has one.
        #[arg(long, value_name = "DEVICE")]
        bridge: String,
        /// Put the guests in this VLAN of the bridge, without tags.
        #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u16).range(1..=4094))]
        vlan: Option<u16>,
        #[command(flatten)]
        output: Output,
    },
    /// List the LANs, with the hosts that have their bridges.
    #[command(after_help = "Examples:
  blixard net list")]
    List(Output),
    /// Show a LAN and its VMs.
    #[command(after_help = "Examples:
  blixard net show office")]
    Show {
        /// The name of the LAN.
        #[arg(value_name = "NAME")]
        name: LanName,
        #[command(flatten)]
        output: Output,
    },
    /// Delete LANs that no VM uses. Their bridges stay.
    #[command(after_help = "Examples:
  blixard net delete lan")]
    Delete {
        /// The names of the LANs.
        #[arg(value_name = "NAME", required = true)]
        names: Vec<LanName>,
        #[command(flatten)]
        output: Output,
    },
    /// Show the subnet of the private network, or choose another one while its VMs are stopped.
    #[command(after_help = "Examples:
  blixard net subnet
  blixard net subnet 10.77.0.0/16")]
    Subnet {
        /// The new subnet, from 10.1.0.0/16 to 10.255.0.0/16. Each VM keeps the last two numbers of its address.
        #[arg(value_name = "SUBNET")]
        subnet: Option<Subnet>,
        #[command(flatten)]
        output: Output,
    },
    /// Connect this host to the guests' private network, until Ctrl-C. Uses sudo to create a network device.
    #[command(after_help = "Examples:
  blixard net connect
  curl http://web.internal

Without sudo, use `blixard vm forward`.")]
    Connect,
    /// Replace the guests' router on a host, as after an upgrade. Connections to and from the outside are reset.
    #[command(after_help = "Examples:
  blixard net restart --host 3")]
    Restart {
        /// Replace it on this host. Default: the host that answers the command.
        #[arg(long = "host", alias = "node", value_name = "HOST", value_parser = hosts::parse)]
        node: Option<NodeId>,
        #[command(flatten)]
        output: Output,
    },
}

/// Answer of the cluster's state, with the path between the two nodes.
#[derive(Debug, serde::Serialize)]
struct Explained {
    #[serde(flatten)]
    reach: Reachability,
    /// Result of a ping between the nodes; `null` unless they differ.
    path: Option<String>,
}

fn destination(text: &str) -> Result<(VmName, Option<Ports>), String> {
    let (name, ports) = match text.split_once(':') {
        Some((name, ports)) => (name, Some(ports)),
        None => (text, None),
    };
    let name = name
        .trim_end_matches(".internal")
        .parse::<VmName>()
        .map_err(|error| error.to_string())?;
    Ok((name, ports.map(str::parse).transpose()?))
}

/// Runs `blixard net`.
pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<ExitCode> {
    match verb {
        Verb::Check {
            node: checked,
            output,
        } => {
            let checkup = node
                .ask(async |client| Ok(client.check_net(checked).await?))
                .await?;
            doctor::show(&[checkup], output)
        }
        Verb::Explain {
            from,
            to: (to, ports),
            output,
        } => {
            let explained = node
                .ask(async |client| explain(client, &from, &to, ports).await)
                .await?;
            output.show(&explained, text, |explained| {
                vec![explained.reach.to.clone()]
            })?;
            Ok(if explained.reach.is_allowed {
                ExitCode::SUCCESS
            } else {
                ExitCode::FAILURE
            })
        }
        Verb::Create {
            name,
            bridge,
            vlan,
            output,
        } => {
            let lan = LanDefinition::new(name, bridge, vlan);
            node.ask(async |client| lans::create(client, &lan, output).await)
                .await
                .map(|()| ExitCode::SUCCESS)
        }
        Verb::List(output) => {
            let views = node.ask(async |client| Ok(client.lans().await?)).await?;
            let views = listing::sorted(views, |view| view.name.as_str());
            lans::LANS.list(&views, output).map(|()| ExitCode::SUCCESS)
        }
        Verb::Show { name, output } => {
            let views = node.ask(async |client| Ok(client.lans().await?)).await?;
            lans::LANS
                .show(&views, name.as_str(), output)
                .map(|()| ExitCode::SUCCESS)
        }
        Verb::Delete { names, output } => node
            .ask(async |client| lans::delete(client, &names, output).await)
            .await
            .map(|()| ExitCode::SUCCESS),
        Verb::Subnet { subnet, output } => {
            let view = node
                .ask(async |client| match subnet {
                    Some(subnet) => Ok(client.set_subnet(subnet).await?),
                    None => Ok(client.subnet().await?),
                })
                .await?;
            output.show(&view, subnet_text, |view| {
                Vec::from_iter(view.subnet.clone())
            })?;
            Ok(ExitCode::SUCCESS)
        }
        Verb::Connect => node
            .ask(async |client| super::local::connect(client).await)
            .await
            .map(|()| ExitCode::SUCCESS),
        Verb::Restart { node: host, output } => {
            let host = node
                .ask(async |client| Ok(client.restart_router(host).await?))
                .await?;
            output.show(
                &host,
                |host| {
                    format!(
                        "{} has a new router, if it needs one\n",
                        hosts::mention(host)
                    )
                },
                |host| vec![*host],
            )?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn subnet_text(view: &SubnetView) -> String {
    let sentence = match (&view.subnet, &view.free) {
        (Some(subnet), _) => format!("the subnet of the guests is {subnet}"),
        (None, Some(free)) => format!("no subnet is chosen yet; the first VM would get {free}"),
        (None, None) => {
            "no subnet is chosen yet, and the hosts have routes into all usual ones".to_owned()
        }
    };
    format!("{}\n", output::clean(&sentence))
}

async fn explain(
    client: &Client,
    from: &VmName,
    to: &VmName,
    ports: Option<Ports>,
) -> anyhow::Result<Explained> {
    let mut reach = client.reach(from, to, ports).await?;
    let mut path = None;
    if let (Some(from), Some(to)) = (reach.from_node, reach.to_node)
        && from != to
    {
        match client.ping(to, Some(from)).await {
            Ok(ping) => {
                path = Some(format!(
                    "{}, {}",
                    path_name(ping.path),
                    milliseconds(ping.round_trip_us)
                ))
            }
            Err(error) if reach.is_allowed => {
                reach.reason = format!(
                    "{}, but node {from} does not reach node {to}: {error}",
                    reach.reason
                );
                reach.is_allowed = false;
                reach.advice = Some("see `blixard cluster status`".to_owned());
            }
            Err(_) => {}
        }
    }

    // A host without a router gives its guests the user-mode network, whatever the state says.
    for (name, node) in [(from, reach.from_node), (to, reach.to_node)] {
        if !reach.is_allowed {
            break;
        }
        let Some(node) = node else {
            continue;
        };
        let router = client.router(Some(node)).await?;
        let obstacle = match router.failure {
            Some(failure) => format!("node {node} has no router: {failure}"),
            None if router.fallbacks.contains(name) => {
                format!("{name} was started without a router")
            }
            None => continue,
        };
        reach.reason = format!("{}, but {obstacle}", reach.reason);
        reach.is_allowed = false;
        reach.advice = Some(format!("see `blixard doctor --host {node}`"));
    }
    Ok(Explained { reach, path })
}

/// Names a VM with its address and its node, as far as it has them.
fn vm_text(name: &VmName, address: Option<Ipv4Addr>, node: Option<NodeId>) -> String {
    let mut text = name.to_string();
    if let Some(address) = address {
        text += &format!(" at {address}");
    }
    if let Some(node) = node {
        text += &format!(" on {}", hosts::mention(node));
    }
    text
}

fn text(Explained { reach, path }: &Explained) -> String {
    let mut table = Table::of_pairs();
    table.row([
        &"from",
        &vm_text(&reach.from, reach.from_address, reach.from_node),
    ]);
    table.row([&"to", &vm_text(&reach.to, reach.to_address, reach.to_node)]);
    for (name, value) in [("path", path), ("next", &reach.advice)] {
        if let Some(value) = value {
            table.row([&name, &output::sentence(value)]);
        }
    }
    format!(
        "{}: {}\n{}",
        if reach.is_allowed { "yes" } else { "no" },
        output::sentence(&reach.reason),
        table.render()
    )
}
