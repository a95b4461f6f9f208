//! `blixard man`: writes the reference of the commands from the definition of the command line.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::PathBuf;

use anyhow::Context;
use clap::{Args, Command};
use clap_mangen::Man;

use crate::support::replacement;

const INDEX_TITLE: &str = "# Commands";

/// Content of each file, by its name.
type Pages = BTreeMap<String, Vec<u8>>;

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
    let mut pages = Pages::new();
    if arguments.markdown {
        add_markdown(&mut pages, &command);
    } else {
        add_manual_pages(&mut pages, &command)?;
    }

    let dir = &arguments.dir;
    for name in pages.keys() {
        replacement::check_is_own(&dir.join(name), is_page)?;
    }
    let failure = || format!("write manual pages to {}", dir.display());
    std::fs::create_dir_all(dir).with_context(failure)?;
    for (name, content) in pages {
        std::fs::write(dir.join(name), content).with_context(failure)?;
    }
    Ok(())
}

/// Returns true for a page that this command has written, in any release.
fn is_page(content: &[u8]) -> bool {
    let text = String::from_utf8_lossy(content);
    let mut lines = text.lines();
    let first = lines.next().unwrap_or_default();
    if first == INDEX_TITLE || first.starts_with("# blixard ") {
        return lines.nth(1) == Some("```text");
    }
    text.lines()
        .any(|line| line.starts_with(".TH ") && line.contains("\"Blixard "))
}

fn shown_below(command: &Command) -> impl Iterator<Item = &Command> {
    command
        .get_subcommands()
        .filter(|inner| !inner.is_hide_set())
}

fn add_manual_pages(pages: &mut Pages, command: &Command) -> std::io::Result<()> {
    let page = Man::new(command.clone())
        .source(format!("Blixard {}", env!("CARGO_PKG_VERSION")))
        .manual("Blixard");
    page.render(pages.entry(page.get_filename()).or_default())?;
    shown_below(command).try_for_each(|inner| add_manual_pages(pages, inner))
}

fn add_markdown(pages: &mut Pages, program: &Command) {
    let help = program.clone().render_long_help();
    let index = format!("{INDEX_TITLE}\n\n```text\n{help}```\n");
    pages.insert("index.md".to_owned(), index.into());
    for group in shown_below(program) {
        let mut page = String::new();
        add_section(&mut page, group, "#");
        pages.insert(format!("{}.md", group.get_name()), page.into());
    }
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
