//! The requests of clients: generated sessions and recorded traces.
//!
//! The simulated world takes [`Requests`], which have lengths and block IDs. Real processes take a [`Workload`], which
//! renders the same sessions as text that quotes this repository. Its responses are given, so that every compared
//! method computes the same tokens.
//!
//! Upholds: equal seeds and sources give equal requests.

mod agent;
mod corpus;
pub mod generate;
pub(crate) mod lines;
mod recording;
mod request;
mod session;
pub mod short;
mod source;
pub mod trace;

pub use agent::AgentRequests;
pub use corpus::{FILES, SYSTEM_PROMPT};
pub use generate::{Kind, Shape};
pub use recording::{Recording, RecordingConfig};
pub use request::{ClientRequest, Requests};
pub use session::{Message, Prompts, Session, Turn, Workload};
pub use source::Source;

#[cfg(test)]
mod tests;
