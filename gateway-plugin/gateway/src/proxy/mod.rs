//! `covey gateway`: an OpenAI-compatible HTTP proxy in front of inference workers.
//!
//! ```text
//! clients ─▶ forward ─▶ keys, upload, alias, prompt ─▶ Covey::route ─▶ admission ─▶ upstream ─▶ worker
//! clients ◀─────────────────────── relay ◀── observer (reads a copy) ◀─────────────────────────┘
//! ```
//! Requests and responses pass through byte for byte. Nothing waits for the mesh (I11).
//!
//! Responses are not compressed, because the gateway reads them.

pub(crate) mod admission;
mod alias;
mod body;
mod connection;
mod cors;
mod exchange;
pub(crate) mod forward;
pub(crate) mod observer;
mod prefill;
pub(crate) mod prompt;
mod relay;
pub(crate) mod select;
pub(crate) mod upstream;
mod worker_body;
