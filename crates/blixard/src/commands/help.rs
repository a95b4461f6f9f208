//! Arranges the help: commands and flags stand in groups by purpose, with the daily ones first.

use std::fmt::Write;

use clap::Command;

use crate::failure::EXIT_CODES;

/// Headings, each with its commands or flags in their order, separated by spaces.
type Groups = &'static [(&'static str, &'static str)];

/// Groups of the long lists of commands, by the path of their parent.
pub(super) const COMMAND_GROUPS: &[(&str, Groups)] = &[
    (
        "blixard",
        &[
            ("Every day", "run vm host ui top"),
            ("Disks", "image volume pool backup policy trash"),
            (
                "Watch and diagnose",
                "doctor events logs operation notify peer transfer",
            ),
            (
                "Set up",
                "node cluster net domain acme device context config relay",
            ),
            ("Teams", "login client project sso"),
            (
                "Automate",
                "apply export provider inventory ssh-config api completions version",
            ),
            ("Share with others", "share fetch doc catalog"),
        ],
    ),
    (
        "blixard vm",
        &[
            (
                "Every day",
                "list create show ssh start stop restart set delete",
            ),
            ("Reach the guest", "exec cp console logs screen forward"),
            ("Disks", "snapshot clone cd import export-disk cancel"),
            ("Hosts", "migrate recover failover explain"),
            ("More", "suspend resume rename"),
        ],
    ),
    (
        "blixard cluster",
        &[
            ("Every day", "status what-if rebalance upgrade log"),
            (
                "Add and remove hosts",
                "token discover join dns-record leave",
            ),
            ("Quorum", "voters transfer-leader recover"),
            ("Settings", "set rotate-logins"),
        ],
    ),
];

/// Commands with the flags of a VM's properties.
pub(super) const WITH_PROPERTIES: [&str; 4] = [
    "blixard run",
    "blixard vm create",
    "blixard vm import",
    "blixard vm set",
];
/// Groups of those flags. Only the flags with a `*` appear in the short help.
pub(super) const FLAG_GROUPS: Groups = &[
    (
        "Image and size",
        "image* cdrom* vcpus* memory* disk* volume* pool os",
    ),
    (
        "First boot",
        "ssh-key* user-data* config-file no-check no-login cloud-init",
    ),
    (
        "Container",
        "rollback new-runtime env env-file remove-env entrypoint workdir user share tmpfs read-only privileged sysctl init hostname add-host \
         stop-signal stop-timeout health-cmd health-interval health-timeout health-start-period health-retries no-healthcheck",
    ),
    (
        "Network",
        "publish* unpublish* domain remove-domain net* ip gateway mac isolate allow disallow outbound",
    ),
    (
        "When its host is lost",
        "ha* replicas* rpo max-loss priority backup* every keep verify-every snapshots ignore-policy",
    ),
    (
        "Placement",
        "host* require anti-affinity strategy lazy no-lazy on-host-shutdown start-delay",
    ),
    (
        "General",
        "label* remove-label description locked restart unset*",
    ),
    (
        "Hardware",
        "firmware secure-boot tpm screen cd boot disk-bus net-model cpu uuid local-time hyperv balloon huge-pages nested \
         watchdog device disk-bandwidth disk-iops",
    ),
];

const EXAMPLES: &str = "Examples:
  blixard run debian                      create a VM, and open a shell in it
  blixard vm set debian --ha              restart the VM elsewhere if its host is lost
  blixard vm migrate debian --to attic    migrate the VM while it runs
  blixard host list";

/// Text that is printed when the program runs without arguments.
pub(super) const FIRST_STEPS: &str =
    "Blixard turns Linux hosts in any location into one VM cluster.

Usage: blixard <COMMAND>

  blixard node --data-dir DIR      run a node on this host; the first one creates a cluster
  blixard run debian               create a VM, and open a shell in it
  blixard vm list                  list the VMs
  blixard vm ssh NAME              open a shell in a VM
  blixard host init USER@HOST      create a cluster on another host, over ssh
  blixard host add USER@HOST       add a host to the cluster, over ssh
  blixard ui                       open the dashboard

