//! Starts gateways, engine models and other programs on loopback, for measurements and for tests.
//!
//! Upholds: dropping a value ends what it has started. Errors are texts for the user, with the last output of the
//! program.

mod child;
mod engine;
mod envoy;
mod gateway;
mod mesh;
mod ports;
mod settings;
mod wait;

use std::io::Write as _;
use std::path::Path;

use tempfile::{NamedTempFile, TempDir};

pub use child::Child;
pub(crate) use child::resident_kib;
pub use engine::Engine;
pub use envoy::Envoy;
pub use gateway::Gateway;
pub use mesh::Mesh;
pub use ports::{free_address, free_ports};
pub use settings::Settings;
pub use wait::Wait;

/// Returns the builder of a client for plain HTTP. It reads no CA certificates, which takes long and can fail.
pub fn http() -> reqwest::ClientBuilder {
    // An error means that a provider is installed already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    reqwest::Client::builder().no_proxy().tls_certs_only([])
}

/// Creates a temporary directory.
pub fn directory() -> Result<TempDir, String> {
    TempDir::new().map_err(|why| format!("no temporary directory: {why}"))
}

/// Creates or replaces a file in one step. Only its owner can read it, as gateways require for secrets.
pub fn write_private(path: &Path, text: &str) -> Result<(), String> {
    let write = || -> std::io::Result<()> {
        let mut file = NamedTempFile::new_in(path.parent().unwrap_or(path))?;
        file.write_all(text.as_bytes())?;
        file.persist(path)?;
        Ok(())
    };
    write().map_err(|why| format!("{} cannot be written: {why}", path.display()))
}
