//! The command line: arguments, help texts and output.
//!
//! Each group of commands has one file. A command parses its arguments into one type, sends requests to a node through
//! the client of the control API, and prints the answer. It takes no decision about the cluster. Results go to standard
//! output, and everything else to standard error.

mod access;
mod acme;
mod api;
pub(crate) mod apply;
mod backup;
mod catalog;
mod cluster;
mod context;
mod device;
mod discover;
mod disk_export;
mod dns;
mod doctor;
mod document;
mod domain;
mod drain;
pub(crate) mod event;
mod fetch;
mod help;
mod history;
mod host;
mod image;
mod inventory;
mod level;
#[cfg_attr(not(feature = "node"), path = "local/refusals.rs")]
mod local;
mod logs;
mod network;
mod notification;
mod operation;
mod peer;
mod policy;
mod pool;
mod project;
mod provider;
mod recover;
mod reference;
mod relay;
mod replica;
mod share;
mod shell;
pub(crate) mod status;
mod team;
pub(crate) mod transfer;
mod trash;
mod ui;
mod upgrade;
pub(crate) mod vm;
mod volume;
mod voters;
mod what_if;

use std::process::ExitCode;

use anyhow::Context;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::failure::{Exit, Failure};
use crate::ssh;
use crate::support::connect::{self, NodeAddress};
use crate::support::hosts::{self, UnknownHost};
use crate::support::log;
use crate::support::output::{self, Output};
use crate::support::tips::with_tips;
use crate::support::traces::Traces;
use crate::support::usage::{exit_with, without_harmful_tips};
use futures::FutureExt;
use tracing::Instrument;

