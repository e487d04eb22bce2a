//! Collects the ground truth about requests that routers reject or hold back, for checking invariant I20.

use std::time::Duration;

use covey_router::Rejection;

use super::super::World;
use super::requests::InFlight;
use crate::check::invariants::RejectedRequest;

/// The time within which a gateway's health checks must notice that an engine has started.
const START_NOTICED_US: u64 = 5_000_000;

impl World {
    /// Starts recording the requests that routers reject.
    pub fn record_rejections(&mut self) {
        self.service().rejections = Some(Vec::new());
    }

    /// Returns the requests that routers have rejected since [`Self::record_rejections`].
    #[must_use]
    pub fn rejections(&self) -> &[RejectedRequest] {
        self.serving().rejections.as_deref().unwrap_or_default()
    }

    /// Records a rejection, if recording is enabled.
    pub(super) fn note_rejection(&mut self, request_id: usize, rejection: &Rejection) {
        if let Some(mut rejections) = self.service().rejections.take() {
            rejections.push(self.describe_rejection(request_id, rejection));
            self.service().rejections = Some(rejections);
        }
    }

    /// Counts a request that has to wait, although a healthy worker without stated slots could take it. Only admission
    /// control or several tenants can justify that. Does nothing unless recording is enabled.
    pub(super) fn note_wait(&mut self, request_id: usize) {
        let service = self.serving();
        if service.rejections.is_none() {
            return;
        }

        let request = &service.in_flight[&request_id];
        let has_unlimited_worker = (0..self.plan.workers).any(|worker| {
            let description = service.group(worker).engine.description.as_ref();
            let states_slots = description.is_some_and(|description| description.states_slots);
            !states_slots && self.is_healthy_for(request, worker)
        });

        if has_unlimited_worker {
            self.increment_counter("request-waited-without-stated-slots");
        }
    }

    /// Returns the true circumstances of a request that its router has just rejected.
    pub(super) fn describe_rejection(
        &self,
        request_id: usize,
        rejection: &Rejection,
    ) -> RejectedRequest {
        let service = self.serving();
        let request = &service.in_flight[&request_id];
        let waiting = service
            .in_flight
            .values()
            .filter(|other| other.node == request.node)
            .filter(|other| other.is_waiting())
            .count();
        let healthy_workers = (0..self.plan.workers)
            .filter(|worker| self.is_healthy_for(request, *worker))
            .count();

        RejectedRequest {
            request: request.sent.served,
            at: Duration::from_micros(self.now_us),
            rejection: rejection.clone(),
            waited: Duration::from_micros(self.now_us - request.arrived_us),
            queue_timeout: service.config.queue_timeout,
            waiting,
            waiting_max: service.config.waiting_max,
            healthy_workers,
            has_client_error: request
                .exchange
                .as_ref()
                .is_some_and(|exchange| exchange.has_client_error),
        }
    }

    /// Returns whether a worker could serve a request, and the request's gateway has had time to learn that. A gateway
    /// need not return to a worker that has already failed the request.
    fn is_healthy_for(&self, request: &InFlight, worker: usize) -> bool {
        let service = self.serving();
        let server = &service.servers[worker];
        let client = service.clients.plan(&request.sent);
        let node = request.node;

        server.engine.is_some()
            && service.zones.lists(node, worker)
            && service.undisturbed_since_us(node, worker) + START_NOTICED_US <= self.now_us
            && service.group(worker).serves_all_requests_of(client)
            && !request.tried.contains(&worker)
            && request.broken_at != Some(worker)
    }
}
