//! The *symptoms* rule: successful traffic has turned into failures, whatever the cause.
//!
//! Server errors, shed requests and client timeouts always count against a pool (the workers of one model). All other
//! failures can be legitimate, so they count only during a [surge](super::surges). Failures that affect a single tenant
//! are reported for that tenant, because a client must not be able to page the operators (I14, tenant isolation).

use super::Finding;
use super::surges::Surges;
use crate::incident::Text;
use crate::incident_kind::IncidentKind;
use crate::models::ModelView;
use crate::results::counts::{Counts, fraction};
use crate::results::errors::FailureClass::{
    self, Abandoned, Broken, Cancelled, ContextOverflow, RateLimited, Shed, Unfamiliar,
};
use crate::results::{MINUTE_MS, RATE_MS, Results, Window};
use crate::text::{list, model_phrase, plural};

/// The failure rate that starts an incident. The incident ends below half this rate, so that it does not flap.
const FAILURE_RATE_MIN: f64 = 0.05;
/// Failures must span at least this long. The burst of broken streams when one worker dies is not a lasting problem.
const FAILING_MS_MIN: u64 = 3_000;
/// A pool must go at least this long without a failure to count as recovered.
const RECOVERED_MS: u64 = 5_000;
/// Recovery also takes enough successes that the earlier failure rate would have produced this many failures. The
/// probability of seeing none by luck is e⁻¹⁰, so even a long incident is unlikely to have a gap.
const AVOIDED_FAILURES_MIN: f64 = 10.0;
/// A failure rate that rests on fewer failures than this is too noisy to end an incident.
const STABLE_FAILURES_MIN: u64 = 10;
/// Fewer abandoned requests per minute than this are ignored, because they could be one person cancelling.
pub(crate) const ABANDONED_MIN: u64 = 8;
/// How many requests from other tenants must succeed before those tenants count as well served.
const OTHER_REQUESTS_MIN: u64 = 3;

/// One pool's results, and what the caller already knows about its failures.
#[derive(Clone, Copy)]
pub(crate) struct PoolSymptoms<'a> {
    pub(crate) pool: &'a str,
    pub(crate) results: &'a Results,
    pub(crate) surges: &'a Surges,
    /// All local pools.
    pub(crate) models: &'a [ModelView],
    /// Failures before this time belong to another incident.
    pub(crate) ignore_before_ms: u64,
    /// The incident that the failures of the pool or its tenants have already raised.
    pub(crate) incident: Option<IncidentKind>,
    /// The workers that this gateway's outlier detection has ejected.
    pub(crate) ejected: &'a [String],
}

/// A sustained high failure rate.
struct Failing {
    classes: Vec<FailureClass>,
    rate: f64,
    duration_ms: u64,
    /// The requests from which the rate was measured.
    counts: Counts,
}