/// Turn Linux hosts in any location into one VM cluster.
#[derive(Debug, Parser)]
#[command(
    name = "blixard",
    version,
    max_term_width = 100,
    arg_required_else_help = true
)]
pub(crate) struct Cli {
    #[command(flatten)]
    node: NodeAddress,
    #[command(subcommand)]
    verb: Verb,
    /// Full name of the command, as in `blixard vm create`.
    #[arg(skip)]
    full_name: String,
    /// Format that the command's flag selects, which its error has too.
    #[arg(skip)]
    pub(crate) output: Output,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Create a VM from an image, and open a shell in it or follow its container. Downloads the image if the cluster
    /// does not have it.
    #[command(after_help = "Examples:
  blixard run debian
  blixard run fedora --name build --memory 4G --disk 20G
  blixard run debian -- uname -a
  blixard run docker.io/library/nginx --detach --publish 8080:80
  blixard run --rm ghcr.io/shop/tests -- make check")]
    Run(Box<vm::run::Run>),
    /// Run Blixard's daemon (the node) on this host. The first node creates a cluster.
    #[command(after_help = "Examples:
  blixard node --bind 127.0.0.1:7001 --data-dir ./data1                             create a cluster
  blixard node --bind 127.0.0.1:7002 --data-dir ./data2 --peers 127.0.0.1:7001      join a cluster
  blixard node --id 3 --join $(blixard cluster token create --addr 127.0.0.1:7001)
  blixard node --config /etc/blixard/blixard.toml --log-format json")]
    Node(local::NodeArgs),
    /// Show the configuration that `blixard node` would start with.
    #[command(subcommand)]
    Config(local::ConfigVerb),
    /// Save names for clusters, and select the current one.
    #[command(subcommand)]
    Context(context::Verb),
    /// Show the quorum, admit hosts, change settings, and upgrade.
    #[command(subcommand)]
    Cluster(ClusterVerb),
    /// Add, list, label, drain and remove hosts.
    #[command(subcommand)]
    Host(host::Verb),
    /// Show your key, and give other keys access to the cluster.
    #[command(subcommand)]
    Client(access::Verb),
    /// Give HA, replicas, backups and snapshots to all VMs with a label.
    #[command(subcommand)]
    Policy(policy::Verb),
    /// Manage storage pools: more places for disks, such as an SSD or a hard disk.
    #[command(subcommand)]
    Pool(pool::Verb),
    /// Name USB and PCI devices of hosts, for passthrough to VMs.
    #[command(subcommand)]
    Device(device::Verb),
    /// Separate teams: each has its own VMs, keys and limits.
    #[command(subcommand)]
    Project(project::Verb),
    /// Let users and CI jobs sign in by OpenID Connect.
    #[command(subcommand)]
    Sso(team::Verb),
    /// Sign in by single sign-on, to get a role for your key. Prints a URL to open, and a code to enter there.
    #[command(after_help = "Examples:
  blixard login --addr 10.0.0.1:7001
  blixard login --token-file token.jwt          a CI job with its own ID token")]
    Login(team::Login),
    /// Manage the cluster with OpenTofu or Terraform.
    #[command(subcommand)]
    Provider(provider::Verb),
    /// Import, list and export the images that VMs boot from.
    #[command(subcommand)]
    Image(image::Verb),
    /// Publish images for other clusters, and pull theirs.
    #[command(subcommand)]
    Catalog(catalog::Verb),
    /// Read and write small values that every host stores. These documents work without a leader, too.
    #[command(subcommand)]
    Doc(document::Verb),
    /// Share a file or a folder. Prints a ticket: each user who has it can fetch the content.
    #[command(after_help = "Examples:
  blixard share report.pdf                         share it for a day
  blixard share ./photos --ttl 7d --name trip
  blixard share list
  blixard share delete 6a1f0c9d2e4b8a37")]
    Share(share::Share),
    /// Fetch a shared file or folder with its ticket. This needs no cluster.
    #[command(after_help = "Examples:
  blixard fetch TICKET                     write to the shared name
  blixard fetch TICKET ./photos            run it again to resume the transfer
  pass show ticket | blixard fetch -")]
    Fetch(fetch::Fetch),
    /// Show how hosts reach each other. Also shows how reliable each host has been as a source of images.
    #[command(subcommand)]
    Peer(peer::Verb),
    /// Manage the guests' networks, and check the network between hosts.
    #[command(subcommand)]
    Net(network::Verb),
    /// Manage the names under which hosts serve VMs with HTTPS. `blixard vm set --domain` adds one.
    #[command(subcommand)]
    Domain(domain::Verb),
    /// Choose the CAs that issue the certificates of domains.
    #[command(subcommand)]
    Acme(acme::Verb),
    /// Find problems of a host, with advice for each. The checks cover the host itself, its network, peers, consensus
    /// and transfers.
    #[command(after_help = "Examples:
  blixard doctor                             check the host that answers
  blixard doctor --all                       check every host
  blixard doctor --test                      test this host with a tiny guest
  blixard doctor --bundle report.tar         write an archive for a bug report

If no host of the cluster answers, the command checks only this host.

Exit codes: 0 without problems, 1 with warnings, 2 with failures; others as for all commands.")]
    Doctor(doctor::Doctor),
    /// Show transfers of images between hosts, and limit their rate.
    #[command(subcommand)]
    Transfer(transfer::Verb),
    /// Run a relay for hosts that cannot reach each other directly.
    ///
    /// Start at least one `blixard node` with `--relay http://HOST:3340`, so that the hosts find the relay. The relay
    /// sees which hosts communicate, but cannot read their traffic. The relay asks the cluster which keys to serve. For
    /// this, the relay uses your
    /// client key on this host, which needs the role `viewer`.
    #[command(after_help = "Examples:
  blixard relay --addr TICKET
  blixard relay --addr TICKET --bind 0.0.0.0:443 --certificate chain.pem --key key.pem
  blixard relay --allow KEY --allow KEY                serve only these keys, without a cluster")]
    Relay(relay::RelayArgs),
    /// Create, run, migrate and delete virtual machines.
    #[command(subcommand)]
    Vm(vm::Verb),
    /// Create disks for data that outlive VMs, and attach them.
    #[command(subcommand)]
    Volume(volume::Verb),
    /// Bring back deleted VMs, volumes and disks. The trash also has replaced disks and dropped replicas.
    #[command(subcommand)]
    Trash(trash::Verb),
    /// Make, verify and restore backups, in an S3 bucket or a folder.
    #[command(subcommand)]
    Backup(backup::Verb),
    /// Follow and cancel work that takes time. Operations are snapshots, backups, restores, migrations and drains.
    #[command(subcommand)]
    Operation(operation::Verb),
    /// Create and change the VMs that a file describes, also a Compose file. Imports their images.
    #[command(after_help = "Examples:
  blixard apply -f cluster.yaml --dry-run     show what would change, and when it would apply
  blixard apply -f cluster.yaml
  blixard apply -f cluster.yaml --prune       also delete what this file once made and no longer has
  blixard apply -f compose.yaml --dry-run     show the VM that each service of a Compose file becomes
  blixard apply --schema > cluster.schema.json")]
    Apply(apply::Apply),
    /// Print VMs as a file for `blixard apply`. It includes the images that they need.
    #[command(after_help = "Examples:
  blixard export > cluster.yaml
  blixard export web db
  blixard export --label team=shop")]
    Export(apply::Export),
    /// Print an inventory of the VMs for Ansible, with groups from their labels.
    #[command(after_help = "Examples:
  blixard inventory > inventory.yaml
  ansible -i inventory.yaml label_team_shop -m ping")]
    Inventory(inventory::Inventory),
    /// Let ssh, scp, rsync and editors reach the guests. Prints a configuration for `ssh web.blixard`.
    #[command(after_help = "Examples:
  blixard ssh-config >> ~/.ssh/config")]
    SshConfig,
    /// Show what has happened to VMs, images and hosts. Each event names the client that caused it.
    #[command(after_help = "Examples:
  blixard events                        the last 50 events
  blixard events -f                     the last 50, and new ones as they happen
  blixard events --vm web -n 1000       all stored events of a VM
  blixard events -f --host rack -o json   one JSON object per line")]
    Events(event::Events),
    /// Show the logs of all hosts and guests, merged by time. This works without a leader, too.
    #[command(after_help = "Examples:
  blixard logs                                   the last hour
  blixard logs --since 2d --level warn
  blixard logs -f --vm web                       its console, and what the hosts log about it
  blixard logs --host rack --grep 'no space' -o json
  blixard logs export ./logs --since 7d")]
    Logs(logs::Logs),
    /// Send notifications about problems by webhook, email or ntfy.
    #[command(subcommand)]
    Notify(notification::Verb),
    /// Open a dashboard in this terminal. It shows VMs, hosts, transfers and events, starts and stops VMs, and opens consoles.
    #[command(after_help = "Examples:
  blixard top                           `?` lists the keys, `q` quits
  blixard top --context lab")]
    Top,
    /// Open the web dashboard of the cluster. It runs on this host with your key, until Ctrl-C.
    #[command(after_help = "Examples:
  blixard ui
  blixard ui --context lab
  blixard ui --host rack                           a link to the dashboard that this host serves
  blixard ui --listen 127.0.0.1:8420 --no-open     for `ssh -L 8420:127.0.0.1:8420` from another host")]
    Ui(ui::Ui),
    /// Offer the control API to other programs.
    #[command(subcommand)]
    Api(api::Verb),
    /// Print a script that completes command lines in a shell.
    #[command(after_help = "Examples:
  blixard completions bash > ~/.local/share/bash-completion/completions/blixard
  blixard completions zsh > ~/.zfunc/_blixard       a folder in fpath
  blixard completions fish > ~/.config/fish/completions/blixard.fish")]
    Completions(shell::CompletionsArgs),
    /// Print the version.
    #[command(after_help = "Examples:
  blixard version")]
    Version(Output),
    /// Print the names that may follow an incomplete command line. Completion scripts run this.
    #[command(hide = true)]
    Names {
        /// The command line up to the cursor.
        line: String,
    },
    /// Write the reference of the commands. Packages already contain it as manual pages.
    #[command(hide = true)]
    Man(reference::Arguments),
}

