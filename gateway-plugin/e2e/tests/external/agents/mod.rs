//! The real Codex and Claude Code, through two gateways in front of four scripted workers:
//! `make check-agents`. Not part of a plain `cargo test`, because it needs their npm packages.
//!
//! Each conversation starts at another worker. All workers then have the agent's system prompt, so
//! only the conversation's own coverage can lead a follow-up to the right one. The agents' prompts
//! stay in memory and are never printed.

mod agent;
mod relay;
mod script;
mod waiting;

use std::fmt::Write as _;
use std::io::{Write as _, stdout};
use std::process::Command;

use self::agent::{Agent, Project};
use self::relay::{Relay, Sessions, Turn, WORKERS};
use self::script::{CALLS_PER_QUESTION, QUESTIONS};

/// Set in the process that runs inside the network namespace.
const ISOLATED: &str = "COVEY_AGENTS_ISOLATED";

#[test]
fn follow_ups_of_real_agents_reach_their_worker() {
    let Some(runtime) = isolated() else { return };
    let mut table = String::from(
        "\nagent        sessions  follow-ups  at their worker  earlier turn found  after an image  predicted share\n",
    );
    let mut failures = Vec::new();
    for agent in [Agent::Codex, Agent::ClaudeCode] {
        for sessions in [Sessions::Kept, Sessions::Removed] {
            let turns = runtime.block_on(converse(agent, sessions));
            let name = format!("{:<12} {:<9}", agent.name(), sessions.name());
            writeln!(table, "{name} {}", row(&turns)).expect("written");
            failures.extend(judge(&turns).map(|failure| format!("{name} {failure}")));
        }
    }
    stdout().write_all(table.as_bytes()).expect("written");
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

/// Returns a runtime in a network namespace that has only a loopback interface. Elsewhere, it runs the test again in one.
fn isolated() -> Option<tokio::runtime::Runtime> {
    if std::env::var_os(ISOLATED).is_some() {
        return Some(tokio::runtime::Runtime::new().expect("a runtime"));
    }
    // Other users than root need a user namespace to create one.
    let flags = ["--net", "--map-root-user"];
    let can_create = |flags: &&[&str]| {
        let output = Command::new("unshare").args(*flags).arg("true").output();
        output.is_ok_and(|output| output.status.success())
    };
    let flags = [&flags[..1], &flags].into_iter().find(can_create);
    let status = Command::new("unshare")
        .args(flags.expect("the agents run only in a network namespace, and `unshare` fails"))
        .args([
            "sh",
            "-c",
            "ip link set lo up && exec \"$0\" --nocapture --exact \"$1\"",
        ])
        .arg(std::env::current_exe().expect("a path"))
        .arg(std::thread::current().name().expect("the name of the test"))
        .env(ISOLATED, "1")
        .status();
    assert!(status.expect("it starts").success(), "see above");
    None
}

/// Runs one conversation for each worker. Returns their turns.
async fn converse(agent: Agent, sessions: Sessions) -> Vec<Vec<Turn>> {
    let relay = Relay::start(sessions).await;
    let projects: Vec<_> = (0..WORKERS)
        .map(|number| Project::new(agent, number, &relay.url))
        .collect();
    for question in 0..QUESTIONS.len() {
        for (number, project) in projects.iter().enumerate() {
            relay.select(number);
            project.ask(question).await;
        }
    }
    relay.turns()
}

/// Returns the pairs of a turn and its follow-up.
fn follow_ups(turns: &[Turn]) -> impl Iterator<Item = (&Turn, &Turn)> {
    turns.iter().zip(turns.iter().skip(1))
}

/// Returns a line for each failure.
fn judge(conversations: &[Vec<Turn>]) -> impl Iterator<Item = String> {
    let mut failures = Vec::new();
    for (number, turns) in conversations.iter().enumerate() {
        let worker = format!("w{number}");
        // Otherwise, the agent has not done what this test is about.
        let is_complete = turns.len() == QUESTIONS.len() * (CALLS_PER_QUESTION + 1)
            && turns[0].worker == worker
            && turns.iter().any(|turn| turn.has_image)
            && turns.iter().all(|turn| turn.had_session);
        if !is_complete {
            failures.push(format!("conversation {number} is incomplete: {turns:#?}"));
        }
        for (nth, (earlier, turn)) in follow_ups(turns).enumerate() {
            if turn.worker != worker || !turn.has_found(earlier) {
                let nth = nth + 2;
                failures.push(format!(
                    "turn {nth} of {worker}: {turn:?} after {earlier:?}"
                ));
            }
        }
    }
    failures.into_iter()
}

fn row(conversations: &[Vec<Turn>]) -> String {
    let (mut all, mut stayed, mut found, mut images, mut shares) = (0, 0, 0, 0, 0.0);
    for turns in conversations {
        for (earlier, turn) in follow_ups(turns) {
            all += 1;
            stayed += u32::from(turn.worker == turns[0].worker);
            found += u32::from(turn.has_found(earlier));
            images += u32::from(turn.has_image);
            shares += turn.predicted_share;
        }
    }
    let share = shares / f64::from(all);
    format!("{all:>10} {stayed:>16} {found:>19} {images:>15} {share:>16.3}")
}
