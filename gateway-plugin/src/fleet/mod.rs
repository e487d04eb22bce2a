//! Workers with their local numbers, counters and estimates.
//!
//! Not here: the load of other gateways (`index`), the selection of a worker (`policy`).

mod cell;
mod ejection;
mod external_load;
mod progress;
mod role;
mod slots;
mod workers;

pub use cell::{WorkerCell, WorkerNo};
pub use role::Role;
pub use workers::{Table, Workers};
