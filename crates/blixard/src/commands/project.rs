//! `blixard project`: groups of VMs with their own keys and limits.

use blixard_api::{Client, ProjectView, PutProject};
use blixard_core::{
    DomainGrant, LanName, Mebibytes, Outbound, PortRange, Project, ProjectName, TargetName,
};
use clap::{Args, Subcommand, ValueEnum};

use crate::support::connect::NodeAddress;
use crate::support::hosts;
use crate::support::listing;
use crate::support::output::{self, Output, Table};

/// Commands of `blixard project`.
#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Create a project. Its VMs reach only each other and the internet.
    #[command(after_help = "Examples:
  blixard project create shop --vms 20 --vcpus 40 --memory 64G --disk 1T
  blixard vm create web --image debian --project shop")]
    Create(Definition),
    /// Change the limits of a project, or let it use LANs, ports, devices and backup targets.
    #[command(after_help = "Examples:
  blixard project set shop --lan office --target offsite --ports 8000-8099
  blixard project set shop --unset memory
  blixard project set shop --unset ports --ports 8000-8009")]
    Set {
        #[command(flatten)]
        definition: Definition,
        /// Remove a limit, or empty a list, before the other flags apply. May be repeated.
        #[arg(long, value_name = "PROPERTY")]
        unset: Vec<Property>,
    },
    /// List your projects, with their usage and their limits.
    #[command(after_help = "Examples:
  blixard project list")]
    List(Output),
    /// Show a project, with what it may use.
    #[command(after_help = "Examples:
  blixard project show shop")]
    Show {
        /// The name of the project.
        #[arg(value_name = "NAME")]
        name: ProjectName,
        #[command(flatten)]
        output: Output,
    },
    /// Delete empty projects, with their roles and their rules of single sign-on.
    #[command(after_help = "Examples:
  blixard project delete shop")]
    Delete {
        /// The names of the projects.
        #[arg(value_name = "NAME", required = true)]
        names: Vec<ProjectName>,
        #[command(flatten)]
        output: Output,
    },
}

/// Arguments that define a project.
#[derive(Debug, Args)]
pub(super) struct Definition {
    /// The name of the project.
    #[arg(value_name = "NAME")]
    name: ProjectName,
    /// Limit the number of the project's VMs, including stopped VMs.
    #[arg(long, value_name = "N")]
    vms: Option<u32>,
    /// Limit the total number of virtual CPUs of the project's VMs.
    #[arg(long, value_name = "N")]
    vcpus: Option<u32>,
    /// Limit the total memory of the project's VMs, as in 64G.
    #[arg(long, value_name = "SIZE")]
    memory: Option<Mebibytes>,
    /// Limit the total size of the project's disks and volumes, as in 1T. Each replica counts too.
    #[arg(long, value_name = "SIZE")]
    disk: Option<Mebibytes>,
    /// Let the project's VMs connect to this LAN. May be repeated.
    #[arg(long, value_name = "NAME")]
    lan: Vec<LanName>,
    /// Let the project store backups on this target. May be repeated.
    #[arg(long, value_name = "TARGET")]
    target: Vec<TargetName>,
    /// Let the project's VMs use this device of a host. May be repeated.
    #[arg(long, value_name = "DEVICE")]
    device: Vec<blixard_core::DeviceName>,
    /// Let the project use this pool. Projects without this grant can then create no new disks in the pool. May be
    /// repeated.
    #[arg(long, value_name = "POOL")]
    pool: Vec<blixard_core::PoolName>,
    /// Let the project's VMs have this domain and all names below it, on these hosts: NAME@HOST, NAME@KEY=VALUE or
    /// NAME@all. May be repeated.
    #[arg(long, value_name = "DOMAIN", value_parser = hosts::parse_with_host::<DomainGrant>)]
    domain: Vec<DomainGrant>,
    /// Let the project's VMs publish on these host ports, as in 8000-8099. May be repeated.
    #[arg(long, value_name = "PORT[-PORT]", value_delimiter = ',')]
    ports: Vec<PortRange>,
    /// Limit the outbound access of the project's guests: all, internet or none. `all` includes the networks of their
    /// hosts.
    /// Default: internet.
    #[arg(long, value_name = "WHERE")]
    outbound: Option<Outbound>,
    #[command(flatten)]
    output: Output,
}

/// Property that a project need not have.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum Property {
    Vms,
    Vcpus,
    Memory,
    Disk,
    Lans,
    Targets,
    Devices,
    Pools,
    Domains,
    Ports,
}

