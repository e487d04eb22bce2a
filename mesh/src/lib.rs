//! The coverage mesh: replication of coverage between gateways.
//!
//! [`node::Node`] is the protocol as a value: inputs in, outputs queued, time as an argument. It never blocks, spawns,
//! logs, reads a clock or draws ambient randomness. `covey-mesh-net` drives it with tokio, quinn and chitchat. The
//! simulator drives it in virtual time.
//!
//! Links are reliable and ordered for each traffic class (push, control, repair). A host never
//! drops a frame silently: a frame that cannot be delivered breaks the link. The protocol therefore
//! has no resends.
//!
//! Membership determines only whose load counts and who owns feeds. Any two replicas with the same
//! secret and cluster name merge, however long they were partitioned.
//!
//! A gateway takes a new replica ID if its clock stepped back (R8), if it was restored from a
//! snapshot (R3), if a second process has the same ID (P16), or if its ID is below the watermark of
//! the version vector (P14). It keeps its replica, except after a clock step. Events of the host
//! that arrive between two replica IDs take effect under the second.

pub mod class;
mod clock;
mod context;
mod events;
pub mod host;
mod idle_placements;
pub mod input;
pub mod limits;
mod listings;
mod load;
pub mod load_sample;
mod log;
mod members;
pub mod node;
mod node_config;
mod observe;
pub mod output;
mod pace;
mod pending;
mod phase;
mod registers;
mod repair;
pub mod settings;
pub mod version_vector;
mod wire;
mod workers;

pub use events::feed;
pub use observe::{inspection, mesh_event, status, summary};
pub use wire::frame_kind;
