//! Building blocks for deterministic discrete-event simulation: clocks, the event queue, random number generators and a
//! virtual network.
//!
//! Nothing here reads real time or system randomness, so the same seed always produces the same run.

pub(crate) mod clock;
mod event_queue;
pub mod network;
mod random;

pub(crate) use clock::Clock;
pub(crate) use event_queue::EventQueue;
pub use random::Random;
