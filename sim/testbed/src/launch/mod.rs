//! Starts gateways, simulated engines and other programs on the loopback interface, for benchmarks and tests.
//!
//! Dropping a handle stops whatever it started. When a program fails, the error includes its last lines of output.

mod child;
mod engine;
mod envoy;
mod gateway;
mod mesh;
mod ports;
mod settings;
mod switch;
mod wait;

use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use tempfile::{NamedTempFile, TempDir};

pub use child::{Child, resident_kib};
pub use engine::Engine;
pub use envoy::Envoy;
pub use gateway::Gateway;
pub use mesh::Mesh;
pub use ports::{free_address, free_ports};
pub use settings::Settings;
pub use switch::{Impairment, Switch};
pub use wait::Wait;

/// Returns a builder for a plain HTTP client. CA certificates are not loaded, because that is slow and can fail.
pub fn http() -> reqwest::ClientBuilder {
    // An error only means that a provider is already installed.
    #[expect(deprecated, reason = "see rustls in the workspace's Cargo.toml")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    reqwest::Client::builder().no_proxy().tls_certs_only([])
}

/// Creates a temporary directory.
pub fn directory() -> Result<TempDir> {
    TempDir::new().context("cannot create a temporary directory")
}

/// Atomically creates or replaces a file that only its owner can read, which gateways require for secrets.
pub fn write_private(path: &Path, text: &str) -> Result<()> {
    write_and_rename(path, text).with_context(|| format!("cannot write {}", path.display()))
}

fn write_and_rename(path: &Path, text: &str) -> std::io::Result<()> {
    let mut file = NamedTempFile::new_in(path.parent().unwrap_or(path))?;
    file.write_all(text.as_bytes())?;
    file.persist(path)?;
    Ok(())
}
