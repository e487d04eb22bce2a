//! Faults of the mesh thread for tests with real processes, which show that requests are not affected (I11).
//!
//! Only a debug build with the hidden flag `--test-hooks` has these routes. It requires an admin port on loopback.

use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::{MethodRouter, post};
use covey_mesh::node::Node;
use covey_mesh_net::Mesh;
use tracing::warn;

/// Duration of a stall. The watchdog waits less, so the stalled thread still exists when its successor runs.
const STALL: Duration = Duration::from_secs(6);

pub(super) fn router(mesh: Mesh) -> Router {
    warn!("--test-hooks: the admin port can break the mesh thread");
    let router = Router::new()
        .route(
            "/test/mesh/panic",
            inject(|_| panic!("requested by a test hook")),
        )
        .route("/test/mesh/stall", inject(stall));
    #[cfg(feature = "mutants")]
    let router = router.route("/test/mesh/lose", inject(Node::lose_placements));
    router.with_state(mesh)
}

fn inject(fault: fn(&mut Node)) -> MethodRouter<Mesh> {
    post(move |State(mesh): State<Mesh>| {
        std::future::ready(match mesh.run_on_thread(fault) {
            Ok(()) => StatusCode::ACCEPTED,
            Err(_) => StatusCode::SERVICE_UNAVAILABLE,
        })
    })
}

fn stall(_: &mut Node) {
    warn!("a test hook stalls the mesh thread");
    std::thread::sleep(STALL);
}
