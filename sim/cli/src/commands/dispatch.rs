//! The entry point of `covey-sim`: parses the command line and runs the selected command.

use std::process::ExitCode;

use anyhow::{Context as _, Result};
use covey_command_line::COULD_NOT_RUN;
use tokio::runtime::Runtime;

use super::args::{Cli, Command, Live};
use crate::demo;

/// Runs `covey-sim` with the process's arguments, and returns an exit code as defined in [`covey_command_line`].
///
/// This function is neither async nor inlined, so that the binary crate does not compile every command's future again.
#[must_use]
#[inline(never)]
pub fn main() -> ExitCode {
    let cli: Cli = covey_command_line::parse();
    dispatch(cli.command).unwrap_or_else(|error| {
        super::print_stderr(&format!("covey-sim: {error:#}"));
        ExitCode::from(COULD_NOT_RUN)
    })
}

/// Runs a command to completion. An error means that the command could not run at all.
fn dispatch(command: Command) -> Result<ExitCode> {
    match command {
        Command::Run(args) => runtime()?.block_on(super::run(&args)),
        Command::Plan(args) => super::plan(&args),
        Command::Play(args) => runtime()?.block_on(super::play(&args)),
        Command::Calibrate(args) => runtime()?.block_on(super::calibrate(&args)),
        Command::Swarm(args) => super::swarm(&args),
        Command::Shrink(args) => super::shrink(&args),
        Command::Scenarios(args) => super::scenarios(&args),
        Command::Demo(args) => runtime()?.block_on(demo::run(&args)),
        Command::Worker(args) => {
            runtime()?.block_on(covey_worker::http::run(&args))?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Live(Live::Send(args)) => runtime()?.block_on(super::send(&args)),
    }
}

fn runtime() -> Result<Runtime> {
    Runtime::new().context("cannot start the async runtime")
}
