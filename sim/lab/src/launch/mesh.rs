//! [`Mesh`]: the secret and the addresses with which gateways form a mesh.

use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;
use std::path::PathBuf;

use parking_lot::Mutex;
use tempfile::TempDir;

use super::ports::free_address;

/// The settings that members share. The first member is the seed of the others.
#[derive(Debug)]
pub struct Mesh {
    dir: TempDir,
    addresses: Mutex<Vec<SocketAddr>>,
}

impl Mesh {
    /// Creates a mesh with a random secret.
    pub fn new() -> Result<Self, String> {
        let mesh = Self {
            dir: super::directory()?,
            addresses: Mutex::default(),
        };
        let random = |part: u8| format!("{:016x}", RandomState::new().hash_one(part));
        super::write_private(&mesh.secret_file(), &(0..4).map(random).collect::<String>())?;
        Ok(mesh)
    }

    /// Returns the path of the secret.
    #[must_use]
    pub fn secret_file(&self) -> PathBuf {
        self.dir.path().join("secret")
    }

    /// Returns the [settings](super::Settings::with) of a further member.
    ///
    /// # Panics
    /// If no port is free.
    pub fn member(&self, name: &str) -> String {
        let (own, secret) = (free_address().expect("a free port"), self.secret_file());
        let mut text =
            format!("mesh.name = '{name}'\nmesh.listen = '{own}'\nmesh.secret_file = {secret:?}\n");
        let mut addresses = self.addresses.lock();
        text.extend(addresses.first().map(|seed| Self::seeds(&[*seed])));
        addresses.push(own);
        text
    }

    /// Returns the UDP addresses of the members, in the order of their creation.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses.lock().clone()
    }

    /// Returns the setting for these seeds.
    #[must_use]
    pub fn seeds(addresses: &[SocketAddr]) -> String {
        let seeds: Vec<_> = addresses.iter().map(ToString::to_string).collect();
        format!("mesh.seeds = {seeds:?}\n")
    }
}