/// Commands of `blixard cluster`. Those in `WithoutNode` also work on a host that belongs to no cluster yet.
#[derive(Debug, Subcommand)]
enum ClusterVerb {
    #[command(flatten)]
    WithNode(cluster::Verb),
    #[command(flatten)]
    WithoutNode(discover::Verb),
}

impl Verb {
    /// Returns true if the command has no use for `--addr` and `--context`.
    fn ignores_node_address(&self) -> bool {
        match self {
            Self::Context(verb) => !matches!(verb, context::Verb::Show { .. }),
            Self::Client(verb) => matches!(verb, access::Verb::Id { .. }),
            Self::Host(verb) => matches!(verb, host::Verb::Init(_)),
            Self::Node(_) | Self::Config(_) | Self::Fetch(_) | Self::Provider(_) => true,
            Self::Pool(_) | Self::Device(_) | Self::Domain(_) | Self::Acme(_) => false,
            Self::Policy(_) | Self::Project(_) | Self::Sso(_) | Self::Login(_) => false,
            Self::Completions(_) | Self::Man(_) | Self::Version(_) | Self::Names { .. } => true,
            Self::Run(_)
            | Self::SshConfig
            | Self::Logs(_)
            | Self::Notify(_)
            | Self::Top
            | Self::Ui(_) => false,
            Self::Apply(_) | Self::Export(_) | Self::Inventory(_) | Self::Volume(_) => false,
            Self::Backup(verb) => matches!(verb, backup::Verb::Extract { .. }),
            Self::Api(verb) => matches!(verb, api::Verb::Openapi),
            Self::Cluster(verb) => matches!(verb, ClusterVerb::WithoutNode(_)),
            Self::Image(_)
            | Self::Catalog(_)
            | Self::Doc(_)
            | Self::Peer(_)
            | Self::Transfer(_) => false,
            Self::Vm(_)
            | Self::Operation(_)
            | Self::Trash(_)
            | Self::Events(_)
            | Self::Share(_)
            | Self::Relay(_)
            | Self::Net(_)
            | Self::Doctor(_) => false,
        }
    }
}

