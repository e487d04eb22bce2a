//! The requests of clients: generated sessions and recorded traces.
//!
//! The simulated world takes the sessions of a [`Traffic`] as they start. Real processes take a [`Workload`], which
//! renders the same sessions as text that quotes this repository. Its responses are given, so that every compared
//! method computes the same tokens.
//!
//! Upholds: equal seeds and sources give equal requests.

mod agent;
mod corpus;
mod distribution;
pub mod generate;
pub(crate) mod lines;
mod recording;
mod request;
mod session;
pub mod short;
mod stream;
pub mod trace;
mod traffic;

pub use agent::AgentRequests;
pub use corpus::SYSTEM_PROMPT;
pub use distribution::{Distribution, Law};
pub use generate::{Kind, Shape};
pub use recording::{Recording, RecordingConfig};
pub use request::{ClientRequest, Requests};
pub use session::{Message, Prompts, Session, Turn, Workload};
pub use stream::{SessionStream, Started};
pub use traffic::{Arrivals, ClientPlan, LoadPoint, MODEL, Sessions, Source, Traffic};

#[cfg(test)]
mod tests;
