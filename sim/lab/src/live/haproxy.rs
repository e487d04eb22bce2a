//! HAProxy as a rival: its configuration, and commands for its runtime API.
//!
//! Written for [HAProxy 2.6](https://docs.haproxy.org/2.6/configuration.html).

use std::net::SocketAddr;
use std::process::Command;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::launch::{Child, Gateway, directory, free_address, write_private};

/// The settings that all instances have.
pub(super) struct Haproxy<'a> {
    /// The address at which each instance shares its stick table.
    pub(super) peers: Vec<SocketAddr>,
    pub(super) urls: &'a [String],
    /// Number of workers that get requests from the start. A command enables the others.
    pub(super) enabled: usize,
    /// Without it, the start of the body is hashed.
    pub(super) session_header: Option<&'a str>,
}

impl Haproxy<'_> {
    /// Starts one of the peers. Its admin port has the runtime API.
    pub(super) fn start(&self, index: usize, mut program: Command) -> Result<Gateway, String> {
        let (dir, listen, admin) = (directory()?, free_address()?, free_address()?);
        let file = dir.path().join("haproxy.cfg");
        write_private(&file, &self.configuration(listen, admin))?;
        program.args(["-L", &format!("g{index}"), "-f"]).arg(file);
        Ok(Gateway {
            child: Child::start("HAProxy", program, dir)?,
            listen,
            admin,
        })
    }

    fn configuration(&self, listen: SocketAddr, admin: SocketAddr) -> String {
        let peer = |(index, address)| format!("peer g{index} {address}\n");
        let peers: String = self.peers.iter().enumerate().map(peer).collect();
        let server = |(index, url): (usize, &String)| {
            let state = if index < self.enabled { "" } else { "disabled" };
            format!(
                "server w{index} {} {state}\n",
                url.trim_start_matches("http://")
            )
        };
        let servers: String = self.urls.iter().enumerate().map(server).collect();
        let policy = match self.session_header {
            Some(header) => format!(
                "balance leastconn
                stick-table type string len 64 size 1m expire 1h peers gateways
                stick on req.hdr({header})"
            ),
            // With bounded loads, because some prefixes are far more popular than others.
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

/// Sets the state of a worker at one instance: `ready`, or `drain`, in which it keeps its sessions.
pub(super) async fn set_state(admin: SocketAddr, worker: usize, state: &str) -> Result<(), String> {
    let (command, mut reply) = (
        format!("set server workers/w{worker} state {state}\n"),
        String::new(),
    );
    let exchange = async {
        let mut stream = TcpStream::connect(admin).await?;
        stream.write_all(command.as_bytes()).await?;
        stream.read_to_string(&mut reply).await
    };
    exchange.await.map_err(|why| format!("HAProxy: {why}"))?;
    match reply.trim() {
        "" => Ok(()),
        why => Err(format!("HAProxy: {why}")),
    }
}
