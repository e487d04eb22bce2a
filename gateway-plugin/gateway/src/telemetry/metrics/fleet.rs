//! The results of the whole mesh, copied from the snapshot, so that Grafana shows the numbers of the dashboard.
//!
//! Every gateway has all of them: aggregate with `max`. The snapshot bounds the number of series.

use std::fmt::Error;

use covey_status::{MeshSnapshot, ModelView, ResultsView};

use crate::telemetry::page::Page;

type Row<'a> = (Vec<(&'a str, &'a str)>, &'a ResultsView);
type Value = fn(&ResultsView) -> Option<f64>;

/// The ends of the names, the descriptions and the values of the gauges of models, keys and workers.
const RESULTS: [(&str, &str, Value); 8] = [
    (
        "requests_per_second",
        "Requests that have ended (models: in the last 10 s)",
        |it| Some(it.requests_per_s),
    ),
    (
        "failed_ratio",
        "Requests that have failed or were abandoned (models: in the last 10 s)",
        |it| it.failed_ratio,
    ),
    ("goodput_ratio", "Requests within the SLO", |it| {
        it.goodput_ratio
    }),
    ("cache_hit_ratio", "Prompt tokens that were cached", |it| {
        it.cache_hit_ratio
    }),
    (
        "concurrent_requests",
        "Mean number of requests that wait or run",
        |it| Some(it.concurrency),
    ),
    ("ttft_p50_seconds", "Median time to first token", |it| {
        Some(it.ttft_p50_ms? / 1e3)
    }),
    (
        "ttft_p99_seconds",
        "99th percentile of the time to first token",
        |it| Some(it.ttft_p99_ms? / 1e3),
    ),
    ("tpot_seconds", "Mean time per output token", |it| {
        Some(it.tpot_ms? / 1e3)
    }),
];

pub(super) fn write(page: &mut Page<'_>, snapshot: &MeshSnapshot) -> Result<(), Error> {
    let models = snapshot
        .models
        .iter()
        .map(|it| (vec![("model", &*it.name)], &it.results));
    let keys = snapshot.tenants.iter().map(|it| {
        (
            vec![("tenant", &*it.name), ("model", &*it.model)],
            &it.results,
        )
    });
    let workers = snapshot
        .workers
        .iter()
        .filter_map(|it| Some((vec![("worker", &*it.view.id)], it.results.as_ref()?)));
    for (subject, rows) in [
        ("model", models.collect::<Vec<_>>()),
        ("tenant", keys.collect()),
    ] {
        results(page, subject, &rows)?;
        parts(page, subject, &rows)?;
    }
    results(page, "worker", &workers.collect::<Vec<_>>())?;
    pools(page, &snapshot.models)
}

fn results(page: &mut Page<'_>, subject: &str, rows: &[Row<'_>]) -> Result<(), Error> {
    RESULTS.iter().try_for_each(|(name, help, value)| {
        let values = rows
            .iter()
            .filter_map(|(labels, it)| Some((labels.clone(), value(it)?)));
        page.labelled(
            &format!("covey_fleet_{subject}_{name}"),
            &format!("{help}; whole mesh, last minute"),
            values,
        )
    })
}

fn parts(page: &mut Page<'_>, subject: &str, rows: &[Row<'_>]) -> Result<(), Error> {
    let (mut causes, mut phases) = (Vec::new(), Vec::new());
    for (labels, results) in rows {
        let with = |label| [&labels[..], &[label]].concat();
        if let Some(it) = results.miss_causes {
            let all = [
                ("new", it.new),
                ("evicted", it.evicted),
                ("elsewhere", it.elsewhere),
                ("lost", it.lost),
            ];
            causes.extend(all.map(|(cause, share)| (with(("cause", cause)), share)));
        }
        if let Some(it) = results.time_ms {
            let all = [
                ("queue", it.queue),
                ("first_token", it.first_token),
                ("decoding", it.decoding),
            ];
            phases.extend(all.map(|(phase, ms)| (with(("phase", phase)), ms / 1e3)));
        }
    }
    page.labelled(
        &format!("covey_fleet_{subject}_cache_miss_cause_ratio"),
        "Computed prompt tokens by cause; whole mesh, last minute",
        causes,
    )?;
    page.labelled(
        &format!("covey_fleet_{subject}_phase_seconds"),
        "Mean time of a request by phase; whole mesh, last minute",
        phases,
    )
}

fn pools(page: &mut Page<'_>, pools: &[ModelView]) -> Result<(), Error> {
    let [mut waiting, mut used, mut needed, mut cheapest] = [const { Vec::new() }; 4];
    for pool in pools {
        let model = ("model", pool.name.as_str());
        waiting.push((
            vec![model, ("place", "gateways")],
            pool.queue.gateways.into(),
        ));
        waiting.push((vec![model, ("place", "engines")], pool.queue.engines.into()));
        let Some(it) = &pool.headroom else { continue };
        used.push((vec![model, ("resource", "compute")], it.compute_utilization));
        used.extend(
            it.cache_utilization
                .map(|share| (vec![model, ("resource", "cache")], share)),
        );
        needed.push((vec![model], it.needed_workers));
        cheapest.extend(
            it.cheapest_worker
                .as_deref()
                .map(|id| (vec![model, ("worker", id)], 1.0)),
        );
    }
    page.labelled(
        "covey_fleet_model_waiting_requests",
        "Requests that wait now; whole mesh",
        waiting,
    )?;
    page.labelled(
        "covey_fleet_model_utilization_ratio",
        "Used share of the pool's compute and caches; last minute",
        used,
    )?;
    page.labelled(
        "covey_fleet_model_needed_workers",
        "Workers with which the traffic of the last minute would just meet the SLO",
        needed,
    )?;
    page.labelled(
        "covey_fleet_model_cheapest_worker",
        "1 for the worker whose cache has saved the fewest tokens in the last minute",
        cheapest,
    )
}
