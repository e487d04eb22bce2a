//! The dashboard over HTTP: the page, the plain page, and the snapshots that they show. A gateway serves it live,
//! `covey-sim play` with a recording.

mod assets;
mod history;
mod plain;
pub(crate) mod results_text;
mod routes;

pub use assets::is_built;
pub use history::{CLIENTS_MAX, History};
pub use routes::{Info, Recording, router};