impl PoolSymptoms<'_> {
    /// Returns a finding if the pool's requests keep failing, or else if those of some tenants do. `window` holds the
    /// pool's requests from the last minute.
    pub(crate) fn finding(&self, window: &Window) -> Option<Finding> {
        if window.minute.completed() == window.minute.requests {
            return None;
        }
        let Some(failing) = self.measure(window, self.pool_classes(window)) else {
            return self.tenant_finding(window);
        };

        let has_other_models = self.models.iter().any(|model| model.name != self.pool);
        let whose = if has_other_models && self.pool != covey_router::ANY_MODEL {
            format!("requests for {}", model_phrase(self.pool))
        } else {
            "requests".to_owned()
        };
        let text = self.describe(&failing, &whose);
        let finding = Finding::new(
            IncidentKind::RequestsFailing,
            self.pool,
            model_phrase(self.pool),
            text,
        );
        Some(finding.with_duration(failing.duration_ms))
    }

    /// Decides which classes of failure count against the whole pool.
    fn pool_classes(&self, window: &Window) -> Vec<FailureClass> {
        let mut classes = vec![Broken];
        if let Some(watched) = self.surges.pool(self.pool) {
            classes.extend(watched.surging.iter().filter(|class| **class != Broken));
        }
        // An ejected worker is a likelier cause of errors than the tenant whose requests it happened to get.
        classes.retain(|&class| {
            (class == Broken && !self.ejected.is_empty()) || !self.affects_one_tenant(class, window)
        });

        let tenants = self.results.tenants_in(self.pool);
        let worst_tenant = tenants.max_by_key(|(_, window)| window.minute.unserved());
        if !worst_tenant
            .is_some_and(|(tenant, _)| are_others_served(self.results, self.pool, tenant))
        {
            classes.push(Shed);
            if window.minute.abandoned >= ABANDONED_MIN {
                classes.push(Abandoned);
            }
        }
        classes
    }

    /// Returns whether one tenant has failures of this class while the others' requests keep completing. That tenant's
    /// requests are then the likely cause. Engines even answer some invalid requests with status 500.
    fn affects_one_tenant(&self, class: FailureClass, pool_window: &Window) -> bool {
        let now_ms = self.results.now_ms;
        let failures = |counts: &Counts| counts.failures(&[class]);
        let tenants = || self.results.tenants_in(self.pool);

        let Some((tenant, window)) = tenants().max_by_key(|(_, window)| failures(&window.minute))
        else {
            return false;
        };
        let Some((first_ms, _)) = window
            .buckets
            .iter()
            .find(|(_, counts)| failures(counts) > 0)
        else {
            return false;
        };
        // Requests with an unknown key belong to no tenant.
        if class == Unfamiliar && 2 * failures(&window.minute) < failures(&pool_window.minute) {
            return false;
        }

        // Successes from before the first failure say nothing about whether the pool still works. The bucket with that
        // failure has such successes, so it is used only while the next one has too few requests.
        let age_ms = now_ms - first_ms;
        let period_ms = if class != Broken && age_ms < 2 * RATE_MS {
            age_ms + 1
        } else {
            age_ms
        };
        let mut others = Counts::default();
        for (_, other) in tenants().filter(|(name, _)| *name != tenant) {
            others.add(&other.sum_last(now_ms, period_ms));
        }

        // Once the whole pool is known to fail, a few lucky requests do not clear the other tenants.
        if self.incident == Some(IncidentKind::RequestsFailing) {
            let tenant_rate = failure_rate(&window.minute, &[class]).unwrap_or(0.0);
            let avoided_failures = others.completed() as f64 * tenant_rate;
            return failures(&others) == 0 && avoided_failures >= AVOIDED_FAILURES_MIN;
        }

        others.completed() >= OTHER_REQUESTS_MIN
            && failure_rate(&others, &[class]).is_some_and(|rate| rate < FAILURE_RATE_MIN / 2.0)
    }

    /// Returns one finding for all tenants whose successful traffic has turned into failures.
    fn tenant_finding(&self, pool_window: &Window) -> Option<Finding> {
        let mut affected = Vec::new();
        let mut lost_per_s = 0.0;
        for (tenant, window) in self.results.tenants_in(self.pool) {
            if let Some(watched) = self.surges.tenant(self.pool, tenant)
                && let Some(failing) = self.measure(window, watched.surging.clone())
                // The pool's window has finer buckets, so it shows a recovery sooner.
                && self.measure_ongoing(pool_window, watched.surging.clone()).is_some()
            {
                // Lowering one tenant's rate limit may well be intended, so that is only pointed out.
                if failing.classes != [RateLimited] {
                    let failed_per_s = window.minute.failures(&failing.classes) as f64
                        / self
                            .results
                            .observed_seconds(failing.duration_ms.max(RATE_MS));
                    lost_per_s += failed_per_s.min(failing.rate * watched.baseline.peak_per_s);
                }
                affected.push((tenant, failing));
            }
        }

        let (tenant, worst) = affected
            .iter()
            .max_by_key(|(_, failing)| failing.counts.failures(&failing.classes))?;
        let text = self.describe(worst, &format!("requests from tenant {tenant}"));
        let names: Vec<_> = affected.iter().map(|(name, _)| name).collect();
        let noun = plural(names.len(), "tenant", "tenants");
        let location = format!("{noun} {} on {}", list(&names), model_phrase(self.pool));

        // A tenant is weighed by its earlier successes, so that neither retries nor junk can make it matter more.
        let pool_per_s =
            pool_window.minute.completed() as f64 / self.results.observed_seconds(MINUTE_MS);
        let mut finding = Finding::new(IncidentKind::TenantFailing, self.pool, location, text);
        finding.fails_requests = lost_per_s > FAILURE_RATE_MIN * pool_per_s;
        Some(finding.with_duration(worst.duration_ms))
    }

    /// Measures the failures of these classes. Returns `None` if they are rare, brief or over.
    fn measure(&self, window: &Window, classes: Vec<FailureClass>) -> Option<Failing> {
        let threshold = if self.incident.is_some() {
            FAILURE_RATE_MIN / 2.0
        } else {
            FAILURE_RATE_MIN
        };
        self.measure_ongoing(window, classes)
            .filter(|failing| failing.rate >= threshold)
    }

    /// Measures the failures of these classes, however rare. Returns `None` if they are brief or over.
    fn measure_ongoing(&self, window: &Window, classes: Vec<FailureClass>) -> Option<Failing> {
        let now_ms = self.results.now_ms;
        let mut failure_times = window
            .buckets
            .iter()
            .filter(|(at_ms, counts)| {
                counts.failures(&classes) > 0 && *at_ms >= self.ignore_before_ms
            })
            .map(|(at_ms, _)| *at_ms);
        let first_ms = failure_times.next()?;
        let last_ms = failure_times.next_back().unwrap_or(first_ms);
        if last_ms - first_ms < FAILING_MS_MIN && self.incident.is_none() {
            return None;
        }

        // Measure from `RATE_MS` before the last failure, but not from before the first. A window that reached back only
        // `RATE_MS` from now could be empty under light traffic. A rate from only a few failures needs the whole window.
        let quiet_ms = now_ms - last_ms;
        let duration_ms = now_ms - first_ms;
        let mut counts = window.sum_last(now_ms, (duration_ms + 1).min(RATE_MS + quiet_ms));
        if self.incident.is_some() && counts.failures(&classes) < STABLE_FAILURES_MIN {
            counts = window.sum_last(now_ms, duration_ms + 1);
        }

        // Under light traffic, a few successes in a row may be luck rather than a recovery.
        let requests_since_failure = window.sum_last(now_ms, quiet_ms).judged_requests(&classes);
        let earlier_requests = counts
            .judged_requests(&classes)
            .saturating_sub(requests_since_failure);
        let earlier_rate = fraction(counts.failures(&classes), earlier_requests)?;
        let avoided_failures = requests_since_failure as f64 * earlier_rate;
        // Clients with equal timeouts give up in waves. Between two waves, they are still waiting in the queue.
        let is_between_waves =
            counts.abandoned > 0 && self.results.queue(self.pool).queued_at_gateways > 0;
        if quiet_ms >= RECOVERED_MS && avoided_failures >= AVOIDED_FAILURES_MIN && !is_between_waves
        {
            return None;
        }

        let rate = failure_rate(&counts, &classes)?;
        Some(Failing {
            classes,
            rate,
            duration_ms,
            counts,
        })
    }

    /// Describes the failures by their most common error. `whose` names the affected requests.
    fn describe(&self, failing: &Failing, whose: &str) -> Text {
        let Failing {
            classes, counts, ..
        } = failing;

        let main_class = classes
            .iter()
            .max_by_key(|class| counts.failures(&[**class]));

        // The tables count these requests apart from failed ones.
        let fate = match main_class {
            Some(Cancelled) => "being cancelled",
            Some(ContextOverflow) => "exceeding the context length",
            Some(RateLimited) => "being rate-limited",
            _ => "failing",
        };
        let headline = format!("{:.0} % of {whose} are {fate}", 100.0 * failing.rate);
        if main_class == Some(&Abandoned) {
            return describe_timeouts(&headline, counts);
        }

        let error = counts.errors.most_common(classes).unwrap_or("unknown");
        let mut summary = format!("{headline}; the most common error is `{error}`");

        let served: Vec<_> = self
            .models
            .iter()
            .filter(|model| model.workers > 0)
            .map(|model| model.name.as_str())
            .collect();
        if !served.is_empty()
            && !served.contains(&self.pool)
            && self.pool != covey_router::ANY_MODEL
        {
            summary += &format!(
                ". Clients ask for model {}, but the workers serve {}",
                self.pool,
                list(&served)
            );
        }

        Text::new(
            summary,
            "Clients do not get their answers. Requests that succeeded after a failover are not counted.",
            advice(error, self.ejected),
        )
    }
}

