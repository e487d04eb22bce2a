//! The commands of `covey-sim` ([`cli`]), and measurements with real processes ([`live`]).

pub mod cli;
pub mod live;
