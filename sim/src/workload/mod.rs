//! Workloads of text: generated sessions that quote this repository, and recorded ones.
//!
//! An agent session starts with a system prompt of about 500 tokens, which all sessions have, and a long first message. Each later turn
//! contains the previous response, the result of a tool and a question. Chats ([`Shape::CHAT`]) are shorter. All responses are given, so that
//! every arm of a comparison computes the same tokens.
//!
//! Not here: sending requests (`demo`, `race`). Upholds: equal seeds and sources give equal texts.

mod agent;
pub mod conversation;
mod corpus;
pub mod generate;
pub(crate) mod lines;
mod recording;
mod request;
mod rng;
mod session;
pub mod short;
mod source;
pub mod trace;
pub mod traffic;

pub use agent::AgentRequests;
pub use corpus::{FILES, SYSTEM_PROMPT};
pub use recording::{Recording, RecordingConfig};
pub use request::{Request, Requests};
pub use rng::SeededRng;
pub use session::{Message, Prompts, Session, Shape, Turn, Workload, WorkloadConfig};
pub use source::Source;

#[cfg(test)]
mod tests;
