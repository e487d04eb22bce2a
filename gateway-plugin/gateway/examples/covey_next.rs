//! `covey` with the next wire version and added fields, for the test of upgrades.
//!
//! It is an example, because a build of the binary with the feature `next-wire` would replace the real `covey`.

fn main() -> std::process::ExitCode {
    covey_gateway::program::main()
}
