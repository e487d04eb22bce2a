//! KV-cache-aware routing for LLM gateways. Covey tells your gateway which worker has the longest prefix of a prompt
//! cached.
//!
//! Gateways form a mesh in which each one holds a full replica of this information, called the *coverage*. A lookup
//! therefore takes microseconds and never waits for the network. You can embed Covey in two ways, and both can share a
//! mesh with `covey gateway`.
//!
//! # If your gateway watches its workers
//! A [`Member`] never contacts a worker, so any transport works. It needs no Cargo features, and installs no process-wide
//! state. To keep your own routing policy, you need two calls per request: [`Member::lookup`] and [`Member::record`].
//!
//! ```no_run
//! # use covey::*;
//! # fn example(tokens: &[u32]) -> Result<(), Box<dyn std::error::Error>> {
//! let secret_file = SecretFile::read("mesh.secret".as_ref())?; // From `covey init`.
//! let net = secret_file.net_config("10.0.1.2:7080".parse()?, vec!["gateways.internal".to_owned()]);
//!
//! let worker = WorkerId::new("grpc://10.0.0.1:9000", 0)?;
//! let mut config = Config::new(vec![WorkerSpec::new(worker.clone())]);
//! config.models = vec![ModelName::new("my-model")?];
//! config.mesh = MeshSettings::new("gateway-2", net, secret_file.hash_key())?;
//! let member = Member::start(config)?;
//! member.report_metrics(&worker, EngineMetrics::default().with_cache_tokens(1_000_000));
//!
//! // For each request.
//! let lookup = member.lookup(Prompt::tokens("my-model", tokens));
//! let eligible = lookup.workers().into_iter().filter(|status| status.eligibility.is_ok());
//! // Minimize the tokens left to compute, and charge each running request as 500 more.
//! let chosen = eligible.min_by_key(|status| {
//!     tokens.len() as u64 - status.reusable_tokens + status.queued_tokens + 500 * u64::from(status.requests)
//! });
//! let mut lease = member.record(&lookup, &chosen.ok_or("no worker is eligible")?.worker)?;
//! // Send the request to that worker, and report its progress.
//! lease.first_token();
//! lease.finish(End::Completed);
//! # Ok(())
//! # }
//! ```
//!
//! To let Covey select the worker and apply admission control, call [`Member::dispatch`] instead.
//!
//! # If Covey should watch the workers
//! `Covey`, behind the `routing` feature, is a member that also runs health checks, reads the metrics of HTTP workers
//! and subscribes to their KV events. Your gateway only has to forward the request.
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
mod member;
#[cfg(feature = "routing")]
mod runtime;
mod start_error;
mod subscribers;
mod supervisor;

pub use covey_crdt::hash::HashKey;
pub use covey_crdt::id::{ModelName, WorkerId, ZoneName};
pub use covey_mesh_net::{NetConfig, SecretFile, Secrets, StateConfig};
pub use covey_prompt::{Api, Content, Request, Subset, Tenant, Usage, Work};
#[cfg(feature = "tokens")]
pub use covey_prompt::{Tokenizer, TokenizerOptions};
pub use covey_router::workers::Ineligible;
pub use covey_router::{
    ANY_MODEL, Config, Dispatch, End, Endpoint, EngineMetrics, Failure, Holder, InvalidConfig,
    KvEventSource, Lease, LimitReached, MeshSettings, Permit, Policy, RateLimits, Rejection, Role,
    RoutingMode, TokenSettings, Transfer, UnknownWorker, WorkerSpec, WorkerStatus,
};

pub use self::member::{IntoRequest, Leaving, Lookup, Member, Prompt};
#[cfg(feature = "routing")]
pub use self::runtime::Covey;
pub use self::start_error::StartError;
pub use self::subscribers::KvEventFeed;

/// The decoded events that [`KvEventFeed::send`] takes.
pub mod kv_events {
    pub use covey_crdt::lane::LaneKind;
    pub use covey_events::{Event, ExtraKey, Medium, Removed, Stored};
}

/// Internals used by the `covey` binary. Like all hidden items, these are exempt from semantic versioning.
#[doc(hidden)]
pub mod internal {
    pub use crate::subscribers::SubscriberView;
    pub use crate::supervisor::{supervise, supervise_blocking};
    #[cfg(feature = "routing")]
    pub use crate::{capture::*, runtime::*};
}
