//! Suggests a command for an unknown word on the command line. The word may be what another program calls the command,
//! or a command of another group.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Most tips for a word that several groups have.
const TIPS_MAX: usize = 3;

/// Lists of words with the same meaning. If a group has several commands of one list, the first in the list is
/// suggested.
const SYNONYMS: &[&[&str]] = &[
    &[
        "create", "add", "import", "new", "make", "launch", "init", "define",
    ],
    &[
        "delete", "remove", "revoke", "rm", "del", "destroy", "undefine",
    ],
    &["list", "ls", "ps"],
    &[
        "show", "status", "info", "get", "inspect", "describe", "view",
    ],
    &[
        "set",
        "edit",
        "update",
        "modify",
        "change",
        "configure",
        "resize",
    ],
    &["start", "boot", "resume"],
    &["stop", "shutdown", "halt", "poweroff", "kill"],
    &["restart", "reboot", "reset"],
    &["ssh", "shell"],
    &["migrate", "move"],
    &["import", "pull", "upload", "download"],
];

/// Words that other programs have for a group, or for a whole command.
const NAMES: &[(&str, &str)] = &[
    ("container", "vm"),
    ("instance", "vm"),
    ("machine", "vm"),
    ("member", "host"),
    ("network", "net"),
    ("node", "host"),
    ("pull", "image import"),
    ("server", "host"),
    ("status", "cluster status"),
    ("storage", "pool"),
    ("task", "operation"),
    ("user", "client"),
];

/// Returns the command of a group that has a word as its name or as a synonym.
fn meant_in<'a>(group: &'a Command, word: &str) -> Option<&'a Command> {
    let lines = SYNONYMS.iter().filter(|line| line.contains(&word));
    let names = [word]
        .into_iter()
        .chain(lines.flat_map(|line| line.iter().copied()));
    let mut found = names.filter_map(|name| group.find_subcommand(name));
    found.find(|command| !command.is_hide_set())
}

/// Returns the full command lines of all commands with this name, from all groups.
fn commands_named(group: &Command, path: &str, name: &str) -> Vec<String> {
    let mut found = Vec::new();
    for inner in group.get_subcommands().filter(|inner| !inner.is_hide_set()) {
        let path = format!("{path} {}", inner.get_name());
        if inner.get_name() == name || inner.get_all_aliases().any(|alias| alias == name) {
            found.push(path.clone());
        }
        found.extend(commands_named(inner, &path, name));
    }
    found
}

/// Returns the command that is meant by a first word and the word after it.
fn meant_at_top(root: &Command, word: &str, next: Option<&str>) -> Option<String> {
    let singular = match word.strip_suffix("ies") {
        Some(stem) => format!("{stem}y"),
        None => word.strip_suffix('s').unwrap_or(word).to_owned(),
    };
    let renamed = NAMES
        .iter()
        .find(|(name, _)| *name == word || *name == singular);
    let name = match renamed {
        Some((_, own_name)) => own_name,
        None => singular.as_str(),
    };
    if name.contains(' ') {
        return Some(name.to_owned());
    }
    let Some(group) = root
        .find_subcommand(name)
        .filter(|group| group.has_subcommands())
    else {
        // Most commands without a group are about VMs.
        let vm = root.find_subcommand("vm")?;
        let command = meant_in(vm, word).or_else(|| meant_in(vm, &singular))?;
        return Some(format!("vm {}", command.get_name()));
    };
    let verb = match meant_in(group, next.unwrap_or("list")) {
        Some(command) => command.get_name(),
        None => "--help",
    };
    Some(format!("{name} {verb}"))
}

