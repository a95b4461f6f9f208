//! Completion scripts, generated from the definition of the command line.

use std::time::Duration;

use anyhow::{Context, bail};
use clap::{Args, Command};
use clap_complete::Shell;

use crate::support::connect::NodeAddress;
use crate::support::hosts;
use crate::support::output;

/// Longest time for which a shell waits for names.
const NAMES_TIMEOUT: Duration = Duration::from_secs(2);
const NO_NAME: &str = "no name of a VM, host or image follows";
/// First line of the completion function that clap generates for bash and zsh. The lines below are inserted after it,
/// so that the function also offers names.
const FUNCTION_START: &str = "_blixard() {\n";
const BASH_NAMES: &str = r#"    local names
    if names=$("$1" names "${COMP_LINE:0:COMP_POINT}" 2>/dev/null); then
        COMPREPLY=($(compgen -W "$names" -- "$2"))
        return 0
    fi
"#;
const ZSH_NAMES: &str = r#"    local names
    if names=$($words[1] names "${words[1,CURRENT-1]} $PREFIX" 2>/dev/null); then
        compadd -- ${(f)names}
        return
    fi
"#;
const FISH_NAMES: &str = r#"function __blixard_names
    blixard names (commandline -cp) 2>/dev/null
end
complete -c blixard -f -n '__blixard_names >/dev/null' -a '(__blixard_names)'
complete -c blixard -x -l image -l base -l vm -l host -l to -n '__blixard_names >/dev/null' -a '(__blixard_names)'
"#;

/// Arguments of `blixard completions`.
#[derive(Debug, Args)]
pub(super) struct CompletionsArgs {
    /// The shell for which to print the script.
    #[arg(value_name = "SHELL", value_enum)]
    shell: Shell,
}

/// Prints a script with which a shell completes the program's command lines.
pub(super) fn completions(mut command: Command, args: &CompletionsArgs) -> anyhow::Result<()> {
    let name = command.get_name().to_owned();
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, name, &mut script);
    let script = String::from_utf8(script).context("generate the script")?;
    let script = match args.shell {
        Shell::Bash => with_first_lines(&script, BASH_NAMES),
        Shell::Zsh => with_first_lines(&script, ZSH_NAMES),
        Shell::Fish => format!("{script}{FISH_NAMES}"),
        _ => script,
    };
    output::print(script.as_bytes())
}

/// Inserts lines at the start of a script's completion function.
fn with_first_lines(script: &str, lines: &str) -> String {
    script.replacen(FUNCTION_START, &format!("{FUNCTION_START}{lines}"), 1)
}

/// Returns true if a word is a flag that selects the cluster, or the value of such a flag.
fn selects_cluster(previous: &str, word: &str) -> bool {
    ["--addr", "--context"]
        .iter()
        .any(|flag| word.starts_with(flag) || previous == *flag)
}

/// Kind of the things whose names a shell completes.
enum Kind {
    Vm,
    Host,
    Image,
}

/// Prints the names of the VMs, hosts or images that may follow a command line. Fails if something else follows.
pub(super) async fn names(line: &str) -> anyhow::Result<()> {
    let mut words: Vec<&str> = line.split_whitespace().collect();
    let begun = if line.ends_with(char::is_whitespace) {
        ""
    } else {
        words.pop().unwrap_or_default()
    };
    let node = NodeAddress::among(&words);

    // The words after the program's name, without those that select the cluster.
    let own: Vec<&str> = words
        .windows(2)
        .filter(|pair| !selects_cluster(pair[0], pair[1]))
        .map(|pair| pair[1])
        .collect();
    let kind = match own[..] {
        _ if begun.starts_with('-') || matches!(words.last(), Some(&("--addr" | "--context"))) => {
            bail!(NO_NAME)
        }
        [.., "--host" | "--to"] => Kind::Host,
        ["host", verb] if !["list", "ls"].contains(&verb) => Kind::Host,
        [.., "--image" | "--base"] | ["run"] => Kind::Image,
        ["image", verb] if !["import", "search", "list", "ls", "cache", "gc"].contains(&verb) => {
            Kind::Image
        }
        [.., "--vm"] => Kind::Vm,
        [
            "vm",
            "start" | "stop" | "restart" | "delete" | "rm",
            ..,
            last,
        ] if !last.starts_with('-') => Kind::Vm,
        ["vm", verb] if !["create", "list", "ls", "ps", "cp"].contains(&verb) => Kind::Vm,
        _ => bail!(NO_NAME),
    };

    let listing = node.ask(async |client| {
        Ok(match kind {
            Kind::Host => {
                let directory = hosts::load(client).await?;
                directory.names().map(|name| format!("{name}\n")).collect()
            }
            Kind::Vm => client
                .vms(true)
                .await?
                .iter()
                .map(|vm| format!("{}\n", vm.name))
                .collect::<String>(),
            Kind::Image => client
                .images()
                .await?
                .iter()
                .map(|image| format!("{}\n", image.name))
                .collect(),
        })
    });
    let names = tokio::time::timeout(NAMES_TIMEOUT, listing)
        .await
        .context("ask the cluster")??;
    output::print(names.as_bytes())
}