fn failure_rate(counts: &Counts, classes: &[FailureClass]) -> Option<f64> {
    fraction(counts.failures(classes), counts.judged_requests(classes))
}

/// Returns whether the pool has tenants besides `tenant`, and nearly all of their requests meet the SLO.
pub(super) fn are_others_served(results: &Results, pool: &str, tenant: &str) -> bool {
    let other_tenants = results.tenants_in(pool).filter(|(name, _)| *name != tenant);
    let other_counts = Counts::sum(other_tenants.map(|(_, window)| &window.minute));

    let mut requests = other_counts.slo_requests();
    if other_counts.abandoned < ABANDONED_MIN {
        requests -= other_counts.abandoned;
    }
    other_counts.good >= OTHER_REQUESTS_MIN
        && fraction(other_counts.good, requests)
            .is_some_and(|goodput| goodput >= 1.0 - FAILURE_RATE_MIN)
}

/// Describes clients that time out. The advice depends on where their requests spend the wait.
fn describe_timeouts(headline: &str, recent: &Counts) -> Text {
    let is_queued_at_gateways = recent.queue_us > recent.prefill_us / 4;
    let action = if is_queued_at_gateways {
        "Add workers or reduce the load: requests are queueing in the gateways."
    } else {
        "Requests are waiting at the workers. If they fail on one worker, drain it. Otherwise, add workers or raise the client timeouts."
    };

    Text::new(
        format!("{headline}: clients time out before the first token"),
        "These clients get no response, and their retries add load.",
        action,
    )
}

