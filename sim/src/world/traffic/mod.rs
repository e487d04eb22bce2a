//! The traffic of a run. With clients, real routers send requests to simulated engines ([`Service`]). Without them, the nodes
//! receive [`RandomOps`], including some that no router would write.

mod clients;
mod exchange;
mod open_sessions;
mod random_ops;
mod request;
mod response;
mod served;
mod service;

pub(crate) use clients::{Clients, Sent, WorkloadGauges};
pub(crate) use exchange::{Exchange, token_key};
pub(crate) use random_ops::RandomOps;
pub(crate) use request::{Connection, InFlight, Race, Reply, Stage};
pub use served::{Served, TaskEnd, TaskOutcome, TrueOrigin};
pub(crate) use service::Service;
