//! The library behind the `covey-sim` binary.
//!
//! - [`cli`] defines the command line and implements the simulator's commands.
//! - [`live`] runs the demo and the benchmarks with real processes.
//! - [`launch`] starts those processes. The end-to-end tests use it too.
//! - [`calibrate`] fits the engine model to a real inference engine.

pub mod calibrate;
pub mod cli;
pub mod launch;
pub mod live;
mod report;
