//! Describes the recorded fleet for a trace's header, without the workers' names or addresses.

use std::collections::BTreeMap;

use covey_status::trace::{Fleet, WorkerGroup};

use crate::admin::MeshReport;

/// Combines the gateways' reports, of which there must be at least one. The first gateway's settings stand for all.
pub(super) fn describe(reports: &[&MeshReport]) -> Fleet {
    let mut workers = BTreeMap::new();
    for report in reports {
        let in_service = report
            .workers
            .iter()
            .filter(|worker| !worker.drained && worker.view.up != Some(false));
        for worker in in_service {
            let view = &worker.view;
            let mut pools = report.pools.iter();
            let pool = pools.find(|pool| Some(&pool.model) == view.pool.as_ref());

            workers.entry(&view.id).or_insert_with(|| WorkerGroup {
                model: view.pool.clone(),
                role: view.role.clone(),
                cache_tokens: view.capacity_tokens,
                slots: worker.slots,
                has_admission_control: pool.is_some_and(|pool| pool.has_admission_control),
                count: 0,
            });
        }
    }

    let mut counts = BTreeMap::<WorkerGroup, usize>::new();
    for worker in workers.into_values() {
        *counts.entry(worker).or_default() += 1;
    }
    let groups = counts
        .into_iter()
        .map(|(group, count)| WorkerGroup { count, ..group });

    let config = &reports[0].config;
    Fleet {
        has_mesh: config.mesh && !config.routing_mode.contains_key("*"),
        policy: config.policy.clone(),
        workers: groups.collect(),
    }
}
