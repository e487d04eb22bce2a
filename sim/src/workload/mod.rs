//! Client workloads, either generated or replayed from a trace.
//!
//! The simulator creates the sessions of a [`Traffic`] on demand. Benchmarks with real processes use a [`Workload`],
//! which renders the same sessions as text. Its responses are predetermined, so every routing method processes the same
//! tokens.
//!
//! The same seed and source always produce the same requests.

mod agent;
mod chat;
mod corpus;
mod distribution;
mod error;
pub mod generate;
pub(crate) mod lines;
mod number;
mod options;
mod recorded_fleet;
mod recording;
mod records;
mod request;
mod session;
pub mod short;
mod stream;
mod task;
mod timestamp;
pub mod trace;
mod traffic;

pub use agent::AgentRequests;
pub use chat::ChatTurn;
pub(crate) use chat::chat_body;
pub use corpus::SYSTEM_PROMPT;
pub use distribution::{Distribution, DistributionFamily};
pub use error::TraceError;
pub use generate::{Kind, Shape};
pub use options::{RequestForm, TenantLimits};
pub use recorded_fleet::{RecordedFleet, RecordedGateway, RecordedSpeeds};
pub use recording::{Recording, RecordingConfig};
pub use request::{ClientRequest, RequestRole};
pub use session::{Message, Prompts, Session, Turn, Workload};
pub use stream::{NewSession, SessionStream};
pub use task::{Children, Images, TaskShape};
pub(crate) use traffic::is_default;
pub use traffic::{Arrivals, ClientPlan, LoadPoint, MODEL, OnFailure, Sessions, Source, Traffic};

#[cfg(test)]
mod tests;
