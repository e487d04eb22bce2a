//! The events with which a run opens.

use super::random_traffic::RandomTraffic;
use crate::kernel::Random;
use crate::world::event::{Event, FollowUp};
use crate::world::links::Links;
use crate::world::timeline::{Phase, Timeline};
use crate::world::workers::Fleet;

/// Gateways without a planned start time start at a random point in this window.
const START_WINDOW_MS: u64 = 300;

/// Schedules each gateway's start and periodic work, and the faults.
pub(crate) fn schedule_opening(
    timeline: &mut Timeline,
    fleet: &mut Fleet,
    links: &mut Links,
    random_traffic: &mut RandomTraffic,
) {
    timeline.count_if(!timeline.plan.starts_ms.is_empty(), "joint-start");

    let mut random = Random::new(timeline.plan.seed, "starting");
    for node in 0..timeline.plan.nodes {
        let random_us = random.below(START_WINDOW_MS * 1_000);
        let planned_us = timeline.plan.starts_ms.get(node).map(|ms| ms * 1_000);
        timeline.at(planned_us.unwrap_or(random_us), Event::Start { node });

        // Saves are staggered evenly across gateways.
        if let Some(saves) = timeline.plan.saves {
            let offset_ms = saves.interval_ms * node as u64 / timeline.plan.nodes as u64;
            let first_save_us = (saves.interval_ms + offset_ms) * 1_000;
            timeline.at(first_save_us, Event::Save { node });
        }
        if timeline.plan.has_mesh() {
            links.start_dialing(timeline, node);
        }
        if timeline.plan.serving.is_none() {
            random_traffic.start(timeline, fleet, node);
        }
    }

    if timeline.phase != Phase::WarmUp {
        timeline.schedule_faults();
    }
    for nth in 0..timeline.plan.slow.len() {
        let first_stall_us = timeline.plan.slow[nth].every_ms * 1_000;
        timeline.at(first_stall_us, FollowUp::Stall { nth });
    }
}
