//! Entry point for `make bench` and `make check-costs`, which measure Covey without a baseline index.

fn main() -> std::process::ExitCode {
    covey_benches::main(None)
}
