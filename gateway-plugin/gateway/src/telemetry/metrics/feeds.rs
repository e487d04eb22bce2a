//! Metrics for the KV event streams (*feeds*) that this gateway subscribes to.
//!
//! For each worker's feed, one gateway publishes the events to the mesh, and a standby is ready to take over. Feeds are
//! aggregated by role and state, so cardinality does not grow with the fleet. An unknown lag is omitted, not 0 (I12).

use std::fmt::Error;

use covey_mesh::subscriber::{FeedHealth, FeedReport, Role};

use crate::telemetry::page::Page;

const ROLES: [Role; 2] = [Role::Publisher, Role::Standby];
const STATES: [FeedHealth; 4] = [
    FeedHealth::Exact,
    FeedHealth::Gap,
    FeedHealth::Bootstrapping,
    FeedHealth::Stale,
];

/// Writes the number of feeds in each state and the maximum lag, for each role.
pub(super) fn write(page: &mut Page<'_>, feeds: &[(Role, FeedReport)]) -> Result<(), Error> {
    let mut counts = Vec::new();
    let mut lags = Vec::new();
    for role in ROLES {
        let reports = feeds
            .iter()
            .filter(|(feed_role, _)| *feed_role == role)
            .map(|(_, report)| report);

        for state in STATES {
            let in_state = reports.clone().filter(|report| report.health == state);
            counts.push((role.name(), state.name(), in_state.count() as f64));
        }

        let live = reports.filter(|report| report.health != FeedHealth::Stale);
        if let Some(lag_ms) = live.filter_map(|report| report.lag_ms).max() {
            lags.push((role.name(), lag_ms as f64 / 1e3));
        }
    }

    page.gauges_by_two(
        "covey_feed_state",
        "KV event feeds that this gateway subscribes to, by role and state",
        ["role", "state"],
        counts,
    )?;
    page.gauges(
        "covey_feed_lag_seconds",
        "Maximum delay between an engine emitting a KV event and this gateway reading it",
        "role",
        lags,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::page;

    #[test]
    fn feeds_are_counted_by_role_and_state_with_the_longest_known_delay() {
        let of = |health, lag_ms| FeedReport {
            health,
            lag_ms,
            ..FeedReport::default()
        };
        let feeds = [
            (Role::Publisher, of(FeedHealth::Exact, Some(20))),
            (Role::Publisher, of(FeedHealth::Exact, Some(1_500))),
            (Role::Publisher, of(FeedHealth::Stale, Some(90_000))),
            (Role::Standby, of(FeedHealth::Gap, None)),
            (Role::Leaving, of(FeedHealth::Exact, Some(70_000))),
        ];
        let text = page::render(move |page| write(page, &feeds));
        for sample in [
            "covey_feed_state{role=\"publisher\",state=\"exact\"} 2",
            "covey_feed_state{role=\"publisher\",state=\"stale\"} 1",
            "covey_feed_state{role=\"standby\",state=\"gap\"} 1",
            "covey_feed_state{role=\"standby\",state=\"exact\"} 0",
            "covey_feed_lag_seconds{role=\"publisher\"} 1.5",
        ] {
            assert!(
                text.lines().any(|line| line.starts_with(sample)),
                "{sample} is not in {text}"
            );
        }
        assert!(
            !text.contains("lag_seconds{role=\"standby\"}") && !text.contains("leaving"),
            "{text}"
        );
    }
}
