//! Tests that need large downloads, a second build or an idle machine. `cargo test` runs them only with
//! `--test external`.

#![expect(clippy::unwrap_used, reason = "tests")]

mod agents;
mod engines;
mod envoy;
mod llama_cpp;
mod ollama;
mod second_day;
mod times;
mod upgrade;

#[path = "../it/kit/mod.rs"]
#[expect(dead_code, reason = "shared with the `it` tests, which use all of it")]
mod kit;

/// Returns the directory into which `.ci/install` has put a tool.
fn tool(name: &str) -> std::path::PathBuf {
    let dir = format!("{}/../../target/tools/{name}", env!("CARGO_MANIFEST_DIR"));
    std::fs::canonicalize(dir).unwrap_or_else(|_| panic!("run `make check-{name}`"))
}
