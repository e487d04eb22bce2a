//! Metrics of the feeds that this gateway reads, summed by role and state.
//!
//! The number of series does not depend on the number of workers. Upholds I12: an unknown delay is absent.

use std::fmt::Error;

use covey_mesh::feed::{FeedHealth, FeedReport, Role};

use crate::telemetry::page::Page;

const ROLES: [Role; 2] = [Role::Publisher, Role::Standby];
const STATES: [FeedHealth; 4] = [
    FeedHealth::Exact,
    FeedHealth::Gap,
    FeedHealth::Bootstrapping,
    FeedHealth::Stale,
];

pub(super) fn write(page: &mut Page<'_>, feeds: &[(Role, FeedReport)]) -> Result<(), Error> {
    let count = |role: Role, state: FeedHealth| {
        feeds
            .iter()
            .filter(|(of, report)| (*of, report.health) == (role, state))
            .count() as f64
    };
    let states = ROLES
        .iter()
        .flat_map(|role| STATES.iter().map(|state| (*role, *state)));
    let states = states.map(|(role, state)| (role.name(), state.name(), count(role, state)));
    page.gauges_by_two(
        "covey_feed_state",
        "Feeds that this gateway reads, by role and state",
        ["role", "state"],
        states,
    )?;
    let lags = ROLES.iter().filter_map(|role| {
        let current = feeds
            .iter()
            .filter(|(of, report)| of == role && report.health != FeedHealth::Stale);
        Some((
            role.name(),
            current.filter_map(|(_, report)| report.lag_ms).max()? as f64 / 1e3,
        ))
    });
    page.gauges(
        "covey_feed_lag_seconds",
        "Longest delay between the creation of an event and its reading",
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
        let text = page::written(move |page| write(page, &feeds));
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
