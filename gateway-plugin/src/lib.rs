//! Covey as a library: it tells a gateway which worker's KV cache has the longest part of a prompt.
//!
//! Every gateway has a replica of the coverage of all workers, so a lookup takes microseconds and never waits for the
//! network. There are two ways to embed it. Both can share a mesh with `covey gateway`.
//!
//! # Only the mesh
//! For a gateway with its own tokens, workers and policy. [`Coverage`] needs no features and no async runtime.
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
//! let holders = coverage.holders(&prompt); // An input of your policy.
//! coverage.place(&worker, &prompt); // When a worker has accepted the request.
//! # Ok(())
//! # }
//! ```
//!
//! # The whole router
//! `Covey` (feature `routing`) also probes the workers, reads their KV events, and selects one for each request. The
//! gateway only forwards. The mesh never fails a request: without coverage, requests are routed by load.
//!
//! ```no_run
//! # use covey::{Api, Config, Covey, End, WorkerSpec};
//! # async fn send(url: &str, body: &[u8]) -> (u16, Vec<u8>) { (200, Vec::new()) }
//! # async fn example(headers: http::HeaderMap, body: bytes::Bytes) -> Result<(), Box<dyn std::error::Error>> {
//! // The gateway is alone unless `config.mesh` is set, as above.
//! let config = Config::new(vec![WorkerSpec::parse("http://10.0.0.1:8000")?]);
//! let covey = Covey::start(config)?;
//!
//! // For each request.
//! let request = covey.read(Some(Api::Chat), &headers, &body).await;
//! let mut lease = covey.dispatch(request).lease().await?;
//! let (status, response) = send(&lease.target().url, &body).await;
//! lease.responded(status);
//! lease.read(&response, true); // Each part of the body.
//! lease.finish(End::Completed); // Follow-ups now find this worker.
//! # Ok(())
//! # }
//! ```
//!
//! If a worker does not take the request, pass its lease to [`Dispatch::retry`]. If the client disconnects, drop the
//! lease. `examples/mesh_only.rs` and `examples/proxy.rs` are complete programs.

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
pub use covey_prompt::{Api, Client, Request, Subset, Work};
#[cfg(feature = "tokens")]
pub use covey_prompt::{Tokenizer, TokenizerOptions};
pub use covey_router::{
    ANY_MODEL, Config, Dispatch, End, Endpoint, Failure, InvalidConfig, KeyLimits, Lease,
    LimitReached, MeshSettings, Permit, Policy, Rejection, Role, RoutingMode, Source,
    TokenSettings, Transfer, WorkerSpec,
};

pub use self::coverage::{Coverage, HashedPrompt, Holder, PromptHasher};
pub use self::hash_key::parse_hash_key;
pub use self::member::Leaving;
#[cfg(feature = "routing")]
pub use self::runtime::Covey;
pub use self::start_error::StartError;

/// What the commands of the `covey` binary share with the runtime. Like all hidden items, it can change with any
/// version.
#[cfg(feature = "routing")]
#[doc(hidden)]
pub mod internal {
    pub use crate::capture::*;
    pub use crate::runtime::*;
    pub use crate::supervisor::{supervise, supervise_blocking};
}
