//! Settings of Covey's gateways, and their configuration files. No other file contains the names of settings.
//!
//! Not here: starting processes (`fleet`).

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use covey::Role;

use super::{MODEL, process};

/// Addresses of a gateway.
#[derive(Clone, Copy, Debug)]
pub struct Addresses {
    /// TCP address for clients.
    pub clients: SocketAddr,
    /// TCP address for operators.
    pub admin: SocketAddr,
    /// UDP address of the mesh.
    pub mesh: SocketAddr,
    /// UDP address that other gateways connect to.
    pub advertised: SocketAddr,
}

impl Addresses {
    /// Returns free loopback addresses for `count` gateways.
    ///
    /// # Errors
    /// If there are not enough free ports.
    pub fn free(count: usize) -> Result<Vec<Self>, String> {
        let of = |ports: &[SocketAddr]| Self {
            clients: ports[0],
            admin: ports[1],
            mesh: ports[2],
            advertised: ports[2],
        };
        Ok(process::free_addresses(3 * count)?
            .chunks_exact(3)
            .map(of)
            .collect())
    }
}

/// An engine behind a gateway.
#[derive(Clone, Debug)]
pub struct Worker {
    /// Its name in the mesh.
    pub name: String,
    /// `http://host:port`.
    pub url: String,
    /// `tcp://host:port` of its KV events.
    pub events: Option<String>,
    /// `tcp://host:port` of replays of its KV events.
    pub replay: Option<String>,
    /// Number of data-parallel ranks.
    pub ranks: u16,
    /// The part of a request that it processes.
    pub role: Role,
}

/// The mesh of a gateway.
#[derive(Clone, Debug)]
pub struct Mesh {
    /// Addresses of peers. The gateway's own address is ignored.
    pub seeds: Vec<SocketAddr>,
    /// File with the shared secret.
    pub secret_file: PathBuf,
}

/// Settings of a gateway.
#[derive(Clone, Debug)]
pub struct Gateway {
    /// Its name in the mesh.
    pub name: String,
    /// Its addresses.
    pub addresses: Addresses,
    /// The engines.
    pub workers: Vec<Worker>,
    /// `None` runs the gateway without a mesh.
    pub mesh: Option<Mesh>,
    /// How it selects engines.
    pub policy: &'static str,
    /// Whether operators can break its mesh thread.
    pub has_test_hooks: bool,
    /// Port for health checks of a picker. `None`: it is a gateway.
    pub picker_health_port: Option<u16>,
    /// Other settings: keys and values of the configuration file.
    pub settings: Vec<(&'static str, String)>,
}

impl Gateway {
    /// Writes the configuration file into a directory. Returns the arguments of the `covey` binary.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn arguments(&self, directory: &Path) -> Result<Vec<String>, String> {
        let file = directory.join(format!("{}.toml", self.name));
        std::fs::write(&file, self.configuration())
            .map_err(|why| format!("{} cannot be written: {why}", file.display()))?;
        let hooks = self.has_test_hooks.then(|| "--test-hooks".to_owned());
        let command = if self.picker_health_port.is_some() {
            "picker"
        } else {
            "gateway"
        };
        let health = self
            .picker_health_port
            .map(|port| format!("--grpc-health-port={port}"));
        let first = [command.to_owned(), format!("--config={}", file.display())];
        Ok(first.into_iter().chain(hooks).chain(health).collect())
    }

    fn configuration(&self) -> String {
        let Addresses {
            clients,
            admin,
            mesh: own,
            advertised,
        } = self.addresses;
        let mut text = format!(
            "listen = '{clients}'\nadmin_listen = '{admin}'\nmodels = ['{MODEL}']\npolicy = '{}'\nexpose_decisions = true\n",
            self.policy
        );
        for (key, value) in &self.settings {
            text += &format!("{key} = {value}\n");
        }
        if let Some(Mesh { seeds, secret_file }) = &self.mesh {
            let seeds: Vec<_> = seeds
                .iter()
                .filter(|seed| **seed != advertised)
                .map(ToString::to_string)
                .collect();
            text += &format!(
                "mesh.name = '{}'\nmesh.listen = '{own}'\nmesh.advertise = '{advertised}'\n",
                self.name
            );
            text += &format!(
                "mesh.seeds = {seeds:?}\nmesh.secret_file = '{}'\n",
                secret_file.display()
            );
        }
        for worker in &self.workers {
            text += &format!(
                "[[workers]]\nid = '{}'\nurl = '{}'\ndata_parallel = {}\nrole = '{}'\n",
                worker.name,
                worker.url,
                worker.ranks,
                worker.role.name()
            );
            if worker.role == Role::Prefill {
                // The engine model offers KV blocks on its only port.
                let port = worker.url.rsplit_once(':').map_or("", |(_, port)| port);
                text += &format!("bootstrap_port = {port}\n");
            }
            for (key, endpoint) in [("events", &worker.events), ("replay", &worker.replay)] {
                text.extend(
                    endpoint
                        .iter()
                        .map(|endpoint| format!("{key} = '{endpoint}'\n")),
                );
            }
        }
        text
    }
}
