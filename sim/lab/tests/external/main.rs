//! Tests that need large downloads or a second build. `cargo test` runs them only with `--test external`.

#![expect(clippy::unwrap_used, reason = "tests")]

mod agents;
mod engines;
mod envoy;
mod upgrade;

#[path = "../it/fake.rs"]
#[expect(dead_code, reason = "shared with the `it` tests, which use all of it")]
mod fake;
#[path = "../it/gateway.rs"]
#[expect(dead_code, reason = "shared with the `it` tests, which use all of it")]
mod gateway;
#[path = "../it/sim/mixed_fleet.rs"]
mod mixed_fleet;
#[path = "../it/process.rs"]
#[expect(dead_code, reason = "shared with the `it` tests, which use all of it")]
mod process;
#[path = "../it/sim/processes.rs"]
#[expect(dead_code, reason = "shared with the `it` tests, which use all of it")]
mod processes;

/// Returns the directory into which `.ci/install` has put a tool.
fn tool(name: &str) -> std::path::PathBuf {
    let dir = format!("{}/../../target/tools/{name}", env!("CARGO_MANIFEST_DIR"));
    std::fs::canonicalize(dir).unwrap_or_else(|_| panic!("run `make check-{name}`"))
}