/// Returns the commands that a command line with an unknown word may mean.
fn tips_for(root: &Command, words: &[&str], unknown: &str) -> Vec<String> {
    let mut group = root;
    let mut path = root.get_name().to_owned();
    let mut rest = words.iter().copied();
    for word in rest.by_ref().take_while(|word| *word != unknown) {
        if let Some(inner) = group.find_subcommand(word) {
            group = inner;
            path = format!("{path} {}", inner.get_name());
        }
    }

    let top = match group.get_name() {
        name if name == root.get_name() => meant_at_top(root, unknown, rest.next()),
        // `blixard node` runs a node, but in other programs `node list` lists the hosts. So `blixard host` is
        // suggested.
        "node"
            if root
                .find_subcommand("host")
                .is_some_and(|host| meant_in(host, unknown).is_some()) =>
        {
            meant_at_top(root, "node", Some(unknown))
        }
        _ => None,
    };
    if let Some(command) = top {
        return vec![format!("{} {command}", root.get_name())];
    }
    if !group.has_subcommands() {
        return Vec::new();
    }
    if let Some(command) = meant_in(group, unknown) {
        return vec![format!("{path} {}", command.get_name())];
    }
    let mut elsewhere = commands_named(root, root.get_name(), unknown);
    if elsewhere.len() > TIPS_MAX {
        elsewhere = vec![format!("{path} --help")];
    }
    elsewhere
}

/// Adds these tips to clap's error about an unknown word. They replace clap's own suggestions, which only have a
/// similar spelling.
pub(crate) fn with_tips(mut error: clap::Error, root: &Command, words: &[OsString]) -> clap::Error {
    let context = match error.kind() {
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        _ => return error,
    };
    let Some(ContextValue::String(unknown)) = error.get(context) else {
        return error;
    };
    if unknown.starts_with('-') {
        return error;
    }
    let words = Vec::from_iter(words.iter().skip(1).filter_map(|word| word.to_str()));
    let tips = tips_for(root, &words, unknown);
    if !tips.is_empty() {
        let tips = tips
            .iter()
            .map(|command| format!("there is `{command}`").into());
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(tips.collect()),
        );
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::command;

    fn tips(line: &str) -> Vec<String> {
        let words = Vec::from_iter(format!("blixard {line}").split(' ').map(OsString::from));
        let mut root = command();
        let error = root.try_get_matches_from_mut(&words).expect_err(line);
        let text = with_tips(error, &root, &words).render().to_string();
        let tips = text
            .lines()
            .filter_map(|line| line.trim().strip_prefix("tip: "));
        tips.map(str::to_owned).collect()
    }

    #[test]
    fn a_first_guess_gets_the_one_right_tip() {
        for (guess, meant) in [
            ("pool create fast /mnt", "pool add"),
            ("vm add web", "vm create"),
            ("list", "vm list"),
            ("ps", "vm list"),
            ("launch debian", "vm create"),
            ("node list", "host list"),
            ("nodes", "host list"),
            ("vms", "vm list"),
            ("policies", "policy list"),
            ("storage create", "pool add"),
            ("network ls", "net list"),
            ("status", "cluster status"),
            ("shell web", "vm ssh"),
            ("--context home reboot web", "vm restart"),
            ("vm destroy web", "vm delete"),
            ("vm snapshot new web", "vm snapshot create"),
            ("vm pin", "image pin"),
        ] {
            assert_eq!(
                tips(guess),
                [format!("there is `blixard {meant}`")],
                "{guess}"
            );
        }
    }

    /// Each group has the usual verbs that fit it, under its own words or by one tip.
    #[test]
    fn no_usual_verb_gets_more_than_a_few_tips_in_any_group() {
        let root = command();
        let groups = root
            .get_subcommands()
            .filter(|group| group.is_subcommand_required_set());
        for group in groups {
            for line in SYNONYMS {
                let has_verb = line
                    .iter()
                    .any(|verb| group.find_subcommand(verb).is_some());
                for verb in line
                    .iter()
                    .filter(|verb| group.find_subcommand(verb).is_none())
                {
                    let guess = format!("{} {verb}", group.get_name());
                    let tips = tips(&guess);
                    let most = if has_verb { 1 } else { TIPS_MAX };
                    assert!(tips.len() <= most, "{guess}: {tips:?}");
                }
            }
        }
    }
}
