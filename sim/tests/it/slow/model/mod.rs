//! Model checking: the real core with every interleaving of a few ops between three nodes.
//!
//! The simulator runs long random histories. This test explores *all* short ones. Each test explores one scenario
//! completely. It fails with a short history that violates a property, if the scenario has become trivial, or if an
//! expected event never occurs. Not covered: different clocks, different choices of the random generator (see `turns`),
//! loads and engine events.
//!
//! `cargo test -p covey-simulator --features model-check model:: -- --nocapture` prints the number of states.

mod cluster;
mod interleavings;
mod returned;
mod scenario;
mod turns;

use std::time::Instant;

use stateright::{Checker, Expectation, HasDiscoveries, Model};

use interleavings::Interleavings;
use scenario::{ABORTED, LOG, PUSHES, RELAY, SESSION, Scenario};

#[expect(
    clippy::print_stdout,
    reason = "the number of states shows the extent of the test"
)]
fn explore(scenario: Scenario) {
    let (name, states_min) = (scenario.name, scenario.states_min);
    let started = Instant::now();
    let checker = Interleavings::new(scenario).checker();
    let checker = checker
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_bfs()
        .join();
    let (states, depth) = (checker.unique_state_count(), checker.max_depth());
    let (nodes, turns) = checker.model().turns().size();
    let (converged, took_s) = (checker.model().converged(), started.elapsed().as_secs_f64());
    println!(
        "{name}: {states} states, depth {depth}, {nodes} node states, {turns} turns, {converged} runs to convergence, \
         {took_s:.1} s"
    );
    let (mut failed, mut missing) = (Vec::new(), Vec::new());
    for property in checker.model().properties() {
        let found = checker.discovery(property.name);
        match (property.expectation, found) {
            (Expectation::Always, Some(path)) => {
                let model = checker.model();
                let violations: Vec<String> = path
                    .last_state()
                    .violations
                    .iter()
                    .map(|v| v.message.clone())
                    .collect();
                let why = if violations.is_empty() {
                    model.diverged().unwrap_or_default()
                } else {
                    violations.join("; ")
                };
                let history = model.describe(&path.into_actions());
                failed.push(format!("{}\n  {why}, after{history}", property.name));
            }
            (Expectation::Sometimes, None) => missing.push(property.name),
            (Expectation::Always, None)
            | (Expectation::Sometimes, Some(_))
            | (Expectation::Eventually, _) => {}
        }
    }
    assert!(failed.is_empty(), "{name}: {}", failed.join("\n"));
    assert!(
        missing.is_empty(),
        "{name}: these events never occur: {missing:?}"
    );
    assert!(
        states >= states_min,
        "{name}: {states} states, at least {states_min} are expected"
    );
}

#[test]
fn ops_in_every_order() {
    explore(PUSHES);
}

#[test]
fn one_log_over_links_that_break() {
    explore(LOG);
}

#[test]
fn a_repair_session_with_ops_between_its_replies() {
    explore(SESSION);
}

#[test]
fn a_repair_session_that_times_out() {
    explore(ABORTED);
}

#[test]
fn a_gateway_that_joins_from_a_peer_in_a_repair_session() {
    explore(RELAY);
}
