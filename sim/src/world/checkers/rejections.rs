//! Collects the ground truth about requests that routers reject or hold back (I20).

use std::time::Duration;

use covey_router::Rejection;

use super::scene::RequestScene;
use crate::check::invariants::RejectedRequest;

/// The time within which a gateway's health checks must notice that an engine has started.
const START_NOTICED_US: u64 = 5_000_000;

/// Returns the true circumstances of a request that its router has just rejected.
pub(crate) fn describe(scene: RequestScene, id: usize, rejection: &Rejection) -> RejectedRequest {
    let service = scene.service;
    let request = &service[id];
    let waiting = service.ids_where(|other| other.gateway == request.gateway && other.is_waiting());
    let exchange = request.exchange.as_ref();

    RejectedRequest {
        request: request.sent.served,
        at: Duration::from_micros(scene.timeline.now_us),
        rejection: rejection.clone(),
        waited: Duration::from_micros(scene.timeline.now_us - request.arrived_us),
        queue_timeout: service.config.queue_timeout,
        waiting: waiting.len(),
        waiting_max: service.config.waiting_max,
        healthy_workers: healthy_workers(scene, id).count(),
        has_client_error: exchange.is_some_and(|exchange| exchange.has_client_error),
    }
}

/// Returns whether a healthy worker without stated slots could take a request. Only admission control or several tenants can
/// then justify a wait.
pub(crate) fn has_unlimited_worker(scene: RequestScene, id: usize) -> bool {
    healthy_workers(scene, id).any(|worker| {
        let description = scene.fleet.group(worker).engine.description.as_ref();
        description.is_none_or(|description| !description.states_slots)
    })
}

/// Returns the workers that could serve a request, if its gateway has had time to learn that. A gateway need not return to a
/// worker that has already failed the request.
fn healthy_workers(scene: RequestScene, id: usize) -> impl Iterator<Item = usize> {
    let request = &scene.service[id];
    let client = scene.service.client(id);

    (0..scene.fleet.len()).filter(move |&worker| {
        let known_us = scene.undisturbed_since_us(request.gateway, worker) + START_NOTICED_US;
        scene.service.engines[worker].engine.is_some()
            && scene.fleet.zones.lists(request.gateway, worker)
            && known_us <= scene.timeline.now_us
            && scene.fleet.group(worker).serves_all_requests_of(client)
            && !request.tried.contains(&worker)
            && request.broken_at != Some(worker)
    })
}
