//! The commands of `covey-sim` ([`cli`]), measurements with real processes ([`live`]), and the launcher that they share
//! with the tests ([`launch`]). [`calibrate`] fits the engine model to a real engine.

pub mod calibrate;
pub mod cli;
pub mod launch;
pub mod live;
mod report;
