//! End-to-end tests of the gateway with scripted workers on loopback. They are named after hazards.

mod access;
mod attention;
mod binary;
mod dashboard;
mod decisions;
mod discovery;
mod embedded;
mod failures;
mod fake;
mod feeds;
mod gateway;
mod hooks;
mod hostile_servers;
mod identical;
mod indexer;
#[cfg(feature = "kubernetes")]
mod kubernetes;
mod mesh;
mod operator;
mod ops;
mod pass_through;
mod picker;
mod prefill;
mod process;
#[path = "../../../examples/proxy.rs"]
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
mod proxy;
mod proxying;
mod publisher;
mod ranks;
mod refusals;
mod registry;
mod reload;
mod routing;
mod streaming;
mod tokens;
mod workers;
