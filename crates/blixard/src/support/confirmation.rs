//! Asks before a command destroys data. Only a user at a terminal is asked.

use std::io::{self, IsTerminal};

use anyhow::{Context, bail};
use clap::Args;
use rustix::termios::{self, LocalModes, OptionalActions};

use super::output;
use crate::failure::{Exit, Failure};

/// Flag that skips the question.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Confirmation {
    /// Do not ask for confirmation. Without a terminal, no command asks, and some refuse unless you give --yes.
    #[arg(short, long)]
    yes: bool,
}

pub(crate) fn has_terminal() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal() && io::stderr().is_terminal()
}

/// Reads a line from the terminal without showing it.
pub(crate) async fn ask_secret(prompt: &str) -> anyhow::Result<String> {
    let usual = termios::tcgetattr(io::stdin()).context("read the mode of the terminal")?;
    let mut hidden = usual.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    // Ctrl-C must not leave the terminal without its echo.
    let interrupted = super::interrupt::listen()?;
    termios::tcsetattr(io::stdin(), OptionalActions::Flush, &hidden)?;
    output::note(&output::clean(prompt));

    let read = tokio::task::spawn_blocking(|| io::stdin().lines().next().transpose());
    let line = tokio::select! {
        line = read => Some(line),
        () = interrupted => None,
    };
    termios::tcsetattr(io::stdin(), OptionalActions::Now, &usual)?;
    let line = line.ok_or_else(|| Failure::new(Exit::Interrupted, "interrupted"))?;
    Ok(line?.context("read the password")?.unwrap_or_default())
}

impl Confirmation {
    /// Like [`Self::ask`], for a fact that only the user can know. So it fails if it cannot ask.
    pub(crate) async fn require(self, question: &str) -> anyhow::Result<()> {
        if !self.yes && !has_terminal() {
            bail!(
                Failure::usage(output::clean(question))
                    .next_step("confirm it with --yes; nothing was changed")
            );
        }
        self.ask(question).await
    }

    /// Returns true if [`Self::ask`] would ask. Otherwise, a command need not find out what it gives up.
    pub(crate) fn will_ask(self) -> bool {
        !self.yes && has_terminal()
    }

    /// Fails when the user is asked and does not agree.
    pub(crate) async fn ask(self, question: &str) -> anyhow::Result<()> {
        if !self.will_ask() {
            return Ok(());
        }
        output::note(&format!("{} [y/N]", output::clean(question)));
        let answer = tokio::task::spawn_blocking(|| io::stdin().lines().next().transpose()).await?;
        let answer = answer.context("read the answer")?.unwrap_or_default();
        if !matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
            bail!(Failure::new(
                Exit::Failure,
                "cancelled: nothing was changed"
            ));
        }
        Ok(())
    }
}
