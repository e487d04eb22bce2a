//! KV-cache-aware routing for LLM gateways. Covey tells your gateway which worker has the longest prefix of a prompt
//! cached.
//!
//! Gateways form a mesh in which each one holds a full replica of this information, called the *coverage*. A lookup
//! therefore takes microseconds and never waits for the network. You can embed Covey in two ways, and both can share a
//! mesh with `covey gateway`.
//!
//! # Using only the mesh
//! Use [`Coverage`] if your gateway already has a tokenizer, a worker list and a routing policy. It needs no Cargo
//! features and no async runtime.
//!
//! ```no_run
//! # use covey::{Coverage, MeshSettings, NetConfig, WorkerSpec, load_secret, parse_hash_key};
//! # fn example(tokens: &[u32]) -> Result<(), Box<dyn std::error::Error>> {
//! let seeds = vec!["gateway-1:7080".to_owned()];
//! let net = NetConfig::new("10.0.1.2:7080".parse()?, seeds, load_secret("mesh.secret".as_ref())?);
//! let hash_key = parse_hash_key(&std::fs::read("hash.key")?).ok_or("not a key")?;
//! let coverage = Coverage::start(MeshSettings::new("gateway-2", net, hash_key)?)?;
//! let worker = WorkerSpec::parse("http://10.0.0.1:8000")?.id;
//! coverage.add_worker(worker.clone(), 1_000_000);
//! let hasher = coverage.hasher("my-model", 16)?;
//!
//! // For each request.
//! let prompt = hasher.hash(tokens);
//! let holders = coverage.holders(&prompt); // Feed this into your routing policy.
//! coverage.place(&worker, &prompt); // When a worker has accepted the request.
//! # Ok(())
//! # }
//! ```
//!
//! # Using the full router
//! `Covey`, behind the `routing` feature, also runs health checks, subscribes to KV events and selects a worker for
//! each request. Your gateway only has to forward the request. If the mesh is unavailable, routing falls back to load
//! balancing.
//!
//! ```no_run
//! # use covey::{Api, Config, Covey, End, WorkerSpec};
//! # async fn send(url: &str, body: &[u8]) -> (u16, Vec<u8>) { (200, Vec::new()) }
//! # async fn example(headers: http::HeaderMap, body: bytes::Bytes) -> Result<(), Box<dyn std::error::Error>> {
//! // The gateway runs standalone unless you set `config.mesh` as shown above.
//! let config = Config::new(vec![WorkerSpec::parse("http://10.0.0.1:8000")?]);
//! let covey = Covey::start(config)?;
//!
//! // For each request.
//! let request = covey.read(Some(Api::Chat), &headers, &body).await;
//! let mut lease = covey.dispatch(request).lease().await?;
//! let (status, response) = send(&lease.target().url, &body).await;
//! lease.responded(status);
//! lease.read(&response, true); // Call this for each chunk of the body.
//! lease.finish(End::Completed); // Follow-up requests will now find this worker.
//! # Ok(())
//! # }
//! ```
//!
//! A [`Lease`] counts the request as load on its worker. If the worker fails, pass the lease to [`Dispatch::retry`] to
//! fail over. If the client disconnects, just drop it. See `examples/mesh_only.rs` and `examples/proxy.rs` for complete
//! programs.

#[cfg(feature = "routing")]
mod capture;
mod coverage;
mod hash_key;
mod member;
#[cfg(feature = "routing")]
mod runtime;
mod start_error;
mod supervisor;

pub use covey_crdt::hash::HashKey;
pub use covey_crdt::id::{ModelName, WorkerId};
pub use covey_crdt::scope::Scope;
pub use covey_mesh_net::{NetConfig, Secrets, StateConfig, derive_hash_key, load_secret};
pub use covey_prompt::{Api, Request, Subset, Tenant, Work};
#[cfg(feature = "tokens")]
pub use covey_prompt::{Tokenizer, TokenizerOptions};
pub use covey_router::{
    ANY_MODEL, Config, Dispatch, End, Endpoint, Failure, InvalidConfig, KvEventSource, Lease,
    LimitReached, MeshSettings, Permit, Policy, Quarantine, QuarantinedRequest, RateLimits,
    Rejection, Role, RoutingMode, TokenSettings, Transfer, WorkerSpec,
};

pub use self::coverage::{Coverage, HashedPrompt, Holder, PromptHasher};
pub use self::hash_key::parse_hash_key;
pub use self::member::Leaving;
#[cfg(feature = "routing")]
pub use self::runtime::Covey;
pub use self::start_error::StartError;

/// Internals used by the `covey` binary. Like all hidden items, these are exempt from semantic versioning.
#[cfg(feature = "routing")]
#[doc(hidden)]
pub mod internal {
    pub use crate::capture::*;
    pub use crate::runtime::*;
    pub use crate::supervisor::{supervise, supervise_blocking};
}
