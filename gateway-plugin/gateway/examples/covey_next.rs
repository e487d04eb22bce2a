//! A build of `covey` that simulates the next wire version, with extra fields, for the rolling upgrade test.
//!
//! This is an example target because building the main binary with the `next-wire` feature would overwrite the real
//! `covey`.

fn main() -> std::process::ExitCode {
    covey_gateway::program::main()
}
