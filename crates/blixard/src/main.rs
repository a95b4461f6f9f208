//! `blixard`: turns Linux hosts in any location into one VM cluster.
//!
//! `main` picks the exit code. The commands are in [`commands`], and the parts that they share in [`support`].
//! Four larger programs have modules of their own. The commands call [`ssh`] and [`provision`]. [`top`] and
//! [`provider`] use parts of the commands, and `main` starts them.
//!
//! Without the feature `node`, the program is a client, which also builds for macOS.

// A client build leaves some shared code unused, such as the parsers of a node's flags.
#![cfg_attr(not(feature = "node"), allow(dead_code))]

mod commands;
mod failure;
mod provider;
mod provision;
mod ssh;
mod support;
mod top;

use std::process::ExitCode;

use commands::{Cli, Next};
use failure::{ErrorView, Exit};
use support::output::Output;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    if let Some(result) = commands::run_for_node() {
        return exit_code(result, Output::default());
    }
    let cli = commands::parse();
    let output = cli.output;
    exit_code(run(cli), output)
}

fn run(cli: Cli) -> anyhow::Result<ExitCode> {
    match commands::run(cli)? {
        Next::Exit(code) => Ok(code),
        Next::RunTop(node) => commands::ask("blixard top", top::run(node)),
        Next::ServeProvider => {
            commands::ask("blixard provider serve", provider::serve())?;
            Ok(Exit::Success.into())
        }
    }
}

/// Shows the error of a command, and returns its exit code.
fn exit_code(result: anyhow::Result<ExitCode>, output: Output) -> ExitCode {
    match result {
        Ok(code) => code,
        Err(error) => {
            let exit = failure::exit_of(&error);
            if exit != Exit::Success {
                output.show_error(&ErrorView::of(&error));
            }
            exit.into()
        }
    }
}
