//! The dashboard over HTTP: the page, the plain page, and the snapshots that they show. A gateway serves it live, `covey-sim play`
//! with a recording.
//!
//! Not here: the content of snapshots (`snapshot`), the source of the page (`gateway-plugin/dashboard`, embedded by `build.rs`).

mod assets;
mod history;
mod plain;
pub(crate) mod results_text;
mod routes;

pub use assets::is_built;
pub use history::{CLIENTS_MAX, History};
pub use routes::{Info, Recording, router};
