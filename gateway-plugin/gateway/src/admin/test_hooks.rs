//! Fault injection routes. End-to-end tests use them to verify that mesh thread failures never affect requests (I11).
//!
//! The routes exist only in debug builds started with the hidden `--test-hooks` flag, which requires a loopback admin
//! port.

use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::{MethodRouter, post};
use covey_mesh::node::Node;
use covey_mesh_net::Mesh;
use tracing::warn;

/// Longer than the watchdog timeout, so that the stalled thread is still alive when its replacement starts.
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

/// Returns a POST handler that runs `fault` on the mesh thread.
fn inject(fault: fn(&mut Node)) -> MethodRouter<Mesh> {
    post(move |State(mesh): State<Mesh>| {
        std::future::ready(match mesh.run_on_thread(fault) {
            Ok(()) => StatusCode::ACCEPTED,
            Err(_) => StatusCode::SERVICE_UNAVAILABLE,
        })
    })
}

fn stall(_: &mut Node) {
    warn!("a test hook is stalling the mesh thread");
    std::thread::sleep(STALL);
}
