//! [`Mesh`]: the shared secret and the addresses that local gateways need to form a mesh.

use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::Result;
use parking_lot::Mutex;
use tempfile::TempDir;

use super::ports::free_address;

/// Generates the settings for each mesh member. The first member is the seed through which the others join.
#[derive(Debug)]
pub struct Mesh {
    dir: TempDir,
    addresses: Mutex<Vec<SocketAddr>>,
}

impl Mesh {
    /// The key for block hashes. It is fixed, so that a test can compute the same hashes.
    pub const HASH_KEY: [u8; 32] = [0x5a; 32];

    /// Creates a mesh with a random secret.
    pub fn new() -> Result<Self> {
        let mesh = Self {
            dir: super::directory()?,
            addresses: Mutex::default(),
        };

        // `RandomState` has random keys, so four of its hashes make a 32-byte secret without another dependency.
        let secret: String = (0..4_u8)
            .map(|part| format!("{:016x}", RandomState::new().hash_one(part)))
            .collect();
        let hash_key = Self::HASH_KEY.map(|byte| format!("{byte:02x}")).concat();
        let text = format!("secret = '{secret}'\nhash_key = '{hash_key}'\n");
        super::write_private(&mesh.secret_file(), &text)?;
        Ok(mesh)
    }

    /// Returns the path of the secret file.
    #[must_use]
    pub fn secret_file(&self) -> PathBuf {
        self.dir.path().join("secret")
    }

    /// Allocates an address for a new member and returns the member's [settings](super::Settings::with).
    ///
    /// # Panics
    /// If no port is free.
    pub fn add_member(&self, name: &str) -> String {
        let listen = free_address().expect("a loopback port should be free");
        let secret = self.secret_file();
        let mut settings = format!(
            "mesh.name = '{name}'\nmesh.listen = '{listen}'\nmesh.secret_file = {secret:?}\n"
        );

        let mut addresses = self.addresses.lock();
        if let Some(seed) = addresses.first() {
            settings += &Self::seeds(&[*seed]);
        }
        addresses.push(listen);
        settings
    }

    /// Returns the members' UDP addresses, in creation order.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses.lock().clone()
    }

    /// Formats the `mesh.seeds` setting.
    #[must_use]
    pub fn seeds(addresses: &[SocketAddr]) -> String {
        let seeds: Vec<_> = addresses.iter().map(ToString::to_string).collect();
        format!("mesh.seeds = {seeds:?}\n")
    }
}
