//! Covey as a library: a gateway calls it to select the worker whose KV cache has the longest part of a prompt.
//!
//! Every gateway has a replica of the coverage of all workers, so that [`Covey::route`] returns within microseconds and never waits for
//! the network. The library checks the workers' health, reads their capacity and KV events, and exchanges coverage with the other
//! gateways. The gateway forwards the requests.
//!
//! ```no_run
//! # use covey::{Config, Covey, End, Hints, MeshSettings, ModelName, NetConfig, WorkerSpec, request::Api};
//! # async fn send(url: &str, body: &[u8]) -> (u16, Vec<u8>) { (200, Vec::new()) }
//! # async fn example(body: Vec<u8>) -> Result<(), Box<dyn std::error::Error>> {
//! // Once. The gateway is alone without `mesh`.
//! let workers = vec![WorkerSpec::parse("http://10.0.0.1:8000")?, WorkerSpec::parse("http://10.0.0.2:8000")?];
//! let mut config = Config::new(vec![ModelName::new("llama")?], workers);
//! let secret = std::fs::read("mesh.secret")?.into();
//! let seeds = vec!["gateway-1:7080".to_owned()];
//! config.mesh = MeshSettings::new("gateway-2", NetConfig { listen: "0.0.0.0:7080".parse()?, advertise: None, seeds, secret })?;
//! let covey = Covey::start(config)?;
//!
//! // For each request.
//! let prompt = covey.prompt(Some(Api::Chat), &body);
//! let mut choice = covey.route(&prompt, &Hints::default())?;
//! let (status, response) = send(&choice.worker().url, &body).await;
//! choice.responded(status); // the head of the response: follow-ups now find this worker
//! choice.read(&response, true); // each part of the body
//! choice.finished(End::Completed);
//! # Ok(())
//! # }
//! ```
//!
//! | call | when |
//! |---|---|
//! | [`Covey::start`] | once, within a tokio runtime |
//! | [`Covey::prompt`] | when the request body has arrived |
//! | [`Covey::route`] | to select a worker; again, with the worker in [`Hints::exclude`], if that worker did not take the request |
//! | [`Choice::sent`] | if a non-streaming response has not started after 20 ms |
//! | [`Choice::responded`] | when the head of the response has arrived |
//! | [`Choice::read`] | for each part of the body; [`Choice::first_token`] if the gateway does not have it |
//! | [`Choice::finished`] | at the end; if the client disconnected, drop the choice |
//! | [`Choice::unreachable`] | if no connection can be established |
//! | [`Covey::leave`] | at shutdown |
//!
//! No call fails a request: if coverage is missing or stale, requests are routed by load. `examples/proxy.rs` is a complete gateway.
//!
//! The library contains no web framework and no command line. Without the feature `net`, it consists of [`router`], [`index`],
//! [`policy`], [`fleet`], [`kv_events`] and [`request`], and uses no runtime and no socket. The simulator is built on these parts.
//! Not here: the meaning of coverage (`covey-crdt`), its exchange (`covey-mesh`), the `covey` binary (`covey-gateway`).

pub mod bits;
pub mod fleet;
pub mod index;
pub mod kv_events;
pub mod policy;
pub mod request;
pub mod router;

#[cfg(feature = "net")]
mod choice;
#[cfg(feature = "net")]
mod config;
#[cfg(feature = "net")]
mod predictions;
#[cfg(feature = "net")]
mod prompt;
#[cfg(feature = "net")]
pub mod response;
#[cfg(feature = "net")]
pub mod runtime;

#[cfg(feature = "net")]
pub use self::{
    choice::Choice,
    config::{Config, MeshSettings, TokenSettings},
    predictions::{ERROR_BUCKETS_TOKENS, Outcomes, Predictions},
    prompt::{Prompt, Tokenizers},
    runtime::covey::{Covey, StartError},
    runtime::registry::AddedWorker,
    runtime::subscribers::FeedShown,
    runtime::workers::WorkerSpec,
};
pub use covey_crdt::id::{ModelName, WorkerId};
#[cfg(feature = "net")]
pub use covey_mesh::net::{NetConfig, load_secret};
pub use router::{End, Hints, NoWorker};
