//! Health checks, model lists and metrics scrapes, which the gateways share.

mod inputs;
mod optional_probe;
mod owners;
mod probing;
mod results;

pub use self::inputs::{Probes, REGISTERS_SETTLE};
pub use self::optional_probe::{OptionalProbe, ProbeFailures};
pub(crate) use self::owners::Owners;
pub use self::probing::Probe;
pub(crate) use self::probing::Probing;
pub(crate) use self::results::Measurement;
