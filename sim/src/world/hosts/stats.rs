//! The routing statistics, settings and problems that each gateway shares with its peers for the dashboard.

use std::time::Duration;

use covey_crdt::id::{ModelName, WorkerId};
use covey_mesh::input::{RoutingStats, sanitize_text};
use covey_router::Router;
use covey_status::own::{FinishedRequest, LocalProblems, LocalResults, shared_settings};

/// The counters and problems of one gateway.
#[derive(Default)]
pub(crate) struct Stats {
    /// The sums over all pools.
    sums: RoutingStats,
    results: LocalResults,
    problems: LocalProblems,
}

impl Stats {
    /// Counts a finished request for its model and, if it was routed, for the worker that served it.
    pub(crate) fn count(
        &mut self,
        router: &Router,
        model: &str,
        worker: Option<&WorkerId>,
        mut ended: FinishedRequest<'_>,
    ) {
        let model =
            ModelName::new(model).expect("model names should have been validated with the plan");
        ended.slo = router.config().slo_of(&model);
        self.results.count(Some(&model), &ended);
        let Some((decision, worker)) = ended.decision.zip(worker) else {
            return;
        };

        // A worker's latency excludes the time that the request spent queued at the gateway.
        let attempt = FinishedRequest {
            queue_time: Duration::ZERO,
            first_token: ended
                .first_token
                .map(|ttft| ttft.saturating_sub(ended.queue_time)),
            duration: ended.duration.saturating_sub(ended.queue_time),
            ..ended
        };
        self.results.count_attempt(worker, &attempt);

        let sums = &mut self.sums;
        let name = decision.outcome.name();
        match sums.outcomes.iter_mut().find(|(known, _)| known == name) {
            Some((_, count)) => *count += 1,
            None => sums.outcomes.push((name.to_owned(), 1)),
        }

        // Compare predicted and actual cache hits only for responses that reported their usage.
        if let Some(cached_tokens) = ended.cached_tokens {
            sums.measured += 1;
            sums.prompt_tokens += ended.prompt_tokens.unwrap_or(0);
            sums.predicted_tokens += decision.chosen.predicted_tokens;
            sums.cached_tokens += cached_tokens;
        }
    }

    /// Builds the report that the gateway sends to its peers.
    pub(crate) fn report(&mut self, router: &Router, in_flight: u64) -> RoutingStats {
        let settings = shared_settings(&router.config()).into_iter();
        RoutingStats {
            in_flight,
            batches: self.results.batches(router),
            settings: settings
                .map(|(name, value)| (name.into(), sanitize_text(&value)))
                .collect(),
            problems: self.problems.report(router, true, Vec::new()),
            ..self.sums.clone()
        }
    }
}