/// Returns the definition of the command line, with all help texts.
pub(crate) fn command() -> clap::Command {
    help::arrange(Cli::command())
}

/// Runs a guard, a router or a proxy, if the command line names one. Only nodes start these processes, and a guest waits for
/// them. So this function bypasses clap, which would first build the definitions of all commands.
pub(crate) fn run_for_node() -> Option<anyhow::Result<ExitCode>> {
    let mut arguments = std::env::args_os().skip(1);
    match arguments.next()?.to_str()? {
        // The hypervisor dies with the thread that started it. So the guard runs on this thread, and starts no other.
        "guard" => Some(local::guard(arguments.collect())),
        "router" => Some(local::router(&Vec::from_iter(arguments))),
        "proxy" => Some(local::proxy(&Vec::from_iter(arguments))),
        _ => None,
    }
}

/// Parses the command line. Ends the process when it only asks for help or is wrong.
pub(crate) fn parse() -> Cli {
    if std::env::args_os().len() == 1 {
        output::note(help::FIRST_STEPS);
        std::process::exit(Exit::Usage as i32);
    }
    try_parse().unwrap_or_else(|error| exit_with(error))
}

/// Parses the command line again if it has the name of a host, whose number only the cluster knows.
fn with_host_numbers(cli: Cli) -> anyhow::Result<Cli> {
    if !hosts::has_placeholder() {
        return Ok(cli);
    }
    block_on(cli.node.ask(async |client| Ok(hosts::load(client).await?)))?;
    try_parse().map_err(|error| {
        let cause = std::error::Error::source(&error).and_then(|source| source.downcast_ref());
        let failure = match cause {
            Some(missing @ UnknownHost::Missing { .. }) => Failure::new(Exit::NotFound, missing),
            Some(ambiguous) => Failure::usage(ambiguous),
            None => exit_with(error),
        };
        failure.next_step("see `blixard host list`").into()
    })
}

