//! Races a request's hedge against its original attempt, as the proxy does.
//!
//! A hedge is an [`InFlight`] entry of its own, which the client does not know about. The loser's entry is discarded, so
//! each request ends once.

use std::time::Duration;

use covey_router::probes::SILENCE_CHECK_DELAY;
use covey_router::{Failure, micros};

use super::super::{Served, World};
use super::requests::{InFlight, Race, Reply, Stage};
use super::{Service, Signal};

impl Service {
    /// Returns the record in which an attempt notes its worker, cache hit and first token.
    pub(super) fn served_mut(&mut self, request_id: usize) -> &mut Served {
        let request = self
            .in_flight
            .get_mut(&request_id)
            .expect("the request should still be in flight");

        match &mut request.race {
            Some(Race::Hedge { served, .. }) => served,
            Some(Race::Original { .. }) | None => &mut self.clients.served[request.sent.served],
        }
    }
}

impl World {
    /// Hedges the attempts whose workers seem stuck. The proxy checks just as often.
    pub(super) fn poll_hedges(&mut self) {
        if !self.now_us.is_multiple_of(micros(SILENCE_CHECK_DELAY)) {
            return;
        }

        for request_id in self.requests_where(|request| request.connection.is_some()) {
            self.try_hedge(request_id);
        }
    }

    /// Starts a hedge if the attempt has no output yet, and its router grants one.
    pub(super) fn try_hedge(&mut self, original_id: usize) -> Option<()> {
        let original = self.serving().in_flight.get(&original_id)?;
        let waited = Duration::from_micros(self.now_us - original.connection?.opened_us);
        let router = self.router(original.node)?;
        if self.has_output(original_id) {
            return None;
        }

        let service = self.service();
        let hedge_id = service.sent + 1;
        let original = service.in_flight.get_mut(&original_id)?;
        let sent_at = router.clock().now() - waited;
        let exchange = original.exchange.as_mut()?.hedge(hedge_id, sent_at)?;

        let hedge = InFlight {
            race: Some(Race::Hedge {
                original_id,
                served: service.clients.served[original.sent.served],
            }),
            ..InFlight::new(
                original.sent.clone(),
                original.node,
                original.job.clone(),
                original.arrived_us,
                Some(exchange),
            )
        };
        original.race = Some(Race::Original { hedge_id });
        service.sent = hedge_id;
        service.in_flight.insert(hedge_id, hedge);

        self.increment_counter("request-hedged");
        self.route(hedge_id);
        Some(())
    }

    /// Ends a race in favour of this attempt if its `reply` is output for the client.
    pub(super) fn win_race_on_output(&mut self, request_id: usize, reply: Reply) {
        let request = self.in_flight(request_id);
        let is_output = match reply {
            _ if matches!(request.stage, Stage::Prefill { .. }) => false,
            Reply::FirstToken => request.sent.is_stream,
            Reply::Completed => true,
            Reply::Transferred | Reply::Failed(..) => false,
        };
        if !is_output {
            return;
        }

        match request.race {
            Some(Race::Original { hedge_id }) => self.discard(hedge_id),
            Some(Race::Hedge { original_id, .. }) => {
                self.promote(request_id);
                self.discard(original_id);
            }
            None => {}
        }
    }

    /// Leaves the request to its other attempt after a `failure`. Returns `false` if there is none.
    pub(super) fn lose_race(&mut self, request_id: usize, failure: Failure) -> bool {
        match self.in_flight(request_id).race {
            Some(Race::Original { hedge_id }) => self.promote(hedge_id),
            Some(Race::Hedge { .. }) => self.increment_counter("hedge-failed"),
            None => return false,
        }

        let request = self.in_flight(request_id);
        let is_at_prefill = matches!(request.stage, Stage::Prefill { .. });
        if let Some(exchange) = &mut request.exchange {
            exchange.lose_race(failure, is_at_prefill);
        }
        self.discard(request_id);
        true
    }

    /// Makes a hedge the attempt whose result the client gets.
    fn promote(&mut self, hedge_id: usize) {
        self.increment_counter("hedge-won");
        let service = self.service();
        let served = *service.served_mut(hedge_id);
        let Some(hedge) = service.in_flight.get_mut(&hedge_id) else {
            return;
        };

        hedge.race = None;
        service.clients.served[hedge.sent.served] = served;
        if let Some(exchange) = &hedge.exchange {
            exchange.promote_hedge();
        }

        // The client's timer was set for the original attempt.
        if let Some(timeout_ms) = service.clients.plan(&hedge.sent).timeout_ms {
            let at_us = hedge.arrived_us + timeout_ms * 1_000;
            let request_id = hedge_id;
            self.signal_at(at_us.max(self.now_us), Signal::Timeout { request_id });
        }
    }

    /// Cancels one attempt of a hedged request, without telling the client.
    pub(super) fn discard(&mut self, request_id: usize) {
        if let Some(worker) = self.detach_from_worker(request_id) {
            self.cancel_job(request_id, worker);
        }

        let service = self.service();
        let Some(request) = service.in_flight.remove(&request_id) else {
            return;
        };
        service.audit.end(request_id);

        if let Some(Race::Hedge { original_id, .. }) = request.race
            && let Some(original) = service.in_flight.get_mut(&original_id)
        {
            original.race = None;
            original.tried.extend(&request.tried);
        }

        let node = request.node;
        drop(request);
        self.flush_router(node);
    }
}
