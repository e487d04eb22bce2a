//! The library behind the `covey-sim` binary. The simulation itself is in [`covey_simulator`].
//!
//! - [`commands`] defines the command line and implements the simulator's commands.
//! - [`demo`] shows the mesh with real processes.
//! - [`calibrate`] fits the engine model to a real inference engine.

pub mod calibrate;
pub mod commands;
pub mod demo;
mod report;
