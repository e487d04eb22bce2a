//! The `covey-live` binary. The end-to-end tests compile this file too, so all logic lives in the library.

fn main() -> std::process::ExitCode {
    covey_live::main()
}
