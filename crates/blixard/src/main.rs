//! `blixard`: turns Linux hosts in any location into one VM cluster.
//!
//! `main` picks the exit code. All commands live in [`cli`], the only module that writes to the terminal.

mod cli;
mod failure;

use std::process::ExitCode;

use failure::Exit;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    match cli::run(cli::parse()) {
        Ok(code) => code,
        Err(error) => {
            let exit = failure::exit_of(&error);
            if exit != Exit::Success {
                cli::report(&error, failure::next_step_of(&error).as_deref());
            }
            exit.into()
        }
    }
}
