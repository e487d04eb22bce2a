//! The part of a report that is about whole tasks. Goodput per request hides a long wait before a task's first turn,
//! and says nothing about the work that is lost when a task fails midway.

use covey_simulator::compare::{MethodResults, Period};
use covey_simulator::scenario::file::Scenario;
use covey_simulator::workload::OnFailure;

use super::format::{count, rate, time};
use super::table::{Metric, Table, metrics_row};

/// The columns of the task table, from left to right.
pub(super) const TASK_METRICS: [Metric; 5] = [
    Metric {
        group: "",
        header: "turns/min",
        title: "Throughput, turns/min",
        value: |period| period.turns_per_min,
        format: rate,
    },
    Metric {
        group: "",
        header: "tasks finished",
        title: "Tasks finished",
        value: |period| Some(period.tasks_finished),
        format: count,
    },
    Metric {
        group: "",
        header: "abandoned midway",
        title: "Tasks abandoned midway",
        value: |period| Some(period.tasks_abandoned),
        format: count,
    },
    Metric {
        group: "",
        header: "turned away",
        title: "Tasks turned away at their first turn",
        value: |period| Some(period.tasks_turned_away),
        format: count,
    },
    Metric {
        group: "task time",
        header: "p50",
        title: "Time to finish a task, median",
        value: |period| period.task_time_median_s,
        format: time,
    },
];

/// The columns of the latency table, from left to right.
pub(super) const LATENCY_METRICS: [Metric; 5] = [
    Metric {
        group: "first-turn TTFT",
        header: "p50",
        title: "First-turn TTFT, median",
        value: |period| period.first_turn_ttft_median_s,
        format: time,
    },
    Metric {
        group: "first-turn TTFT",
        header: "p90",
        title: "First-turn TTFT, p90",
        value: |period| period.first_turn_ttft_p90_s,
        format: time,
    },
    Metric {
        group: "TTFT",
        header: "p90",
        title: "Time to first token (TTFT), p90",
        value: |period| period.ttft_p90_s,
        format: time,
    },
    Metric {
        group: "E2E",
        header: "p50",
        title: "End-to-end (E2E) request latency, median",
        value: |period| period.e2e_latency_median_s,
        format: time,
    },
    Metric {
        group: "E2E",
        header: "p90",
        title: "End-to-end (E2E) request latency, p90",
        value: |period| period.e2e_latency_p90_s,
        format: time,
    },
];

/// Builds the task table and the latency table. Each comparison has a label, and gets one section per workload and one
/// for all workloads together. `is_about_mesh` says whether the report leads with the mesh.
pub(super) fn tables(
    scenario: &Scenario,
    comparisons: &[(String, &[MethodResults])],
    is_about_mesh: bool,
) -> [Table; 2] {
    // The other tables already fill a terminal, and ordinary conversations add little to them.
    let has_other_tables = is_about_mesh || !scenario.faults.is_empty();
    let is_html_only = has_other_tables && has_ordinary_conversations(scenario);

    [("Tasks", TASK_METRICS), ("Latency", LATENCY_METRICS)].map(|(title, metrics)| {
        let mut table = Table::new(title, &metrics);
        table.is_html_only = is_html_only;

        for (label, methods) in comparisons {
            add_sections(&mut table, &metrics, label, methods);
        }
        table
    })
}

fn has_ordinary_conversations(scenario: &Scenario) -> bool {
    scenario.plan.traffic().iter().all(|workload| {
        workload.task.is_plain() && workload.client.on_failure == OnFailure::Continue
    })
}

fn add_sections(table: &mut Table, metrics: &[Metric], label: &str, methods: &[MethodResults]) {
    let methods: Vec<_> = methods.iter().collect();
    let row = |method: &MethodResults, period: &Period| metrics_row(metrics, method, period);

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
