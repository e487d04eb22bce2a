//! The entry point of the `covey` binary. Tests compile this file under other names, so all logic lives in the library.

use mimalloc::MiMalloc;

/// Requests make many small allocations on several threads, which mimalloc handles faster than the system allocator.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> std::process::ExitCode {
    covey_gateway::program::main()
}
