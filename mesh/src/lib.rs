//! The protocol that replicates KV cache coverage between Covey gateways.
//!
//! [`node::Node`] is a sans-I/O state machine: it takes inputs and the current time, and queues outputs. It never
//! blocks, spawns, logs, reads a clock or uses unseeded randomness. In production, the `covey-mesh-net` crate drives it
//! over QUIC. The simulator drives the same code in virtual time.
//!
//! # What is replicated
//!
//! Each gateway holds a *replica* of the *coverage*, a CRDT that records which worker has which prompt blocks cached.
//! The replica changes by applying *ops*, which come from two kinds of log:
//!
//! - Each gateway writes a log under its *replica ID*. Most of its ops are *placements*, which record that a worker
//!   accepted a prompt. A prompt is represented as a *chain* of block hashes.
//! - A worker that emits KV events has a log called its *feed*. A *subscriber* on one of the gateways converts the
//!   events into ops. If a gap cannot be filled, the feed restarts from a full snapshot in a new *generation*.
//!
//! Coverage belongs to an *incarnation*, one lifetime of a worker's cache, and is discarded when the engine restarts.
//! Gateways also send each other soft state that is not part of the replica: their load on each worker, the *pending
//! prompts* of requests in flight, and named *registers*.
//!
//! # How replicas converge
//!
//! 1. **Push** (`log/push.rs`). New ops go directly to every peer.
//! 2. **Pull** (`log/pull.rs`). Peers periodically send each other their version vectors in *exchanges*
//!    (`exchange/`), and request any ops that they missed.
//! 3. **Repair** (`repair/`), also known as anti-entropy. When ops are not enough, a gateway compares its state with a
//!    peer, the *donor*, and fetches the difference.
//!
//! The example `anti_entropy` shows two nodes that diverge and converge.
//!
//! Links are reliable and ordered within each [traffic class](class::Class). A frame that cannot be delivered breaks
//! the link, so the protocol never retransmits frames.
//!
//! Membership only determines whose load counts and who owns each feed. Any two replicas with the same secret and
//! cluster name can merge, no matter how long they were partitioned.
//!
//! A gateway occasionally has to switch to a new replica ID; [`output::NewReplicaId`] lists the reasons. Local events
//! that arrive during the switch take effect under the new ID.
//!
//! Labels such as I9, P4 and R7 refer to the numbered invariants and rules in `mesh/PROTOCOL.md`.

pub mod class;
mod clock;
mod context;
mod exchange;
mod feeds;
pub mod host;
pub mod input;
pub mod limits;
mod log;
mod members;
pub mod mesh_event;
pub mod net_config;
pub mod node;
mod node_config;
mod observe;
pub mod output;
mod phase;
mod repair;
mod reports;
mod soft_state;
pub mod subscriber;
pub mod time;
pub mod version_vector;
mod wire;
mod workers;

pub use reports::{inspection, seeds, status, summary};
pub use soft_state::load_sample;
pub use wire::frame_kind;
