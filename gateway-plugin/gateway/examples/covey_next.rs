//! `covey` with the next wire version and added fields, for `make check-upgrade`.
//!
//! It is an example, because a build of the binary with the feature `next-wire` would replace the `covey` that other tests run.

#[path = "../src/main.rs"]
mod program;

fn main() -> std::process::ExitCode {
    program::main()
}
