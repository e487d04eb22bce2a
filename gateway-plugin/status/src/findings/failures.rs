//! Detects pools (the workers of one model) whose requests keep failing.
//!
//! A request fails in one of three ways: it is *broken* by a worker or gateway error, *shed* under overload, or
//! *abandoned* by a client that gave up waiting for the first token. The last two are called *unserved*.

use super::Finding;
use crate::incident::Text;
use crate::incident_kind::IncidentKind;
use crate::results::counts::{Counts, fraction};
use crate::results::{RATE_MS, Results, Window};
use crate::text::{list, model_phrase, plural};

/// The failure rate that starts an incident. The incident ends below half this rate, so that it does not flap.
const FAILURE_RATE_MIN: f64 = 0.05;
/// Failures must span at least this long. The burst of broken streams when one worker dies is not a lasting problem.
const FAILING_MS_MIN: u64 = 3_000;
/// A pool must go at least this long without a failure to count as recovered.
const RECOVERED_MS: u64 = 5_000;
/// Recovery also takes enough successes that the earlier failure rate would have produced this many failures. The
/// probability of seeing none by luck is e⁻⁵, or less than 1 %.
const AVOIDED_FAILURES_MIN: f64 = 5.0;
/// Fewer abandoned requests per minute than this are ignored, because they could be one person cancelling.
pub(crate) const ABANDONED_MIN: u64 = 8;
/// How many requests from other tenants must succeed before those tenants count as well served.
const OTHER_REQUESTS_MIN: u64 = 3;

/// What the caller already knows about a pool's failures.
#[derive(Clone, Copy)]
pub(crate) struct FailureContext<'a> {
    /// Failures before this time belong to another incident.
    pub(crate) ignore_before_ms: u64,
    /// Whether the pool's failures are already an incident.
    pub(crate) is_incident: bool,
    /// The workers that this gateway's outlier detection has ejected.
    pub(crate) ejected: &'a [String],
}

/// Returns a finding if the pool has a sustained high failure rate and has not recovered since. `window` holds the
/// pool's requests from the last minute.
pub(crate) fn finding(
    results: &Results,
    pool: &str,
    window: &Window,
    context: FailureContext<'_>,
) -> Option<Finding> {
    if window.minute.failed() == 0 {
        return None;
    }
    let now_ms = results.now_ms;
    let count_failures = failure_counter(results, pool, window, context);

    let mut failure_times = window
        .buckets
        .iter()
        .filter(|(at_ms, counts)| count_failures(counts) > 0 && *at_ms >= context.ignore_before_ms)
        .map(|(at_ms, _)| *at_ms);
    let first_ms = failure_times.next()?;
    let last_ms = failure_times.next_back()?;
    if last_ms - first_ms < FAILING_MS_MIN {
        return None;
    }

    // Measure from `RATE_MS` before the last failure, but not from before the first. A window that reached back only
    // `RATE_MS` from now could be empty under light traffic.
    let quiet_ms = now_ms - last_ms;
    let recent = window.sum_last(now_ms, (now_ms - first_ms + 1).min(RATE_MS + quiet_ms));
    let failures = count_failures(&recent);

    // Under light traffic, a few successes in a row may be luck rather than a recovery.
    let requests_since_failure = window.sum_last(now_ms, quiet_ms).offered();
    let earlier_rate = fraction(
        failures,
        recent.offered().saturating_sub(requests_since_failure),
    )?;
    let avoided_failures = requests_since_failure as f64 * earlier_rate;
    // Clients with equal timeouts give up in waves. Between two waves, they are still waiting in the queue.
    let is_between_waves = recent.abandoned > 0 && results.queue(pool).queued_at_gateways > 0;
    if quiet_ms >= RECOVERED_MS && avoided_failures >= AVOIDED_FAILURES_MIN && !is_between_waves {
        return None;
    }

    let failure_rate = fraction(failures, recent.offered())?;
    let threshold = if context.is_incident {
        FAILURE_RATE_MIN / 2.0
    } else {
        FAILURE_RATE_MIN
    };
    if failure_rate < threshold {
        return None;
    }

    let is_mostly_abandoned = failures > 2 * (recent.broken + recent.shed);
    let text = if is_mostly_abandoned {
        describe_timeouts(failure_rate, &recent)
    } else {
        describe_errors(failure_rate, &recent.last_error, context.ejected)
    };
    let finding = Finding::new(
        IncidentKind::RequestsFailing,
        pool,
        model_phrase(pool),
        text,
    );
    Some(finding.with_duration(now_ms - first_ms))
}

