//! Building blocks for deterministic discrete-event simulation: clocks, the event queue and random number generators.
//!
//! Nothing here reads real time or system randomness, so the same seed always produces the same run.

pub(crate) mod clock;
mod event_queue;
mod random;

pub(crate) use clock::Clock;
pub(crate) use event_queue::EventQueue;
pub use random::Random;
