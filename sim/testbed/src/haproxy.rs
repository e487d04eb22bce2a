//! Configures and starts HAProxy as a baseline for benchmarks.
//!
//! Written for [HAProxy 2.6](https://docs.haproxy.org/2.6/configuration.html).

use std::net::SocketAddr;
use std::process::Command;

use anyhow::Result;

use crate::launch::{Child, Gateway, directory, free_address, write_private};

/// The settings shared by all HAProxy instances in a run.
pub(crate) struct Haproxy<'a> {
    /// The address at which each instance shares its stick table.
    pub(crate) peers: Vec<SocketAddr>,
    /// The workers' base URLs.
    pub(crate) urls: &'a [String],
    /// How many of the workers are initially enabled. The rest can be enabled through the runtime API.
    pub(crate) enabled: usize,
    /// The header to use for session affinity. If `None`, HAProxy hashes the start of the request body instead.
    pub(crate) session_header: Option<&'a str>,
}

impl Haproxy<'_> {
    /// Starts the instance at `index` in `peers`. The returned admin address serves HAProxy's runtime API.
    pub(crate) fn start(&self, index: usize, mut program: Command) -> Result<Gateway> {
        let dir = directory()?;
        let listen = free_address()?;
        let admin = free_address()?;
        let file = dir.path().join("haproxy.cfg");
        write_private(&file, &self.configuration(listen, admin))?;

        program.args(["-L", &format!("g{index}"), "-f"]).arg(file);
        Ok(Gateway {
            child: Child::start("HAProxy", program, dir)?,
            listen,
            admin,
        })
    }

    /// Renders `haproxy.cfg` for one instance.
    fn configuration(&self, listen: SocketAddr, admin: SocketAddr) -> String {
        let mut peers = String::new();
        for (index, address) in self.peers.iter().enumerate() {
            peers += &format!("peer g{index} {address}\n");
        }

        let mut servers = String::new();
        for (index, url) in self.urls.iter().enumerate() {
            let address = url.trim_start_matches("http://");
            let state = if index < self.enabled { "" } else { "disabled" };
            servers += &format!("server w{index} {address} {state}\n");
        }

        let policy = match self.session_header {
            Some(header) => format!(
                "balance leastconn
                stick-table type string len 64 size 1m expire 1h peers gateways
                stick on req.hdr({header})"
            ),
            // Use consistent hashing with bounded loads, because some prefixes are far more popular than others.
            None => "option http-buffer-request
                balance hash req.body,bytes(0,1024)
                hash-type consistent
                hash-balance-factor 150"
                .to_owned(),
        };

        format!(
            "global
                maxconn 2000
                stats socket {admin} level admin
            peers gateways
                {peers}
            listen workers
                bind {listen}
                mode http
                timeout connect 30s
                timeout client 10m
                timeout server 10m
                option http-no-delay
                monitor-uri /readiness
                {policy}
                {servers}"
        )
    }
}