/// Commands that have no flag for the output format, but name hosts in their output.
const PRINT_HOSTS: [&str; 3] = ["blixard run", "blixard export", "blixard net connect"];

fn try_parse() -> Result<Cli, clap::Error> {
    let mut words = Vec::from_iter(std::env::args_os());
    share::keep_path_argument(&mut words);
    let mut command = command();
    let matches = command
        .try_get_matches_from_mut(&words)
        .map_err(|error| without_harmful_tips(with_tips(error, &command, &words)))?;
    let mut cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;

    let verbs = std::iter::successors(matches.subcommand(), |(_, inner)| inner.subcommand());
    let output = verbs
        .clone()
        .last()
        .and_then(|(_, flags)| Output::of(flags));
    cli.output = output.unwrap_or_default();
    cli.full_name = ["blixard"]
        .into_iter()
        .chain(verbs.map(|(verb, _)| verb))
        .collect::<Vec<_>>()
        .join(" ");
    let is_for_people =
        output.is_some_and(Output::is_table) || PRINT_HOSTS.contains(&cli.full_name.as_str());
    cli.node.prints_hosts = is_for_people && hosts::are_shown();

    let names_a_node = [connect::ADDR, connect::CONTEXT]
        .iter()
        .any(|id| matches.value_source(id).is_some());
    if cli.verb.ignores_node_address() && names_a_node {
        let message = "this command does not use --addr and --context";
        return Err(command.error(clap::error::ErrorKind::ArgumentConflict, message));
    }
    Ok(cli)
}

/// Work that is left for `main`. `top` and the provider depend on this module, so calling them from here would make the
/// dependency circular.
pub(crate) enum Next {
    /// End with success, or with an exit code of the command's own, as checks and workloads have.
    Exit(ExitCode),
    RunTop(NodeAddress),
    ServeProvider,
}

