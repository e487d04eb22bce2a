//! `covey gateway`: an OpenAI-compatible HTTP proxy in front of inference workers.
//!
//! ```text
//! clients ─▶ proxy ─▶ keys, upload, alias, prompt ─▶ Covey::route ─▶ admission ─▶ upstream ─▶ worker
//! clients ◀───────────────────── relay ◀── observer (reads a copy) ◀─────────────────────────┘
//! ```
//! Requests and responses pass through byte for byte. Nothing waits for the mesh (I11).
//!
//! Not here: the admin port (`admin`), settings (`config`). Responses are not compressed, because the gateway reads them.

mod admission;
mod alias;
mod body;
mod clients;
mod connection;
mod cors;
mod counters;
mod decisions;
mod discovery;
mod exchange;
mod fault;
mod gateway;
mod headers;
pub mod indexer;
mod keys;
mod observer;
pub mod picker;
mod prefill;
mod prompt;
mod proxy;
mod relay;
mod reload;
mod request_id;
mod routes;
mod run;
mod select;
mod test_hooks;
mod trace;
mod upload;
mod upstream;
mod watch_mesh;

pub use counters::{Counters, Latency, TokenSums};
pub use decisions::{
    AnswerShown, CandidateShown, DecisionShown, Decisions, ShadowShown, ViewShown,
};
pub use fault::Fault;
pub use gateway::{ConfigSource, Gateway, Readiness};
pub use keys::KeyUsage;
pub use run::{RunError, Running, run, start};
pub(crate) use test_hooks::{MeshFault, TestHooks};
#[cfg(feature = "otel")]
pub(crate) use trace::DECISION_TARGET;