/// Suggests what to check for an error. The gateway crate defines the error codes.
fn advice(error: &str, ejected: &[String]) -> String {
    const BY_ERROR: [(&str, &str); 9] = [
        (
            "context_length_exceeded",
            "Check whether the engines' context length has been lowered: `covey workers list` shows it. Otherwise, check the clients' prompt lengths and `max_tokens`.",
        ),
        (
            "TLS",
            "Check the gateways' certificate, and whether clients and gateways agree on using TLS.",
        ),
        (
            "truncated",
            "Streams end without their final event. Check the timeouts of any proxies in front of the engines.",
        ),
        (
            "model_not_found",
            "Serve the model under the name that clients use, or map that name to another model with `aliases`. Also check which models their keys allow.",
        ),
        // Failed workers raise a different incident, so these ones must be starting, drained or asleep.
        (
            "no_worker",
            "No worker accepts these requests: `covey workers list` shows why. If a worker has never responded, check its address and whether it is still starting. Add or wake workers that are drained or asleep.",
        ),
        (
            "invalid_api_key",
            "Check whether the gateways' or the clients' API keys have changed. Keep an old key in `keys` until its clients have switched.",
        ),
        (
            "key_limit",
            "The API keys have just changed. Check whether their new limits are intended.",
        ),
        (
            "disconnected",
            "Check the timeouts of the clients, and of the proxies in front of the gateways.",
        ),
        (
            "429 ",
            "Add workers or reduce the load. If the workers are not busy, check the gateways' `limits`.",
        ),
    ];
    if let Some((_, advice)) = BY_ERROR.iter().find(|(code, _)| error.contains(code)) {
        return (*advice).to_owned();
    }

    if ejected.is_empty() {
        return "Undo any recent change to the engines, gateways or clients. The dashboard's Requests page lists the failures, and the gateway and worker logs have the details.".to_owned();
    }
    let workers = list(ejected);
    let subject_and_verb = plural(ejected.len(), "this worker has", "these workers have");
    format!(
        "Look for errors in the logs of {workers}: {subject_and_verb} failed several requests. `covey workers disable` stops further attempts."
    )
}
