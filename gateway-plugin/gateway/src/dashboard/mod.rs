//! Serves the web dashboard and the mesh snapshots that it displays. A gateway serves live snapshots, and `covey-sim
//! play` serves a recording.

mod assets;
mod history;
mod routes;

pub use assets::is_built;
pub use history::{CLIENTS_MAX, History};
pub use routes::{Info, Recording, plain_page, router, router_with_plain_page};
