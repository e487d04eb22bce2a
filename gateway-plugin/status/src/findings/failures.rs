//! Finds the pools whose requests keep failing.

use super::Finding;
use crate::incident::Text;
use crate::incident_kind::IncidentKind;
use crate::results::counts::{Counts, share};
use crate::results::{RATE_MS, Results, Window};
use crate::text::{list, model, plural};

/// Share of failed requests that starts an incident. It ends below half of this, so that a steady share does not flap.
const FAILED_SHARE_MIN: f64 = 0.05;
/// Milliseconds over which failures must be spread. The streams that break with one worker are no lasting problem.
const FAILING_MS_MIN: u64 = 3_000;
/// Milliseconds with successes and without failures after which requests no longer count as failing.
const RECOVERED_MS: u64 = 5_000;
/// Failures that the successes must have avoided, at the earlier share. By chance, this happens with a probability of
/// e⁻⁵, below 1 %.
const AVOIDED_FAILURES_MIN: f64 = 5.0;
/// Abandoned requests in a minute that are more than one person who cancels.
pub(crate) const ABANDONED_MIN: u64 = 8;
/// Requests of the other keys that show how they are served.
const WITNESSES_MIN: u64 = 3;

/// What else is known about the failures of a pool.
#[derive(Clone, Copy)]
pub(crate) struct Circumstances<'a> {
    /// Earlier failures belong to another incident.
    pub(crate) from_ms: u64,
    pub(crate) is_incident: bool,
    /// The workers that the viewer has ejected.
    pub(crate) ejected: &'a [String],
}

pub(crate) fn finding(
    results: &Results,
    pool: &str,
    window: &Window,
    known: Circumstances<'_>,
) -> Option<Finding> {
    if window.minute.failed() == 0 {
        return None;
    }
    // One key must not be able to raise an alarm for the fleet (I14).
    let worst = results
        .keys_of(pool)
        .max_by_key(|(_, it)| it.minute.unserved());
    let is_one_key = worst.is_some_and(|(key, _)| are_others_served(results, pool, key));
    let failed = |it: &Counts| match is_one_key {
        true => it.broken,
        false if window.minute.abandoned < ABANDONED_MIN => it.broken + it.shed,
        false => it.failed(),
    };
    let (now_ms, failures) = (
        results.now_ms,
        window.parts.iter().filter(|(_, it)| failed(it) > 0),
    );
    let mut times = failures
        .map(|(ms, _)| *ms)
        .filter(|ms| *ms >= known.from_ms);
    let (first_ms, last_ms) = (times.next()?, times.next_back()?);
    let offered = |it: &Counts| it.requests.saturating_sub(it.limited);
    let later = offered(&window.last(now_ms, now_ms - last_ms));
    // Under light traffic, the short window can be empty.
    let sum = window.last(
        now_ms,
        (now_ms - first_ms + 1).min(RATE_MS + now_ms - last_ms),
    );
    // Under light traffic, a few successes in a row are chance.
    let earlier = share(failed(&sum), offered(&sum).saturating_sub(later))?;
    // Clients with equal timeouts give up in waves, and keep waiting in between.
    let is_between_waves = sum.abandoned > 0 && results.queue(pool).gateways > 0;
    let has_recovered = now_ms - last_ms >= RECOVERED_MS
        && later as f64 * earlier >= AVOIDED_FAILURES_MIN
        && !is_between_waves;
    let share = share(failed(&sum), offered(&sum))?;
    let share_min = FAILED_SHARE_MIN / if known.is_incident { 2.0 } else { 1.0 };
    if last_ms - first_ms < FAILING_MS_MIN || has_recovered || share < share_min {
        return None;
    }
    let text = if failed(&sum) > 2 * (sum.broken + sum.shed) {
        abandoned(share, sum.queue_us > sum.engine_us / 4)
    } else {
        errors(share, &sum.last_error, known.ejected)
    };
    Some(
        Finding::new(IncidentKind::RequestsFailing, pool, model(pool), text)
            .lasting(now_ms - first_ms),
    )
}

/// Returns whether a pool has other keys than this one, and serves them well.
pub(super) fn are_others_served(results: &Results, pool: &str, key: &str) -> bool {
    let others = results.keys_of(pool).filter(|(name, _)| *name != key);
    let it = Counts::sum(others.map(|(_, it)| &it.minute));
    let judged = it.judged()
        - if it.abandoned < ABANDONED_MIN {
            it.abandoned
        } else {
            0
        };
    it.good >= WITNESSES_MIN && share(it.good, judged) >= Some(1.0 - FAILED_SHARE_MIN)
}

fn abandoned(share: f64, have_waited: bool) -> Text {
    Text::new(
        format!(
            "{:.0} % of the requests fail: their clients time out before the first token",
            100.0 * share
        ),
        "These clients get no response, and their retries add load.",
        if have_waited {
            "Add workers or lower the load: requests wait in the gateways."
        } else {
            "Requests wait at the workers. If they fail at one of them, drain it. Otherwise, add workers, or raise the timeouts of the clients."
        },
    )
}

fn errors(share: f64, error: &str, ejected: &[String]) -> Text {
    // The name of a fault. The gateway's crate defines their list.
    let action = if error == "no_worker" {
        // A worker that has failed is another incident.
        "No worker takes these requests: `covey workers list` shows why. If one has never answered, check its address and whether it still starts. Add or wake those that are drained or asleep.".to_owned()
    } else if ejected.is_empty() {
        "Read the errors in the logs of the gateways and of the workers. `covey workers list` shows which workers get requests.".to_owned()
    } else {
        let has = plural(ejected.len(), "it has", "they have");
        format!(
            "Read the errors in the logs of {}: {has} failed several requests in a row. `covey workers drain` stops further attempts.",
            list(ejected)
        )
    };
    Text::new(
        format!(
            "{:.0} % of the requests fail; the last error was `{error}`",
            100.0 * share
        ),
        "Their clients receive errors. Attempts that succeeded on another worker do not count.",
        action,
    )
}