`blixard --help` lists all commands.";

/// Adds the groups, the short aliases and the closing texts to the definition of the command line.
pub(super) fn arrange(command: Command) -> Command {
    let mut closing = format!("{EXAMPLES}\n\nExit codes:\n");
    for (exit, meaning) in EXIT_CODES {
        let _ = writeln!(closing, "  {:>3}  {meaning}", *exit as u8);
    }
    arrange_at(command, "blixard")
        .after_help(EXAMPLES)
        .after_long_help(closing)
}

fn arrange_at(mut command: Command, path: &str) -> Command {
    let names = Vec::from_iter(
        command
            .get_subcommands()
            .map(|inner| inner.get_name().to_owned()),
    );
    for name in &names {
        // No alias may hide a command of the same name.
        let short = short_name(name).filter(|short| command.find_subcommand(short).is_none());
        command = command.mut_subcommand(name, |inner| {
            let inner = arrange_at(inner, &format!("{path} {name}"));
            match short {
                Some(short) => inner.visible_alias(short),
                None => inner,
            }
        });
    }
    if WITH_PROPERTIES.contains(&path) {
        return with_flag_groups(command);
    }
    match COMMAND_GROUPS.iter().find(|(parent, _)| *parent == path) {
        Some((_, groups)) => with_command_groups(command, groups),
        None => command,
    }
}

/// Returns the short alias that users know from other programs.
fn short_name(name: &str) -> Option<&'static str> {
    match name {
        "list" => Some("ls"),
        "delete" | "remove" => Some("rm"),
        _ => None,
    }
}

/// Returns the first sentence of a command's help.
pub(super) fn summary(command: &Command) -> String {
    let about = command
        .get_about()
        .map(ToString::to_string)
        .unwrap_or_default();
    let first = about.split(". ").next().unwrap_or_default();
    first.trim_end_matches('.').to_owned()
}

/// Replaces clap's list of commands, which has no headings.
fn with_command_groups(command: Command, groups: Groups) -> Command {
    let heading_style = *command.get_styles().get_header();
    let name_style = *command.get_styles().get_literal();
    let all_names = groups.iter().flat_map(|(_, names)| names.split(' '));
    let width = all_names.map(str::len).max().unwrap_or(0);

    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in groups {
        let _ = writeln!(template, "\n{heading_style}{heading}:{heading_style:#}");
        for inner in names
            .split(' ')
            .filter_map(|name| command.find_subcommand(name))
        {
            let name = inner.get_name();
            let _ = write!(
                template,
                "  {name_style}{name:width$}{name_style:#}  {}",
                summary(inner)
            );
            let _ = match Vec::from_iter(inner.get_visible_aliases())[..] {
                [] => writeln!(template),
                ref aliases => writeln!(template, " [alias: {}]", aliases.join(", ")),
            };
        }
    }
    let _ = write!(
        template,
        "\n{heading_style}Options:{heading_style:#}\n{{options}}{{after-help}}"
    );
    command.help_template(template)
}

fn with_flag_groups(mut command: Command) -> Command {
    let flags = FLAG_GROUPS
        .iter()
        .flat_map(|(heading, flags)| flags.split(' ').map(move |flag| (*heading, flag)));
    for (order, (heading, flag)) in flags.enumerate() {
        let long = flag.trim_end_matches('*');
        let found = command
            .get_arguments()
            .find(|argument| argument.get_long() == Some(long));
        let Some(id) = found.map(|argument| argument.get_id().clone()) else {
            continue;
        };
        // `mut_arg` also moves the flag to the end of clap's list. That orders the headings, because they appear in the
        // order of their first flags.
        command = command.mut_arg(id, |argument| {
            argument
                .help_heading(heading)
                .display_order(order)
                .hide_short_help(long == flag)
        });
    }
    let examples = command
        .get_after_help()
        .map(ToString::to_string)
        .unwrap_or_default();
    command
        .after_help(format!(
            "{examples}\n\n`--help` lists all flags, also those for hardware and schedules."
        ))
        .after_long_help(examples)
}
