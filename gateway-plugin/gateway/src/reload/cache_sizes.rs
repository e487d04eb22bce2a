//! Tells operators when a larger cache size has not taken effect, because a replicated size can only shrink (I4).

use std::collections::BTreeSet;

use covey_router::Router;
use covey_router::engine::Capacity;
use covey_router::workers::Worker;

/// Returns a warning if the settings give any worker a larger cache than the mesh assumes.
pub(crate) fn cache_size_warning(router: &Router) -> Option<String> {
    let fleet = router.fleet_snapshot();
    let names: BTreeSet<_> = fleet
        .workers()
        .filter(|worker| exceeds_replicated_size(router, worker))
        .map(|worker| worker.id().name())
        .collect();
    if names.is_empty() {
        return None;
    }

    Some(format!(
        "routing still uses an earlier, smaller cache size: once all gateways have the same engines.capacity_tokens \
         and offload_tokens, run `covey workers forget {}`",
        Vec::from_iter(names).join(" ")
    ))
}

fn exceeds_replicated_size(router: &Router, worker: &Worker) -> bool {
    let reported = Capacity {
        device_tokens: worker
            .last_report()
            .and_then(|report| report.capacity_tokens),
        ..Capacity::default()
    };
    let current = worker.capacity_tokens(reported, &router.config());
    let replicated = router
        .link()
        .record(worker.id())
        .and_then(|record| record.capacity_tokens);
    replicated.is_some() && current > replicated
}