impl Property {
    fn unset(self, project: &mut Project) {
        match self {
            Self::Vms => project.vms = None,
            Self::Vcpus => project.vcpus = None,
            Self::Memory => project.memory = None,
            Self::Disk => project.disk = None,
            Self::Lans => project.lans.clear(),
            Self::Targets => project.targets.clear(),
            Self::Devices => project.devices.clear(),
            Self::Pools => project.pools.clear(),
            Self::Domains => project.domains.clear(),
            Self::Ports => project.ports.clear(),
        }
    }
}

impl Definition {
    /// Adds the flags to a project, and writes it.
    async fn write(
        self,
        client: &Client,
        mut project: Project,
        only_new: bool,
    ) -> anyhow::Result<()> {
        project.vms = self.vms.or(project.vms);
        project.vcpus = self.vcpus.or(project.vcpus);
        project.memory = self.memory.or(project.memory);
        project.disk = self.disk.or(project.disk);
        project.lans.extend(self.lan);
        project.targets.extend(self.target);
        project.devices.extend(self.device);
        project.pools.extend(self.pool);
        for grant in self.domain {
            if !project.domains.contains(&grant) {
                project.domains.push(grant);
            }
        }
        project.ports.extend(self.ports);
        project.outbound = self.outbound.unwrap_or(project.outbound);

        let mut request = PutProject::new(project);
        request.only_new = only_new;
        let view = client.put_project(&request).await?;
        let name = &self.name;
        self.output.show(&view, details, |_| vec![name])?;
        if only_new {
            output::note(&format!(
                "give it a user: `blixard client grant KEY --role operator --project {name}`"
            ));
        }
        Ok(())
    }
}

pub(super) async fn run(node: NodeAddress, verb: Verb) -> anyhow::Result<()> {
    node.ask(async |client| match verb {
        Verb::Create(definition) => {
            let project = Project::new(definition.name.clone());
            definition.write(client, project, true).await
        }
        Verb::Set { definition, unset } => {
            let mut project = client.project(&definition.name).await?.definition;
            for property in unset {
                property.unset(&mut project);
            }
            definition.write(client, project, false).await
        }
        Verb::List(output) => {
            let views = listing::sorted(client.projects().await?, |view| {
                view.definition.name.as_str()
            });
            output.show(
                &views,
                |views| table(views).render(),
                |views| {
                    views
                        .iter()
                        .map(|view| view.definition.name.clone())
                        .collect()
                },
            )
        }
        Verb::Show { name, output } => {
            output.show(&client.project(&name).await?, details, |_| vec![&name])
        }
        Verb::Delete { names, output } => {
            let delete = async |name: &ProjectName| {
                client.delete_project(name).await?;
                output.show(
                    name,
                    |_| format!("project {name} is deleted\n"),
                    |_| vec![name],
                )
            };
            listing::for_each(&names, delete).await
        }
    })
    .await
}

/// Formats a project's use of VMs, vCPUs, memory and disk, each with its limit if there is one.
fn sums(view: &ProjectView) -> [String; 4] {
    let used = &view.used;
    let limits = &view.definition;
    [
        count_text(used.vms, limits.vms),
        count_text(used.vcpus, limits.vcpus),
        size_text(used.memory_mib, limits.memory),
        size_text(used.disk_mib, limits.disk),
    ]
}

fn count_text(count: u64, limit: Option<u32>) -> String {
    match limit {
        Some(limit) => format!("{count} of {limit}"),
        None => count.to_string(),
    }
}

fn size_text(size_mib: u64, limit: Option<Mebibytes>) -> String {
    let size = output::mebibytes(size_mib);
    match limit {
        Some(limit) => format!("{size} of {}", output::mebibytes(limit.0)),
        None => size,
    }
}

fn table(views: &[ProjectView]) -> Table {
    let mut table = Table::new(&["NAME", "VMS", "VCPUS", "MEMORY", "DISK"]);
    for view in views {
        let [vms, vcpus, memory, disk] = sums(view);
        table.row([&view.definition.name, &vms, &vcpus, &memory, &disk]);
    }
    table
}

fn details(view: &ProjectView) -> String {
    let project = &view.definition;
    let mut table = Table::of_pairs();
    table.row([&"name", &project.name]);
    for (name, sum) in ["VMs", "vcpus", "memory", "disk"].iter().zip(sums(view)) {
        table.row([name, &sum]);
    }
    if !project.name.is_default() {
        table.row([&"LANs", &output::list(&project.lans)]);
        table.row([&"targets", &output::list(&project.targets)]);
        table.row([&"devices", &output::list(&project.devices)]);
        table.row([&"pools", &output::list(&project.pools)]);
        let domains = project.domains.iter();
        let domains = domains.map(|grant| hosts::in_publication(&grant.to_string()));
        table.row([&"domains", &output::list(domains)]);
        table.row([&"ports", &output::list(&project.ports)]);
        table.row([&"outbound", &project.outbound]);
    }
    table.render()
}