/// Decides which kinds of failure count against a pool, and returns a function that adds them up.
///
/// A single tenant must not be able to raise a fleet-wide alert (I14, tenant isolation).
fn failure_counter(
    results: &Results,
    pool: &str,
    window: &Window,
    context: FailureContext<'_>,
) -> impl Fn(&Counts) -> u64 {
    // An ejected worker is a likelier cause of errors than the tenant whose requests it happened to get.
    let counts_broken = !context.ejected.is_empty() || !has_errors_for_one_tenant(results, pool);

    let worst_tenant = results
        .tenants_in(pool)
        .max_by_key(|(_, window)| window.minute.unserved());
    let counts_shed =
        !worst_tenant.is_some_and(|(tenant, _)| are_others_served(results, pool, tenant));
    let counts_abandoned = counts_shed && window.minute.abandoned >= ABANDONED_MIN;

    move |counts| {
        let broken = if counts_broken { counts.broken } else { 0 };
        let shed = if counts_shed { counts.shed } else { 0 };
        let abandoned = if counts_abandoned {
            counts.abandoned
        } else {
            0
        };
        broken + shed + abandoned
    }
}

/// Returns whether one tenant gets errors while the others' requests keep completing. That tenant's requests are then
/// the likely cause, because engines answer some invalid requests with status 500.
fn has_errors_for_one_tenant(results: &Results, pool: &str) -> bool {
    let worst_tenant = results
        .tenants_in(pool)
        .max_by_key(|(_, window)| window.minute.broken);
    let Some((tenant, window)) = worst_tenant else {
        return false;
    };
    let Some((first_error_ms, _)) = window.buckets.iter().find(|(_, counts)| counts.broken > 0)
    else {
        return false;
    };

    // Successes from before the first error say nothing about whether the pool still works.
    let mut others = Counts::default();
    for (_, other) in results.tenants_in(pool).filter(|(name, _)| *name != tenant) {
        others.add(&other.sum_last(results.now_ms, results.now_ms - first_error_ms));
    }

    let completed = others.good + others.slow;
    completed >= OTHER_REQUESTS_MIN
        && fraction(others.broken, completed + others.broken)
            .is_some_and(|error_rate| error_rate < FAILURE_RATE_MIN / 2.0)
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
fn describe_timeouts(failure_rate: f64, recent: &Counts) -> Text {
    let is_queued_at_gateways = recent.queue_us > recent.prefill_us / 4;
    let action = if is_queued_at_gateways {
        "Add workers or reduce the load: requests are queueing in the gateways."
    } else {
        "Requests are waiting at the workers. If they fail on one worker, drain it. Otherwise, add workers or raise the client timeouts."
    };

    let percent = 100.0 * failure_rate;
    Text::new(
        format!("{percent:.0} % of requests are failing: clients time out before the first token"),
        "These clients get no response, and their retries add load.",
        action,
    )
}

/// Describes requests that end in an error. The advice points to the ejected workers, if there are any.
fn describe_errors(failure_rate: f64, last_error: &str, ejected: &[String]) -> Text {
    // The gateway crate defines the error codes.
    let action = if last_error == "no_worker" {
        // Failed workers raise a different incident, so these ones must be starting, drained or asleep.
        "No worker accepts these requests: `covey workers list` shows why. If a worker has never responded, check its address and whether it is still starting. Add or wake workers that are drained or asleep.".to_owned()
    } else if ejected.is_empty() {
        "Look for errors in the gateway and worker logs. `covey workers list` shows which workers get requests.".to_owned()
    } else {
        let workers = list(ejected);
        let subject_and_verb = plural(ejected.len(), "this worker has", "these workers have");
        format!(
            "Look for errors in the logs of {workers}: {subject_and_verb} failed several requests in a row. `covey workers drain` stops further attempts."
        )
    };

    let percent = 100.0 * failure_rate;
    Text::new(
        format!("{percent:.0} % of requests are failing; the last error was `{last_error}`"),
        "Clients receive errors. Requests that succeeded after a failover are not counted.",
        action,
    )
}
