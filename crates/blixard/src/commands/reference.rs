//! `blixard man`: writes the reference of the commands from the definition of the command line.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Args, Command};
use clap_mangen::Man;

/// Arguments of `blixard man`.
#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The folder for the pages. It is created if it does not exist.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Write Markdown, with one page for each group of commands. Default: a manual page for each command.
    #[arg(long)]
    markdown: bool,
}

/// Writes the pages of all commands that are not hidden.
pub(super) fn write(mut command: Command, arguments: &Arguments) -> anyhow::Result<()> {
    // A page for `help` would be useless.
    command = command.disable_help_subcommand(true);
    command.build();
    let dir = &arguments.dir;
    std::fs::create_dir_all(dir)
        .and_then(|()| match arguments.markdown {
            true => write_markdown(&command, dir),
            false => write_manual_pages(&command, dir),
        })
        .with_context(|| format!("write manual pages to {}", dir.display()))
}

fn shown_below(command: &Command) -> impl Iterator<Item = &Command> {
    command
        .get_subcommands()
        .filter(|inner| !inner.is_hide_set())
}

fn write_manual_pages(command: &Command, dir: &Path) -> std::io::Result<()> {
    Man::new(command.clone())
        .source(format!("Blixard {}", env!("CARGO_PKG_VERSION")))
        .manual("Blixard")
        .generate_to(dir)?;
    shown_below(command).try_for_each(|inner| write_manual_pages(inner, dir))
}

fn write_markdown(program: &Command, dir: &Path) -> std::io::Result<()> {
    let help = program.clone().render_long_help();
    let index = format!("# Commands\n\n```text\n{help}```\n");
    std::fs::write(dir.join("index.md"), index)?;
    for group in shown_below(program) {
        let mut page = String::new();
        add_section(&mut page, group, "#");
        std::fs::write(dir.join(format!("{}.md", group.get_name())), page)?;
    }
    Ok(())
}

fn add_section(page: &mut String, command: &Command, level: &str) {
    // The index has the flags that all commands share.
    let mut own = command
        .clone()
        .mut_args(|argument| match argument.is_global_set() {
            true => argument.hide(true),
            false => argument,
        });
    let name = command.get_bin_name().unwrap_or(command.get_name());
    let _ = writeln!(
        page,
        "{level} {name}\n\n```text\n{}```\n",
        own.render_long_help()
    );
    for inner in shown_below(command) {
        add_section(page, inner, "##");
    }
}
