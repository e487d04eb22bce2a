//! Shows that every alert in `ops/covey.rules.yml` can fire, because its condition can last longer than the alert waits.
//!
//! The rules' own tests give promtool series of any length, so they cannot notice an incident that ends by itself. These
//! tests cause a fault in virtual time instead, and watch the incident that the real code raises.

mod faults;
mod gateway;

use strum::VariantArray as _;

use self::faults::World;
use super::*;

const RULES_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/covey.rules.yml");

/// How late Prometheus can first see a condition: the scrape interval plus the rules' evaluation interval.
const NOTICE_S: u64 = 10 + 5;
/// How long a fault may take to become an incident, including the healthy traffic that precedes some faults.
const ONSET_S_MAX: u64 = 300;

/// What keeps the condition true in an alert that is not about an incident.
enum Condition {
    /// The rule looks for past events in this metric, so the condition lasts as long as its range.
    Events(&'static str),
    /// The rule reads a state or a rate that no timer in Covey ends.
    State,
}

/// The alerts that are not about an incident. Choose [`Condition::State`] only if the fault can last indefinitely.
const OTHER_ALERTS: [(&str, Condition); 10] = [
    ("CoveyAllGatewaysDown", Condition::Events("up")),
    // Groups that have never met stay apart until their seeds change.
    ("CoveyMeshSplit", Condition::State),
    // A gateway is unready for as long as it cannot join, or cannot use a worker.
    ("CoveyNotReady", Condition::State),
    // The verdict is unknown for as long as the gateway builds no snapshots.
    ("CoveyVerdictUnknown", Condition::State),
    // Every placement adds a sample of the slow network.
    ("CoveyPropagationSlow", Condition::State),
    // Every loss of ops starts another repair.
    ("CoveyRepairHeavy", Condition::State),
    (
        "CoveyLinksFlapping",
        Condition::Events("covey_mesh_peer_connection_age_seconds"),
    ),
    (
        "CoveyNewReplicaIds",
        Condition::Events("covey_mesh_restarts_total"),
    ),
    (
        "CoveyFeedsUnstable",
        Condition::Events("covey_feed_generations_total"),
    ),
    (
        "CoveyFeedConflict",
        Condition::Events("covey_feed_conflicts_total"),
    ),
];

/// An alert rule.
struct Alert {
    expression: String,
    /// The rule's `for` duration, or 0 if it has none.
    for_s: u64,
}

impl Alert {
    /// Reads all alerts, by name.
    fn all() -> BTreeMap<String, Self> {
        let rules = std::fs::read_to_string(RULES_PATH).expect("the rules should exist");

        let mut alerts = BTreeMap::new();
        for rule in rules.split("- alert: ").skip(1) {
            let (name, rule) = rule.split_once('\n').expect("a name");
            let (rule, _) = rule.split_once(" annotations:").expect("annotations");
            let (_, expression) = rule.split_once(" expr:").expect("an expression");
            let alert = Self {
                expression: expression.to_owned(),
                for_s: rule
                    .lines()
                    .find_map(|line| line.trim().strip_prefix("for: "))
                    .map_or(0, seconds),
            };
            alerts.insert(name.to_owned(), alert);
        }
        alerts
    }

    /// Returns how long an incident must last to be sure to fire this alert. An `offset` adds to the wait.
    fn wait_s(&self) -> u64 {
        let offsets = self.expression.split(" offset ").skip(1);
        let offset_s = offsets.map(seconds).max().unwrap_or(0);
        NOTICE_S + offset_s + self.for_s
    }

    /// Returns the length of the range in the first selector of a metric, as in `metric{label="value"}[5m]`.
    fn range_s(&self, metric: &str) -> Option<u64> {
        let (_, selector) = self.expression.split_once(&format!("({metric}"))?;
        let (selector, _) = selector.split_once(')')?;
        let (_, range) = selector.split_once('[')?;
        Some(seconds(range))
    }
}

/// Parses the Prometheus duration at the start of `text`, such as `15s` or `6h`.
fn seconds(text: &str) -> u64 {
    let mut words = text.split(|character: char| !character.is_ascii_alphanumeric());
    let duration = words.next().expect("a duration");
    let (number, unit) = duration.split_at(duration.len() - 1);

    let unit_s = match unit {
        "s" => 1,
        "m" => 60,
        "h" => 3_600,
        _ => panic!("{duration} has an unknown unit"),
    };
    unit_s * number.parse::<u64>().expect("a number with one unit")
}

fn alert_name(kind: IncidentKind) -> String {
    format!("Covey{kind:?}")
}

/// Causes the fault behind an incident, and checks that the incident lasts for `wait_s` without a break. It must also be
/// the only incident, so that no `unless` clause can suppress its alert.
fn check_incident_lasts(kind: IncidentKind, wait_s: u64) -> Result<(), String> {
    let mut world = World::new();
    let is_alone = |active: &[String]| active == [kind.name()];

    let mut active = Vec::new();
    while !is_alone(&active) {
        if world.second() > ONSET_S_MAX {
            return Err(format!("its fault raises {active:?}"));
        }
        active = world.run_second(kind);
    }

    for second in 1..=wait_s {
        let active = world.run_second(kind);
        if !is_alone(&active) {
            return Err(format!(
                "it needs {wait_s} s, but after {second} s the incidents are {active:?}"
            ));
        }
    }
    Ok(())
}

#[test]
fn every_incident_can_outlast_the_wait_of_its_alert() {
    let alerts = Alert::all();

    let mut failures = Vec::new();
    for &kind in IncidentKind::VARIANTS {
        let name = alert_name(kind);
        if let Err(reason) = check_incident_lasts(kind, alerts[&name].wait_s()) {
            failures.push(format!("{name} cannot fire: {reason}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn an_incident_that_ends_by_itself_fails_a_longer_wait() {
    // One lost placement is reported for a minute.
    let reason = check_incident_lasts(IncidentKind::PlacementsLost, 300).expect_err("it ends");
    assert!(reason.ends_with("the incidents are []"), "{reason}");
}

#[test]
fn past_events_stay_in_range_for_longer_than_their_alert_waits() {
    let alerts = Alert::all();
    for (name, condition) in OTHER_ALERTS {
        let Condition::Events(metric) = condition else {
            continue;
        };

        let alert = &alerts[name];
        let range_s = alert.range_s(metric).expect("a range selector");
        assert!(
            range_s > alert.wait_s(),
            "{name} forgets an event after {range_s} s"
        );
    }
}

#[test]
fn no_alert_escapes_these_tests() {
    let mut covered: Vec<String> = IncidentKind::VARIANTS
        .iter()
        .map(|kind| alert_name(*kind))
        .collect();
    covered.extend(OTHER_ALERTS.map(|(name, _)| name.to_owned()));
    covered.sort();

    let alerts: Vec<String> = Alert::all().into_keys().collect();
    assert_eq!(alerts, covered, "update OTHER_ALERTS");
}
