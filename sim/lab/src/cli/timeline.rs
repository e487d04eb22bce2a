//! Describes a plan in plain words: its fleet, its lasting conditions, and its faults in the order of their times.

use std::fmt::Write as _;

use crate::report::time;
use covey_sim::check::trace::node_name as gw;
use covey_sim::scenario::{Cut, Defect, Fault, Plan};

/// Most faults in a timeline.
const FAULTS_MAX: usize = 30;

/// Returns the timeline of a run that has ended at `ended_ms`.
pub(super) fn timeline(plan: &Plan, ended_ms: u64) -> String {
    let load = match plan.serving {
        Some(_) => "requests of clients".to_owned(),
        None => format!("{} placements per minute", plan.ops_per_min),
    };
    let mut text = format!(
        "{} gateways and {} workers, with {load}.\n",
        plan.nodes, plan.workers
    );
    for condition in conditions(plan) {
        let _ = writeln!(text, "{condition}.");
    }
    text.push('\n');
    let mut events: Vec<_> = plan
        .events
        .iter()
        .filter(|event| event.at_ms <= ended_ms)
        .collect();
    events.sort_by_key(|event| event.at_ms);
    let mut line =
        |at_ms: u64, what: &str| _ = writeln!(text, "{:>8.1} s  {what}", at_ms as f64 / 1e3);
    line(0, "the gateways start");
    for event in events.iter().take(FAULTS_MAX) {
        line(event.at_ms, &fault(event.fault));
    }
    if let Some(next) = events.get(FAULTS_MAX) {
        let more = events.len() - FAULTS_MAX;
        line(
            next.at_ms,
            &format!("{more} more faults follow; --save FILE lists all"),
        );
    }
    if plan.faults_ms <= ended_ms {
        line(
            plan.faults_ms,
            "the load and all faults end, and stopped gateways start",
        );
        for broken in &plan.broken {
            line(
                plan.faults_ms,
                &format!("except: {} {}", gw(broken.node), defect(broken.defect)),
            );
        }
    }
    text
}

/// Describes the conditions that last for the whole fault phase.
fn conditions(plan: &Plan) -> Vec<String> {
    let network = &plan.network;
    let delay = match network.jitter_ms {
        0 => ms(network.delay_ms),
        jitter_ms => format!(
            "{} to {}",
            ms(network.delay_ms),
            ms(network.delay_ms + jitter_ms)
        ),
    };
    let breaks = if network.break_chance > 0.0 {
        ", and connections break at random"
    } else {
        ""
    };
    let mut all = vec![format!("The network delays frames by {delay}{breaks}")];
    if plan.feeds.is_some() {
        all.push("The gateways read the KV events of the engines".to_owned());
    }
    if let Some(saves) = plan.saves {
        all.push(format!(
            "The gateways save their replicas every {}",
            ms(saves.interval_ms)
        ));
    }
    if let Some(queues) = &network.queues {
        let names: Vec<String> = queues.nodes.iter().copied().map(gw).collect();
        all.push(format!("Send queues are small at {}", names.join(", ")));
    }
    let error_ms = plan.offsets_ms.iter().map(|ms| ms.unsigned_abs()).max();
    if let Some(error_ms) = error_ms.filter(|ms| *ms > 0) {
        all.push(format!("Clocks are wrong by up to {}", ms(error_ms)));
    }
    for slow in &plan.slow {
        all.push(format!(
            "{} stalls for {} every {}",
            gw(slow.node),
            ms(slow.for_ms),
            ms(slow.every_ms)
        ));
    }
    all
}

fn defect(defect: Defect) -> String {
    match defect {
        Defect::Dead => "stays down".to_owned(),
        Defect::Isolated => "is cut off from all others".to_owned(),
        Defect::NoInbound => "receives no frames".to_owned(),
        Defect::NoOutbound => "cannot send frames".to_owned(),
        Defect::Clock { ms } => format!("has a clock that is {}", offset(ms, "ahead", "behind")),
        Defect::Slow { every_ms, for_ms } => {
            format!("stalls for {} every {}", ms(for_ms), ms(every_ms))
        }
    }
}

