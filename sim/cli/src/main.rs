//! The `covey-sim` binary. All of its code is in the library, so that the commands' futures are compiled only once.

use std::process::ExitCode;

fn main() -> ExitCode {
    covey_simulator_cli::commands::main()
}
