//! I24: gateways that have only just started never cost a warm gateway its coverage, and neither does a lone gateway
//! that meets an established mesh.
//!
//! A gateway loses coverage when it takes a large step to another side's mesh time. The checker knows where each time
//! came from, and who has had it since. It gives the other side the benefit of every doubt.

use std::collections::{BTreeMap, BTreeSet};

use super::Violation;

/// A smaller step costs no coverage.
const HARMLESS_STEP_MS: u64 = 3_000;
/// Gateways with closer times than this certainly agree.
const AGREEMENT_MS: u64 = 100;
/// How far a time can move from its origin through drift and inexact steps.
const ORIGIN_TOLERANCE_MS: u64 = 1_500;
/// Gateways cannot tell which of two times is older, if they began this close together.
const TIE_US: u64 = 6_000_000;
/// Gateways that have shared a time for this long are an established mesh. A state file can claim that age.
const ESTABLISHED_US: u64 = 60_000_000;

/// A gateway's index.
type Gateway = usize;

/// A time with which a process started. All times are offsets from the true time.
#[derive(Clone, Copy, Debug)]
struct Origin {
    offset_ms: i64,
    started_us: u64,
    /// Whether a gateway that started from a state file has had this time, and may defend it to keep the file's coverage.
    has_file: bool,
    /// When two gateways first had this time.
    first_shared_us: Option<u64>,
}

impl Origin {
    const fn matches(&self, offset_ms: i64) -> bool {
        self.offset_ms.abs_diff(offset_ms) <= ORIGIN_TOLERANCE_MS
    }

    /// Returns the highest age that this time can claim.
    const fn age_us(&self, now_us: u64) -> u64 {
        let head_start_us = if self.has_file { ESTABLISHED_US } else { 0 };
        now_us - self.started_us + head_start_us
    }

    fn may_be_established(&self, now_us: u64) -> bool {
        self.first_shared_us
            .is_some_and(|shared_us| now_us + TIE_US >= shared_us + ESTABLISHED_US)
    }
}

/// What is certain about a gateway's current time.
#[derive(Clone, Copy, Debug)]
struct Tenure {
    since_us: u64,
    /// Since when the gateway has been in touch with a peer that has the same time.
    shared_since_us: Option<u64>,
    is_established: bool,
}

/// A running gateway's time, and the gateways that it is in touch with.
pub(crate) struct Sighting {
    pub(crate) offset_ms: i64,
    pub(crate) peers: Vec<Gateway>,
}

/// The history of all mesh times in a run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Times {
    origins: Vec<Origin>,
    tenures: BTreeMap<Gateway, Tenure>,
    /// The gateways whose current process started from a state file.
    restored: BTreeSet<Gateway>,
}

impl Times {
    /// Records the time of a new process.
    pub(crate) fn start(&mut self, now_us: u64, gateway: Gateway, offset_ms: i64, has_file: bool) {
        self.origins.push(Origin {
            offset_ms,
            started_us: now_us,
            has_file,
            first_shared_us: None,
        });
        self.begin_tenure(now_us, gateway);

        if has_file {
            self.restored.insert(gateway);
        } else {
            self.restored.remove(&gateway);
        }
    }

    /// Records the time of a process that was resumed from a snapshot, and may have any history.
    pub(crate) fn resume(&mut self, now_us: u64, gateway: Gateway, offset_ms: i64) {
        self.origins.push(Origin {
            offset_ms,
            started_us: 0,
            has_file: true,
            first_shared_us: Some(0),
        });
        self.restored.insert(gateway);
        self.begin_tenure(now_us, gateway);
    }

    fn begin_tenure(&mut self, now_us: u64, gateway: Gateway) {
        let tenure = Tenure {
            since_us: now_us,
            shared_since_us: None,
            is_established: false,
        };
        self.tenures.insert(gateway, tenure);
    }

    /// Records which gateways share a time.
    pub(crate) fn observe(&mut self, now_us: u64, sightings: &BTreeMap<Gateway, Sighting>) {
        for origin in &mut self.origins {
            let holders = sightings
                .values()
                .filter(|seen| origin.matches(seen.offset_ms));
            if holders.count() > 1 {
                origin.first_shared_us.get_or_insert(now_us);
            }
        }

        for (gateway, sighting) in sightings {
            let Some(tenure) = self.tenures.get_mut(gateway) else {
                continue;
            };
            let mut peers = sighting.peers.iter().filter_map(|peer| sightings.get(peer));
            if peers.any(|peer| peer.offset_ms.abs_diff(sighting.offset_ms) <= AGREEMENT_MS) {
                let since_us = *tenure.shared_since_us.get_or_insert(now_us);
                tenure.is_established |= now_us >= since_us + ESTABLISHED_US + TIE_US;
            } else {
                tenure.shared_since_us = None;
            }
        }
    }

    /// Records that a gateway has stepped to `offset_ms`. Reports the step if the other side should have taken it.
    pub(crate) fn step(
        &mut self,
        now_us: u64,
        gateway: Gateway,
        offset_ms: i64,
        step_ms: i64,
    ) -> Option<Violation> {
        let violation = self.judge_step(now_us, gateway, offset_ms, step_ms);
        self.begin_tenure(now_us, gateway);

        if self.restored.contains(&gateway) {
            for origin in &mut self.origins {
                origin.has_file |= origin.matches(offset_ms);
            }
        }
        violation
    }

    fn judge_step(
        &self,
        now_us: u64,
        gateway: Gateway,
        offset_ms: i64,
        step_ms: i64,
    ) -> Option<Violation> {
        let tenure = self.tenures.get(&gateway)?;
        let origins = self
            .origins
            .iter()
            .filter(|origin| origin.matches(offset_ms));
        let may_be_established = origins
            .clone()
            .any(|origin| origin.may_be_established(now_us));
        if step_ms.unsigned_abs() <= HARMLESS_STEP_MS || may_be_established {
            return None;
        }

        let age_us = origins.map(|origin| origin.age_us(now_us)).max()?;
        let kept_us = now_us - tenure.since_us;
        let objection = if tenure.is_established {
            "its mesh was established, and the other side was not".to_owned()
        } else if age_us + TIE_US < kept_us {
            let [kept_s, age_s] = [kept_us, age_us].map(|us| us / 1_000_000);
            format!("it had kept its own for {kept_s} s, and the other is {age_s} s old")
        } else {
            return None;
        };

        let message =
            format!("gw-{gateway} stepped its time by {step_ms} ms, although {objection}");
        Some(Violation::new("I24", message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets gw-0 keep its time for 20 s, and then step to the young time of gw-1, which gw-2 has adopted.
    fn step_to_young_time(has_adopter_file: bool) -> Option<Violation> {
        let mut times = Times::default();
        times.start(0, 0, 0, false);
        times.start(19_000_000, 1, 10_000, false);
        times.start(19_000_000, 2, 0, has_adopter_file);

        assert!(times.step(19_500_000, 2, 10_000, 10_000).is_none());
        times.step(20_000_000, 0, 10_000, 10_000)
    }

    #[test]
    fn a_young_time_may_win_only_for_the_sake_of_a_state_file() {
        assert!(step_to_young_time(false).is_some());
        assert!(step_to_young_time(true).is_none());
    }
}
