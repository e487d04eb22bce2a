//! The coverage mesh: replication of coverage between gateways.
//!
//! [`node::Node`] is the protocol as a value: inputs in, outputs queued, time as an argument. It never blocks, spawns, logs, reads a
//! clock or draws ambient randomness. `net` (feature `net`) drives it with tokio, quinn and chitchat. The simulator drives it in
//! virtual time.
//!
//! Not here: the meaning of coverage (`covey-crdt`), lookups (`covey`).

pub mod class;
mod clock;
mod context;
mod events;
mod exchange;
mod idle_placements;
pub mod input;
pub mod limits;
mod load;
mod log;
mod members;
#[cfg(feature = "net")]
pub mod net;
pub mod node;
mod node_config;
mod observe;
pub mod output;
mod phase;
mod repair;
pub mod version_vector;
mod wire;
mod workers;

pub use events::feed;
pub use observe::{inspection, mesh_event, status, summary};
pub use wire::frame_kind;
