//! Checks the definitions of all commands.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use clap::{Arg, ArgAction};

use super::*;

/// clap makes such checks only with debug assertions, which external packages are compiled without.
#[test]
fn command_definitions_are_valid() {
    let mut root = command();
    // This gives each command the global flags.
    root.build();
    visit(&root, "blixard", &|command, path| {
        let mut names = Vec::new();
        for argument in command.get_arguments() {
            let longs = argument.get_long().into_iter();
            let longs = longs.chain(argument.get_all_aliases().unwrap_or_default());
            let shorts = argument.get_short().into_iter();
            let shorts = shorts.chain(argument.get_all_short_aliases().unwrap_or_default());
            names.push(format!("the id {}", argument.get_id()));
            names.extend(longs.map(|long| format!("--{long}")));
            names.extend(shorts.map(|short| format!("-{short}")));
            // This panics at a conflict with an unknown argument.
            command.get_arg_conflicts_with(argument);
        }
        for inner in command.get_subcommands() {
            names.push(inner.get_name().to_owned());
            names.extend(inner.get_all_aliases().map(str::to_owned));
        }

        let mut seen = BTreeSet::new();
        for name in names {
            assert!(seen.insert(name.clone()), "`{path}` has {name} twice");
        }
    });
}

fn visit(command: &clap::Command, path: &str, check: &dyn Fn(&clap::Command, &str)) {
    check(command, path);
    for inner in command
        .get_subcommands()
        .filter(|inner| inner.get_name() != "help")
    {
        visit(inner, &format!("{path} {}", inner.get_name()), check);
    }
}

/// Commands without `-o`: they run on, pass bytes through, or draw a terminal.
const WITHOUT_FORMAT: &[&str] = &[
    "blixard api openapi",
    "blixard api proxy",
    "blixard completions",
    "blixard export",
    "blixard inventory",
    "blixard man",
    "blixard net connect",
    "blixard node",
    "blixard provider serve",
    "blixard relay",
    "blixard names",
    "blixard run",
    "blixard ssh-config",
    "blixard top",
    "blixard ui",
    "blixard vm console",
    "blixard vm cp",
    "blixard vm exec",
    "blixard vm forward",
    "blixard vm screen",
    "blixard vm ssh",
    "blixard vm ssh-login",
    "blixard vm ssh-proxy",
    "blixard vm logs",
];

#[test]
fn all_results_have_the_same_formats() {
    visit(&Cli::command(), "blixard", &|command, path| {
        let is_group = command.is_subcommand_required_set();
        let flag = |id: &str| {
            command
                .get_arguments()
                .find(|argument| argument.get_id() == id)
        };
        // Its values are checked when the command runs.
        if flag("format_or_file").is_some() {
            return assert!(flag("file").is_some_and(Arg::is_positional), "{path}");
        }
        let format = flag("format");
        let Some(format) = format else {
            return assert!(
                is_group || WITHOUT_FORMAT.contains(&path),
                "{path} has no -o FORMAT"
            );
        };
        assert!(
            !is_group && !WITHOUT_FORMAT.contains(&path),
            "{path} has -o FORMAT"
        );
        assert_eq!(
            (format.get_short(), format.get_long()),
            (Some('o'), Some("output")),
            "{path}"
        );
        let values: Vec<_> = format
            .get_possible_values()
            .iter()
            .map(|value| value.get_name().to_owned())
            .collect();
        assert_eq!(values, ["table", "json", "yaml", "name"], "{path}");
    });
}

#[test]
fn every_command_and_flag_has_a_help_text() {
    visit(&Cli::command(), "blixard", &|command, path| {
        assert!(command.get_about().is_some(), "{path} has no help text");
        for argument in command.get_arguments() {
            let help = argument
                .get_help()
                .map(ToString::to_string)
                .unwrap_or_default();
            assert!(
                !help.is_empty(),
                "{path}: {} has no help text",
                argument.get_id()
            );
        }
    });
}

/// Visits the commands that the help shows.
fn visit_shown(check: &dyn Fn(&clap::Command, &str)) {
    visit(&command(), "blixard", &|command, path| {
        if !command.is_hide_set() {
            check(command, path);
        }
    });
}

fn shown_flags(command: &clap::Command) -> impl Iterator<Item = (&str, &Arg)> {
    let shown = command
        .get_arguments()
        .filter(|argument| !argument.is_hide_set());
    shown.filter_map(|argument| Some((argument.get_long()?, argument)))
}

/// Returns the command that the help shows under a name, also as an alias.
fn shown_as<'a>(group: &'a clap::Command, name: &str) -> Option<&'a clap::Command> {
    let has_name = |inner: &&clap::Command| {
        inner.get_name() == name || inner.get_visible_aliases().any(|alias| alias == name)
    };
    group
        .get_subcommands()
        .filter(|inner| !inner.is_hide_set())
        .find(has_name)
}

/// Verbs that a group with `list` lacks, and the reason.
const WITHOUT_VERB: &[(&str, &str)] = &[
    (
        "blixard operation delete",
        "the cluster keeps its history; `cancel` ends one",
    ),
    ("blixard peer delete", "a peer is a host"),
    ("blixard transfer delete", "`cancel` ends one"),
    (
        "blixard transfer show",
        "`image explain` shows the transfers of an image",
    ),
];

#[test]
fn each_kind_of_thing_has_list_show_and_delete() {
    let lacking = RefCell::new(BTreeSet::new());
    visit_shown(&|group, path| {
        let verbs = ["list", "show", "delete"];
        if shown_as(group, "list")
            .or(shown_as(group, "delete"))
            .is_some()
        {
            let missing = verbs.iter().filter(|verb| shown_as(group, verb).is_none());
            lacking
                .borrow_mut()
                .extend(missing.map(|verb| format!("{path} {verb}")));
        }
    });
    let excused = WITHOUT_VERB.iter().map(|(path, _)| (*path).to_owned());
    assert_eq!(lacking.into_inner(), excused.collect());
}

