//! Serves the web dashboard and the mesh snapshots that it displays. A gateway serves live snapshots, and `covey-sim
//! play` serves a recording.
//!
//! Push each snapshot into a [`History`], and serve the routes that [`router`] returns. The page's TypeScript sources
//! are in the folder above this crate.

mod assets;
mod gzip;
mod history;
mod routes;

pub use history::{CLIENTS_MAX, History};
pub use routes::{Info, Recording, plain_page, router, router_with_plain_page};
