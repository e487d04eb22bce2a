//! The parts of a simulation that know nothing about gateways: clocks, the queue of events, random numbers and the
//! network.
//!
//! Upholds: equal seeds give equal results.

pub(crate) mod clock;
mod event_queue;
pub mod network;
mod random;

pub(crate) use clock::Clock;
pub(crate) use event_queue::EventQueue;
pub use random::Random;
