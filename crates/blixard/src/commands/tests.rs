//! Checks the definitions of all commands.

use super::*;

#[test]
fn command_definitions_are_valid() {
    Cli::command().debug_assert();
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
    "blixard doc get",
    "blixard export",
    "blixard fetch",
    "blixard guard",
    "blixard image export",
    "blixard inventory",
    "blixard logs export",
    "blixard man",
    "blixard net connect",
    "blixard node",
    "blixard relay",
    "blixard router",
    "blixard names",
    "blixard run",
    "blixard ssh-config",
    "blixard top",
    "blixard ui",
    "blixard version",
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
        let format = command
            .get_arguments()
            .find(|argument| argument.get_id() == "format");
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
