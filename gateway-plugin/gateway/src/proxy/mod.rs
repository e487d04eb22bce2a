//! `covey gateway`: an OpenAI-compatible HTTP proxy in front of inference workers. It drives the library's router.
//!
//! ```text
//! clients ─▶ forward ─▶ keys, upload, alias, request ─▶ Dispatch ─▶ exchange ─▶ worker
//! clients ◀─────────────────── relay ◀── observer (reads a copy) ◀──────────────────┘
//! ```
//! Requests and responses pass through byte for byte, except for aliases, `rules` and `prefill`.
//! Nothing waits for the mesh (I11). The gateway itself answers the
//! list of models (`models`), and sends `commands` to all workers. A silent stream gets a `keep_alive`, and a late error
//! becomes one of its `events`.
//!
//! Workers are reached with HTTP/1.1. A WebSocket handshake (`websocket`) takes the same path, and continues as a
//! `tunnel`.
//!
//! Responses are not compressed, because the gateway reads them.

mod alias;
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
mod keep_alive;
pub(crate) mod models;
pub(crate) mod observer;
mod outgoing;
mod prefill;
pub(crate) mod readers;
pub(crate) mod relay;
pub(crate) mod request;
pub(crate) mod rules;
mod silence;
pub(crate) mod tunnel;
pub(crate) mod upstream;
pub(crate) mod websocket;
mod worker_body;
