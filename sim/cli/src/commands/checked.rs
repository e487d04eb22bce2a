//! The options of `covey-sim run` for debugging a scenario with invariant checks.
//!
//! Tracing every event is slow. Because runs are deterministic, the run of interest is simply repeated with a tracer.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use covey_simulator::check::trace::Collector;
use covey_simulator::compare::{CheckResults, Comparison, replay};
use covey_simulator::scenario::Plan;
use covey_simulator::scenario::file::{Scenario, to_toml};

use super::scenario_args::CHECKS_HEADING;
use super::timeline::timeline;
use super::units::parse_micros;
use super::{failure, print, print_json, write_file};
use crate::report::describe_trace;

/// Arguments for `covey-sim run` that apply only when checking invariants.
#[derive(Args, Debug)]
pub(super) struct CheckArgs {
    /// Save the scenario selected by --seed or --scenario as a file for `covey-sim run FILE`
    #[arg(long, value_name = "FILE", help_heading = CHECKS_HEADING)]
    save: Option<PathBuf>,
    /// Write the last 400,000 simulation events to a file, one per line
    #[arg(long, value_name = "FILE", help_heading = CHECKS_HEADING)]
    event_log: Option<PathBuf>,
    /// Stop at this virtual time, for example 41.2s, and ignore the expectations [default: after convergence]
    #[arg(long = "until", value_name = "TIME", value_parser = parse_micros, conflicts_with = "report", help_heading = CHECKS_HEADING)]
    pub(super) until_us: Option<u64>,
}

impl CheckArgs {
    pub(super) const fn is_any_set(&self) -> bool {
        self.save.is_some() || self.event_log.is_some() || self.until_us.is_some()
    }

    /// Writes the plan to a file if `--save` is set. `arguments` are those that selected the scenario.
    pub(super) fn save(&self, plan: &Plan, arguments: &str) -> Result<()> {
        let Some(file) = &self.save else {
            return Ok(());
        };
        let comment = format!("Saved from `covey-sim run {arguments}`.");
        write_file(file, &to_toml(plan, &comment))
    }

    /// Runs a scenario up to `--until`, and prints what the checks found. Returns whether all invariants held.
    pub(super) fn run_until(
        &self,
        scenario: &Scenario,
        arguments: &str,
        is_json: bool,
    ) -> Result<bool> {
        let (checks, explanation) =
            self.trace(scenario, first_checked_plan(scenario), arguments)?;
        let has_passed = checks.violations.is_empty();
        if is_json {
            print_json(&checks);
            return Ok(has_passed);
        }

        print_timeline(scenario, &checks);
        if has_passed {
            let ended_s = checks.ended_us as f64 / 1e6;
            print(&format!(
                "All invariants held until {ended_s:.6} s, when the run was stopped.\n"
            ));
        }
        print(&format!("{}\n{explanation}", describe_trace(&checks)));
        Ok(has_passed)
    }

    /// Explains a comparison's first violation, and writes that run's event log if requested. Without a violation, logs
    /// the first checked run and returns an empty string.
    pub(super) fn explain(
        &self,
        scenario: &Scenario,
        comparison: &Comparison,
        arguments: &str,
    ) -> Result<String> {
        let plan = match comparison.failures().next() {
            Some(failure) => scenario.plan_of(
                failure.method,
                failure.seed.wrapping_sub(scenario.plan.seed),
            ),
            None if self.event_log.is_some() => first_checked_plan(scenario),
            None => return Ok(String::new()),
        };
        let (_, explanation) = self.trace(scenario, plan, arguments)?;
        Ok(explanation)
    }

    /// Runs a plan with a tracer, and writes the event log if requested. Also returns an explanation of any violation.
    fn trace(
        &self,
        scenario: &Scenario,
        plan: Plan,
        arguments: &str,
    ) -> Result<(CheckResults, String)> {
        let collector = Collector::default();
        let world = replay(scenario, plan, collector.clone(), self.until_us);
        let trace = collector.take();

        if let Some(file) = &self.event_log {
            let start_us = world.timeline_start_us();
            let lines: String = trace
                .0
                .iter()
                .map(|event| event.to_line(start_us) + "\n")
                .collect();
            write_file(file, &lines)?;
        }

        let mut explanation = String::new();
        if !world.outcome().violations.is_empty() {
            explanation = format!("\n{}", failure::describe(&world, &trace, arguments));
        }
        Ok((CheckResults::new(&world), explanation))
    }
}

/// Lists a protocol test's faults, which its report does not describe.
pub(super) fn print_timeline(scenario: &Scenario, checks: &CheckResults) {
    if scenario.is_protocol_test {
        print(&(timeline(&scenario.plan, checks.ended_us / 1_000) + "\n"));
    }
}

fn first_checked_plan(scenario: &Scenario) -> Plan {
    match scenario.methods.iter().find(|method| method.has_mesh()) {
        Some(method) => scenario.plan_of(*method, 0),
        None => scenario.plan.clone(),
    }
}