/// Runs the command.
pub(crate) fn run(cli: Cli) -> anyhow::Result<Next> {
    let Cli {
        node,
        verb,
        full_name,
        ..
    } = with_host_numbers(cli)?;
    let done = match verb {
        Verb::Top => return Ok(Next::RunTop(node)),
        Verb::Provider(provider::Verb::Serve) => return Ok(Next::ServeProvider),
        // These commands choose their exit code: the severity of their findings, or the code of a workload.
        Verb::Net(verb) => return ask(&full_name, network::run(node, verb)).map(Next::Exit),
        Verb::Doctor(doctor) => return ask(&full_name, doctor::run(node, doctor)).map(Next::Exit),
        Verb::Run(run) => return ask(&full_name, vm::run::run(node, *run)).map(Next::Exit),
        Verb::Node(arguments) => block_on(local::run_node(arguments)),
        Verb::Relay(arguments) => block_on(relay::run(node, arguments)),
        Verb::Config(verb) => local::show_config(verb),
        Verb::Client(verb) => ask(&full_name, access::run(node, verb)),
        Verb::Policy(verb) => ask(&full_name, policy::run(node, verb)),
        Verb::Pool(verb) => ask(&full_name, pool::run(node, verb)),
        Verb::Device(verb) => ask(&full_name, device::run(node, verb)),
        Verb::Domain(verb) => ask(&full_name, domain::run(node, verb)),
        Verb::Acme(verb) => ask(&full_name, acme::run(node, verb)),
        Verb::Project(verb) => ask(&full_name, project::run(node, verb)),
        Verb::Sso(verb) => ask(&full_name, team::run(node, verb)),
        Verb::Login(login) => ask(&full_name, team::log_in(node, login)),
        Verb::Provider(provider::Verb::Install { dir, output }) => provider::install(dir, output),
        Verb::Host(verb) => ask(&full_name, host::run(node, verb)),
        Verb::Context(verb) => context::run(&node, verb),
        Verb::Completions(args) => shell::completions(command(), &args),
        Verb::Version(output) => {
            let version = env!("CARGO_PKG_VERSION");
            let text = |_: &_| command().render_version();
            output.show(&serde_json::json!({ "version": version }), text, |_| {
                vec![version]
            })
        }
        Verb::Names { line } => block_on(shell::names(&line)),
        Verb::SshConfig => ssh::config::print(&node),
        Verb::Man(args) => reference::write(command(), &args),
        Verb::Ui(ui) => ask(&full_name, ui::run(node, ui)),
        Verb::Api(verb) => ask(&full_name, api::run(node, verb)),
        Verb::Cluster(ClusterVerb::WithNode(verb)) => ask(&full_name, cluster::run(node, verb)),
        Verb::Cluster(ClusterVerb::WithoutNode(verb)) => ask(&full_name, discover::run(verb)),
        Verb::Image(verb) => ask(&full_name, image::run(node, verb)),
        Verb::Catalog(verb) => ask(&full_name, catalog::run(node, verb)),
        Verb::Doc(verb) => ask(&full_name, document::run(node, verb)),
        Verb::Share(share) => ask(&full_name, share::run(node, share)),
        Verb::Fetch(fetch) => ask(&full_name, fetch::run(fetch)),
        Verb::Peer(verb) => ask(&full_name, peer::run(node, verb)),
        Verb::Transfer(verb) => ask(&full_name, transfer::run(node, verb)),
        Verb::Vm(verb) => ask(&full_name, vm::run(node, verb)),
        Verb::Trash(verb) => ask(&full_name, trash::run(node, verb)),
        Verb::Volume(verb) => ask(&full_name, volume::run(node, verb)),
        Verb::Backup(verb) => ask(&full_name, backup::run(node, verb)),
        Verb::Operation(verb) => ask(&full_name, operation::run(node, verb)),
        Verb::Apply(arguments) => ask(&full_name, apply::run(node, arguments)),
        Verb::Export(arguments) => ask(&full_name, apply::export(node, arguments)),
        Verb::Inventory(arguments) => ask(&full_name, inventory::run(node, arguments)),
        Verb::Logs(logs) => ask(&full_name, logs::run(node, logs)),
        Verb::Notify(verb) => ask(&full_name, notification::run(node, verb)),
        Verb::Events(events) => ask(&full_name, event::run(node, events)),
    };
    done.map(|()| Next::Exit(Exit::Success.into()))
}

/// Runs a command that talks to a node.
pub(crate) fn ask<T>(
    full_name: &str,
    verb: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let traces = Traces::of_command().map_err(|error| Failure::usage(format!("{error:#}")))?;
    if traces.is_some() || std::env::var_os(log::VARIABLE).is_some() {
        log::start("off", log::LogFormat::Pretty, traces.as_ref())?;
    }
    // This span is the parent of all spans that the command causes, on any node.
    let span = tracing::info_span!(target: blixard_runtime::trace::TARGET, "command", otel.name = full_name);
    // Boxing the future avoids a separate instantiation of `instrument` and `block_on` for each command.
    block_on(verb.boxed_local().instrument(span))
}

fn block_on<T>(verb: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    // One worker thread serves all short tasks: passing tasks between threads costs more than the tasks themselves.
    // Bulk transfers, disk access and long computations run on other threads.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    let runtime = runtime.context("start the async runtime")?;
    let result = runtime.block_on(verb);
    // A blocking thread may still wait for a key press, so the runtime does not wait for its threads.
    runtime.shutdown_background();
    result
}

#[cfg(test)]
mod tests;
