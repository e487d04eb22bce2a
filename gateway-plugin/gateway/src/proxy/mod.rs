//! `covey gateway`: an OpenAI-compatible reverse proxy for inference workers, built on the routing library.
//!
//! ```text
//! clients ─▶ forward ─▶ keys, upload, alias, request ─▶ Dispatch ─▶ exchange ─▶ worker
//! clients ◀─────────────────── relay ◀── observer (reads a copy) ◀──────────────────┘
//! ```
//! Requests and responses pass through byte for byte, except for the edits in `alias`, `rules`, `isolation` and
//! `prefill`. Requests never wait for the mesh, so a mesh failure cannot fail them (I11). Other modules handle special
//! cases:
//!
//! - `models` serves the model list, and `commands` broadcasts engine commands to all workers.
//! - `keep_alive` keeps silent streams open, and `events` reports errors after a stream has started.
//! - `watchdog` starts a hedge for an attempt that seems stuck, and `attempt` races the two.
//! - `websocket` routes a handshake like any other request, and `tunnel` then carries the session.
//!
//! Worker connections use HTTP/1.1. Responses that the gateway parses are requested without compression.

mod alias;
mod attempt;
pub(crate) mod body;
mod client_connection;
pub(crate) mod commands;
mod connection;
pub(crate) mod context;
mod cors;
mod events;
mod exchange;
pub(crate) mod forward;
mod frames;
pub(crate) mod frontend;
mod in_flight;
pub(crate) mod isolation;
mod keep_alive;
mod model_scanner;
pub(crate) mod models;
pub(crate) mod observer;
mod outgoing;
mod prefill;
pub(crate) mod readers;
pub(crate) mod relay;
pub(crate) mod request;
pub(crate) mod rules;
pub(crate) mod stream_usage;
mod tunnel;
pub(crate) mod upstream;
mod watchdog;
mod watched;
pub(crate) mod websocket;
mod worker_body;
