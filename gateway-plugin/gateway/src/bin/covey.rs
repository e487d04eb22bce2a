//! The `covey` binary. Tests build this file under other names, so it contains only what a library cannot.

use mimalloc::MiMalloc;

/// Requests allocate many small values on several threads. The allocator of the system takes more CPU time for them.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> std::process::ExitCode {
    covey_gateway::program::main()
}
