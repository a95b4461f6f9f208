//! `blixard`: turns Linux hosts in any location into one VM cluster.
//!
//! `main` picks the exit code. All commands live in [`cli`], the only module that writes to the terminal.

mod cli;
mod failure;

use std::process::ExitCode;

use failure::{ErrorView, Exit};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let cli = cli::parse();
    let output = cli.output;
    match cli::run(cli) {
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