/// Describes a fault, with its duration if it has one.
fn fault(fault: Fault) -> String {
    let text = network_fault(fault)
        .or_else(|| gateway_fault(fault))
        .or_else(|| worker_fault(fault));
    text.unwrap_or_else(|| format!("{fault:?}"))
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "`fault` tries the other kinds"
)]
fn network_fault(fault: Fault) -> Option<String> {
    Some(match fault {
        Fault::Cut { cut, for_ms } => format!("{} for {}", partition(cut), ms(for_ms)),
        Fault::Flap { cut, for_ms, .. } => {
            format!("{}, on and off for {}", partition(cut), ms(for_ms))
        }
        Fault::Stagger { nodes, .. } => format!(
            "one after the other is cut off and returns: {}",
            gateways(nodes)
        ),
        Fault::Heal => "all partitions end".to_owned(),
        Fault::Suspect { node, of, for_ms } => {
            format!(
                "{} is wrongly told that {} is down, for {}",
                gw(node),
                gw(of),
                ms(for_ms)
            )
        }
        Fault::MemberFlap { node, for_ms, .. } => {
            format!(
                "{} is reported as down and up in turns for {}",
                gw(node),
                ms(for_ms)
            )
        }
        Fault::StaleMember { node } => {
            format!("an ended process of {} is reported as up", gw(node))
        }
        _ => return None,
    })
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "`fault` tries the other kinds"
)]
fn gateway_fault(fault: Fault) -> Option<String> {
    Some(match fault {
        Fault::Crash { node } => format!("{} is killed", gw(node)),
        Fault::Restart { node } => format!("{} starts, if it is down", gw(node)),
        Fault::Leave { node } => format!("{} shuts down gracefully", gw(node)),
        Fault::Pause { node, for_ms } => format!("{} is suspended for {}", gw(node), ms(for_ms)),
        Fault::RollingRestart {
            gap_ms: 0, leave, ..
        } => {
            format!(
                "all gateways {} at once, and restart",
                if leave { "shut down" } else { "are killed" }
            )
        }
        Fault::RollingRestart { gap_ms, leave, .. } => {
            let how = if leave { "gracefully" } else { "after a kill" };
            format!("all gateways restart {how}, one every {}", ms(gap_ms))
        }
        Fault::Restore { node, after_ms } => {
            format!(
                "the machine of {} is saved, and restored {} later",
                gw(node),
                ms(after_ms)
            )
        }
        Fault::Clone { node, of } => format!("{} is replaced by a clone of {}", gw(node), gw(of)),
        Fault::SameName { node, of } => {
            format!("{} restarts with the name of {}", gw(node), gw(of))
        }
        Fault::NewerVersion { node, for_ms } => {
            format!("{} uses a newer wire version for {}", gw(node), ms(for_ms))
        }
        Fault::Step { node, ms } => format!(
            "the clock of {} jumps {}",
            gw(node),
            offset(ms, "forward", "back")
        ),
        Fault::Freeze { node, for_ms, .. } => {
            format!("the clock of {} stands still for {}", gw(node), ms(for_ms))
        }
        _ => return None,
    })
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "`fault` tries the other kinds"
)]
fn worker_fault(fault: Fault) -> Option<String> {
    Some(match fault {
        Fault::WorkerRestart { worker } => format!("w{worker} restarts with an empty cache"),
        Fault::WorkersDown {
            worker,
            count,
            for_ms,
        } => format!("{} killed for {}", workers(worker, count), ms(for_ms)),
        Fault::Unsubscribe { node, worker } => format!(
            "{} loses its subscription to the events of w{worker}",
            gw(node)
        ),
        Fault::ListedBy { worker, nodes } => {
            format!("w{worker} is now listed only by {}", gateways(nodes))
        }
        Fault::WorkerOldBootId { worker, .. } => {
            format!("w{worker} restarts with an earlier boot ID")
        }
        Fault::WorkerFlap { worker, for_ms } => {
            format!(
                "two engines answer at the address of w{worker} for {}",
                ms(for_ms)
            )
        }
        Fault::Remove { worker, for_ms } => {
            format!("discovery removes w{worker} for {}", ms(for_ms))
        }
        Fault::Deploy { worker, count, .. } => {
            format!("{} replaced by a deployment", workers(worker, count))
        }
        Fault::Capacity { worker, tokens } => {
            format!("w{worker} reports a capacity of {tokens} tokens")
        }
        Fault::Reset { node, worker } => format!(
            "an operator at {} discards the placements of w{worker}",
            gw(node)
        ),
        Fault::Label {
            node,
            worker,
            is_set,
        } => {
            let verb = if is_set { "sets" } else { "removes" };
            format!("an operator at {} {verb} a label of w{worker}", gw(node))
        }
        Fault::Add { worker } => format!("w{worker} is added"),
        Fault::Drain { worker, .. } => format!("w{worker} is drained"),
        Fault::BlockOwner { worker, for_ms } => {
            format!("an owner cannot reach w{worker} for {for_ms} ms")
        }
        Fault::FreezeOwners { worker, for_ms } => {
            format!("the owners of w{worker} are suspended for {for_ms} ms")
        }
        Fault::Undrain { worker } => format!("the drain of w{worker} ends"),
        Fault::SlowDown { worker, percent } => {
            format!("the steps of w{worker} change by {percent:+} %")
        }
        Fault::Surge { percent } => format!("the load changes by {percent:+} %"),
        Fault::Raise { node, worker } => format!(
            "an operator at {} discards all coverage of w{worker}",
            gw(node)
        ),
        _ => return None,
    })
}

fn partition(cut: Cut) -> String {
    match cut {
        Cut::Split { side } => format!("a partition separates {} from the others", gateways(side)),
        Cut::Isolate { node } => format!("{} is cut off from all others", gw(node)),
        Cut::OneWay { from, to } => format!("no frames from {} reach {}", gw(from), gw(to)),
        Cut::Pair { one, other } => {
            format!("{} and {} are cut off from each other", gw(one), gw(other))
        }
        Cut::Inbound { node } => format!("no frames reach {}", gw(node)),
        Cut::Outbound { node } => format!("no frames from {} arrive", gw(node)),
    }
}

/// Names the gateways of a set of bits.
fn gateways(bits: u64) -> String {
    let names: Vec<String> = (0..64)
        .filter(|node| bits >> node & 1 == 1)
        .map(gw)
        .collect();
    if names.is_empty() {
        "no gateway".to_owned()
    } else {
        names.join(", ")
    }
}

/// Names consecutive workers, with the verb that follows them.
fn workers(first: usize, count: usize) -> String {
    match count {
        1 => format!("w{first} is"),
        _ => format!("w{first}..{} are", first + count - 1),
    }
}

fn offset(by_ms: i64, positive: &str, negative: &str) -> String {
    format!(
        "{} {}",
        ms(by_ms.unsigned_abs()),
        if by_ms < 0 { negative } else { positive }
    )
}

fn ms(ms: u64) -> String {
    time(ms as f64 / 1e3)
}
