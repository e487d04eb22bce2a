//! The part of a report that is about whole tasks. Goodput per request hides a long wait before a task's first turn,
//! and says nothing about the work that is lost when a task fails midway.

use covey_simulator::compare::{MethodResults, Period};
use covey_simulator::scenario::file::Scenario;
use covey_simulator::workload::OnFailure;

use super::format::{count, or_dash, rate, time};
use super::table::{Metric, Table};

/// The columns of the task table, from left to right.
pub(super) const TASK_METRICS: [Metric; 5] = [
    Metric {
        header: "turns/min",
        title: "Throughput, turns/min",
        value: |period| period.turns_per_min,
        format: rate,
    },
    Metric {
        header: "tasks finished",
        title: "Tasks finished",
        value: |period| Some(period.tasks_finished),
        format: count,
    },
    Metric {
        header: "abandoned midway",
        title: "Tasks abandoned midway",
        value: |period| Some(period.tasks_abandoned),
        format: count,
    },
    Metric {
        header: "turned away",
        title: "Tasks turned away at their first turn",
        value: |period| Some(period.tasks_turned_away),
        format: count,
    },
    Metric {
        header: "task time p50",
        title: "Time to finish a task, median",
        value: |period| period.task_time_median_s,
        format: time,
    },
];

/// The columns of the latency table, from left to right.
pub(super) const LATENCY_METRICS: [Metric; 5] = [
    Metric {
        header: "first-turn TTFT p50",
        title: "First-turn TTFT, median",
        value: |period| period.first_turn_ttft_median_s,
        format: time,
    },
    Metric {
        header: "first-turn TTFT p90",
        title: "First-turn TTFT, p90",
        value: |period| period.first_turn_ttft_p90_s,
        format: time,
    },
    Metric {
        header: "TTFT p90",
        title: "Time to first token (TTFT), p90",
        value: |period| period.ttft_p90_s,
        format: time,
    },
    Metric {
        header: "E2E p50",
        title: "End-to-end (E2E) request latency, median",
        value: |period| period.e2e_latency_median_s,
        format: time,
    },
    Metric {
        header: "E2E p90",
        title: "End-to-end (E2E) request latency, p90",
        value: |period| period.e2e_latency_p90_s,
        format: time,
    },
];

/// Builds the task table and the latency table. Each comparison has a label, and gets one section per workload and one
/// for all workloads together.
pub(super) fn tables(
    scenario: &Scenario,
    comparisons: &[(String, &[MethodResults])],
) -> [Table; 2] {
    [TASK_METRICS, LATENCY_METRICS].map(|metrics| {
        let mut table = Table::new(metrics.iter().map(|metric| metric.header));
        table.is_html_only = is_about_faults(scenario);

        for (label, methods) in comparisons {
            add_sections(&mut table, &metrics, label, methods);
        }
        table
    })
}

/// Returns whether a scenario has faults and only ordinary conversations. Its main table already fills a terminal.
fn is_about_faults(scenario: &Scenario) -> bool {
    let workloads = scenario.plan.traffic();
    let are_ordinary = workloads.iter().all(|workload| {
        workload.task.is_plain() && workload.client.on_failure == OnFailure::Continue
    });
    are_ordinary && !scenario.faults.is_empty()
}

fn add_sections(table: &mut Table, metrics: &[Metric], label: &str, methods: &[MethodResults]) {
    let methods: Vec<_> = methods.iter().collect();
    let row = |method: &MethodResults, period: &Period| {
        let mut row = vec![method.method.to_string()];
        for metric in metrics {
            row.push(or_dash((metric.value)(period), metric.format));
        }
        row
    };

    let workloads = &methods[0].mean.workloads;
    if workloads.len() > 1 {
        for (index, workload) in workloads.iter().enumerate() {
            let heading = format!("{label}, workload {}", workload.name);
            table.add_section(&heading, &methods, |method| {
                row(method, &method.mean.workloads[index].whole)
            });
        }
    }
    table.add_section(label, &methods, |method| row(method, &method.mean.whole));
}