#[test]
fn deletions_take_several_names_and_actions_on_vms_also_labels() {
    let takes_several = |command: &clap::Command| {
        let last = command.get_positionals().last();
        last.is_some_and(|argument| matches!(argument.get_action(), ArgAction::Append))
    };
    visit_shown(&|group, path| {
        // Each removal of a host changes the quorum, which the user has to see before the next one.
        if let Some(delete) = shown_as(group, "delete").filter(|_| path != "blixard host") {
            assert!(takes_several(delete), "{path} delete");
        }
    });

    let program = command();
    for path in [
        "vm start",
        "vm stop",
        "vm restart",
        "vm suspend",
        "vm resume",
        "vm delete",
        "backup create",
        "export",
    ] {
        let found = path.split(' ').try_fold(&program, shown_as).expect(path);
        let has_labels = shown_flags(found).any(|(long, _)| long == "label");
        assert!(takes_several(found) && has_labels, "{path}");
    }
}

/// Flags that take different kinds of values in different commands, and the reason.
const AMBIGUOUS_FLAGS: &[(&str, &str)] = &[
    ("allow", "a rule of a VM, and a key that a relay serves"),
    ("from", "the location of backups, and the VM that loses one"),
    (
        "label",
        "sets the label of a new thing, and selects among existing ones",
    ),
    (
        "replace",
        "names the VM to replace, where a file has several",
    ),
    (
        "restart",
        "the policy of a VM, and the reboot around a restore",
    ),
    (
        "to",
        "the host that gets a VM, and the VM that gets a backup",
    ),
    ("unset", "a property of a VM, and a label of a host"),
];

#[test]
fn a_flag_takes_the_same_kind_of_value_in_all_commands() {
    let values = RefCell::new(BTreeMap::<String, BTreeSet<String>>::new());
    visit_shown(&|command, path| {
        for (long, argument) in shown_flags(command) {
            let names = argument
                .get_value_names()
                .filter(|_| argument.get_action().takes_values());
            let value = names.map(|names| names.join(" ")).unwrap_or_default();
            assert!(
                !["timeout", "node", "expires", "as", "protect"].contains(&long),
                "{path} shows --{long}"
            );
            assert!(
                argument.get_short() != Some('o') || value == "FORMAT",
                "{path}: -o is {value}"
            );
            values
                .borrow_mut()
                .entry(long.to_owned())
                .or_default()
                .insert(value);
        }
    });
    let mut ambiguous = values.into_inner();
    ambiguous.retain(|_, values| values.len() > 1);
    let excused = Vec::from_iter(AMBIGUOUS_FLAGS.iter().map(|(flag, _)| *flag));
    assert_eq!(Vec::from_iter(ambiguous.keys()), excused, "{ambiguous:#?}");
}

#[test]
fn each_argument_that_names_a_host_takes_its_name() {
    let count = RefCell::new(0);
    visit(&command(), "blixard", &|command, path| {
        let is_node = |argument: &&Arg| {
            argument.get_value_parser().type_id() == std::any::TypeId::of::<blixard_core::NodeId>()
        };
        // `--id` gives a new node its number.
        for argument in command
            .get_arguments()
            .filter(is_node)
            .filter(|argument| argument.get_id() != "id")
        {
            let parser = argument.get_value_parser().clone();
            let alone = clap::Command::new("test").arg(Arg::new("host").value_parser(parser));
            let parsed = alone.try_get_matches_from(["test", "attic"]);
            assert!(
                parsed.is_ok(),
                "{path}: {} refuses a name",
                argument.get_id()
            );
            *count.borrow_mut() += 1;
        }
    });
    assert!(count.into_inner() > 30);
}

#[test]
fn groups_of_the_help_have_each_command_and_flag_once() {
    visit_shown(&|command, path| {
        if let Some((_, groups)) = help::COMMAND_GROUPS
            .iter()
            .find(|(parent, _)| *parent == path)
        {
            let mut listed = Vec::from_iter(groups.iter().flat_map(|(_, names)| names.split(' ')));
            listed.sort_unstable();
            let shown = command
                .get_subcommands()
                .filter(|inner| !inner.is_hide_set());
            let shown = BTreeSet::from_iter(shown.map(clap::Command::get_name));
            assert_eq!(listed, Vec::from_iter(shown), "{path}");

            let help = command.clone().render_help().to_string();
            let wide = Vec::from_iter(help.lines().filter(|line| line.chars().count() > 100));
            assert_eq!(
                wide, [""; 0],
                "{path}: shorten the first sentence of these commands"
            );
        }
        if help::WITH_PROPERTIES.contains(&path) {
            let ungrouped =
                shown_flags(command).filter(|(_, argument)| argument.get_help_heading().is_none());
            let ungrouped = Vec::from_iter(ungrouped.map(|(long, _)| long));
            assert!(
                ungrouped.len() <= 9,
                "{path}: give a group to the properties among {ungrouped:?}"
            );
        }
    });
}

#[test]
fn the_short_help_of_vm_create_is_short() {
    let error = command().try_get_matches_from(["blixard", "vm", "create", "-h"]);
    let help = error.expect_err("it asks for help").to_string();
    assert!(help.lines().count() <= 70, "{help}");
    assert!(
        help.contains("--ha") && !help.contains("--hyperv"),
        "{help}"
    );
}
