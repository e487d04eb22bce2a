//! Covey as a library: a gateway calls it to select the worker whose KV cache has the longest part of a prompt.
//!
//! Every gateway has a replica of the coverage of all workers, so a decision takes microseconds and never waits for the
//! network. The library checks the workers' health, reads their models, capacity and KV events, and exchanges coverage
//! with the other gateways. The gateway forwards the requests.
//!
//! ```no_run
//! # use covey::{Api, Config, Covey, End, MeshSettings, NetConfig, WorkerSpec};
//! # async fn send(url: &str, body: &[u8]) -> (u16, Vec<u8>) { (200, Vec::new()) }
//! # async fn example(body: Vec<u8>) -> Result<(), Box<dyn std::error::Error>> {
//! // Once. The gateway is alone without `mesh`.
//! let mut config = Config::new(vec![
//!     WorkerSpec::parse("http://10.0.0.1:8000")?,
//!     WorkerSpec::parse("http://10.0.0.2:8000")?,
//! ]);
//! let net = NetConfig {
//!     listen: "10.0.1.2:7080".parse()?,
//!     advertise: None,
//!     seeds: vec!["gateway-1:7080".to_owned()],
//!     secret: std::fs::read("mesh.secret")?.into(),
//!     accepted_secrets: Vec::new(),
//! };
//! let hash_key = covey::derive_hash_key(&net.secret);
//! config.mesh = MeshSettings::new("gateway-2", net, hash_key)?;
//! let covey = Covey::start(config)?;
//!
//! // For each request.
//! let request = covey.router().read(Some(Api::Chat), &body);
//! let mut lease = covey.router().dispatch(request).lease().await?;
//! let (status, response) = send(&lease.worker().spec().url, &body).await;
//! lease.responded(status);
//! lease.read(&response, true); // Each part of the body.
//! lease.finish(End::Completed); // Follow-ups now find this worker.
//! # Ok(())
//! # }
//! ```
//!
//! | call | when |
//! |---|---|
//! | `Covey::start` | once, within a tokio runtime; dropping the result stops all its tasks |
//! | [`Router::read`], [`Router::dispatch`] | when the request body has arrived |
//! | [`Dispatch::lease`] | to get a worker; it waits if the pool is full |
//! | [`Dispatch::retry`] | if that worker did not take the request; if it returns `true`, get another lease |
//! | [`Lease::responded`] | when the head of the response has arrived |
//! | [`Lease::read`] | for each part of the body; [`Lease::first_token`] if the gateway does not have it |
//! | [`Lease::finish`] | at the end; if the client disconnected, drop the lease |
//! | [`Lease::unreachable`] | if no connection can be established |
//! | `Covey::leave` | at shutdown |
//!
//! The mesh never fails a request: if coverage is missing or stale, requests are routed by load. `examples/proxy.rs` is
//! a complete gateway.
//!
//! The library contains no web framework and no command line. Only the module `runtime` (feature `net`) has sockets and
//! tasks. The simulator drives the [`Router`] without it.

pub mod capture;
#[cfg(feature = "net")]
pub mod runtime;

/// KV events of engines.
pub mod kv_events {
    pub use covey_crdt::scope::Scope;
    pub use covey_events::*;
    pub use covey_router::{Endpoint, EndpointError, Source};
}

pub use covey_crdt::id::{ModelName, WorkerId};
#[cfg(feature = "net")]
pub use covey_mesh::net::{NetConfig, Secrets, derive_hash_key, load_secret};
pub use covey_prompt::{self as request, self as response, Api, Client, EngineKind, Request, Work};
pub use covey_router::fleet::Worker;
pub use covey_router::{self as router, *};
pub use ipnet::IpNet;

#[cfg(feature = "net")]
pub use self::runtime::{Covey, StartError};
