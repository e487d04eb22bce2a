//! Describes a simulation [`Plan`] in plain English: its fleet, its background conditions, and its faults in order.
//!
//! A run starts with a *fault phase* of `faults_ms`, during which load and faults are applied. Then everything is
//! repaired, apart from any permanent [`Defect`], and the gateways must converge. A plan identifies gateways (nodes)
//! and workers by index, and they are shown as `gw-0` and `w0`.

use std::fmt::Write as _;

use covey_simulator::check::trace::node_name;
use covey_simulator::scenario::{Cut, Defect, Fault, PathFault, Plan, Zone};

use crate::report::time;

/// The maximum number of faults to list.
const FAULTS_MAX: usize = 30;

/// Returns the timeline for a run that ended at `ended_ms`. Faults scheduled after that time are left out.
pub(super) fn timeline(plan: &Plan, ended_ms: u64) -> String {
    // A plan without clients writes placements (records of cached prompts) directly to the mesh.
    let load = match plan.serving {
        Some(_) => "client requests".to_owned(),
        None => format!("{} placements per minute", plan.ops_per_min),
    };
    let mut text = format!(
        "{} gateways and {} workers, with {load}.\n",
        plan.nodes, plan.workers
    );
    for condition in describe_conditions(plan) {
        let _ = writeln!(text, "{condition}.");
    }
    text.push('\n');

    let mut events: Vec<_> = plan
        .events
        .iter()
        .filter(|event| event.at_ms <= ended_ms)
        .collect();
    events.sort_by_key(|event| event.at_ms);

    text += &entry(0, "the gateways start");
    for event in events.iter().take(FAULTS_MAX) {
        text += &entry(event.at_ms, &describe_fault(event.fault));
    }
    if let Some(first_omitted) = events.get(FAULTS_MAX) {
        let omitted = events.len() - FAULTS_MAX;
        let note = format!("{omitted} more faults follow; use --save FILE to list them all");
        text += &entry(first_omitted.at_ms, &note);
    }

    if plan.faults_ms <= ended_ms {
        text += &entry(
            plan.faults_ms,
            "the load and all faults end, and stopped gateways start",
        );
        for broken in &plan.broken {
            let gateway = node_name(broken.node);
            let defect = describe_defect(broken.defect);
            text += &entry(plan.faults_ms, &format!("except: {gateway} {defect}"));
        }
    }
    text
}

/// Formats one timestamped line.
fn entry(at_ms: u64, description: &str) -> String {
    format!("{:>8.1} s  {description}\n", at_ms as f64 / 1e3)
}

/// Returns a sentence for each condition that lasts for the whole fault phase, such as network delay or clock skew.
fn describe_conditions(plan: &Plan) -> Vec<String> {
    let network = &plan.network;
    let mut delays = format!("The network has {network}");
    if network.break_chance > 0.0 {
        delays += "; connections break at random";
    }
    let mut conditions = vec![delays];
    conditions.extend(plan.zones().iter().map(|zone| describe_zone(plan, zone)));

    if plan.feeds.is_some() {
        conditions.push("The gateways subscribe to the engines' KV events".to_owned());
    }
    if let Some(saves) = plan.saves {
        let interval = format_ms(saves.interval_ms);
        conditions.push(format!("The gateways save their replicas every {interval}"));
    }
    if let Some(queues) = &network.queues {
        let names: Vec<String> = queues.nodes.iter().copied().map(node_name).collect();
        conditions.push(format!(
            "Send queue capacity is reduced on {}",
            names.join(", ")
        ));
    }

    let skew_ms = plan
        .offsets_ms
        .iter()
        .map(|offset| offset.unsigned_abs())
        .max()
        .unwrap_or(0);
    if skew_ms > 0 {
        conditions.push(format!("Clocks are off by up to {}", format_ms(skew_ms)));
    }

    for slow in &plan.slow {
        conditions.push(format!(
            "{} stalls for {} every {}",
            node_name(slow.node),
            format_ms(slow.for_ms),
            format_ms(slow.every_ms)
        ));
    }
    conditions
}

/// Names a zone's gateways and workers, and the zones that it lists.
fn describe_zone(plan: &Plan, zone: &Zone) -> String {
    let mut text = format!("Zone {} has {}", zone.name, zone.gateways);

    let mut first = 0;
    for group in plan.groups() {
        if group.zone.as_ref() == Some(&zone.name) {
            let _ = write!(text, ", w{first}");
            if group.workers > 1 {
                let _ = write!(text, "..{}", first + group.workers - 1);
            }
        }
        first += group.workers;
    }

    if let Some(names) = &zone.lists {
        let _ = write!(text, ", and lists only the workers in {}", names.join(", "));
    }
    text
}

/// Describes a permanent defect, as a phrase that follows the gateway's name.
fn describe_defect(defect: Defect) -> String {
    match defect {
        Defect::Dead => "stays down".to_owned(),
        Defect::Isolated => "is cut off from all others".to_owned(),
        Defect::NoInbound => "receives no frames".to_owned(),
        Defect::NoOutbound => "cannot send frames".to_owned(),
        Defect::Clock { ms } => format!(
            "has a clock that is {}",
            format_offset(ms, "ahead", "behind")
        ),
        Defect::Slow { every_ms, for_ms } => {
            format!(
                "stalls for {} every {}",
                format_ms(for_ms),
                format_ms(every_ms)
            )
        }
    }
}

/// Describes a fault, with its duration if it has one.
fn describe_fault(fault: Fault) -> String {
    let text = describe_network_fault(fault)
        .or_else(|| describe_gateway_fault(fault))
        .or_else(|| describe_worker_fault(fault))
        .or_else(|| describe_path_fault(fault));
    text.unwrap_or_else(|| format!("{fault:?}"))
}

/// Describes a partition or a failure detector error. Returns `None` for other kinds of fault.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "`describe_fault` tries the other kinds"
)]
fn describe_network_fault(fault: Fault) -> Option<String> {
    Some(match fault {
        Fault::Cut { cut, for_ms } => {
            format!("{} for {}", describe_partition(cut), format_ms(for_ms))
        }
        Fault::Degrade { change, for_ms } => format!("{change} for {}", format_ms(for_ms)),
        Fault::Flap { cut, for_ms, .. } => {
            format!(
                "{}, on and off for {}",
                describe_partition(cut),
                format_ms(for_ms)
            )
        }
        Fault::Stagger { nodes, .. } => format!(
            "gateways disconnect and reconnect one after another: {}",
            list_gateways(nodes)
        ),
        Fault::Heal => "all partitions end".to_owned(),

        Fault::Suspect { node, of, for_ms } => {
            format!(
                "{} is wrongly told that {} is down, for {}",
                node_name(node),
                node_name(of),
                format_ms(for_ms)
            )
        }
        Fault::MemberFlap { node, for_ms, .. } => {
            format!(
                "{} is alternately reported as down and up for {}",
                node_name(node),
                format_ms(for_ms)
            )
        }
        Fault::StaleMember { node } => {
            format!("a terminated {} process is reported as up", node_name(node))
        }
        _ => return None,
    })
}

/// Describes a fault in a gateway's process or clock. Returns `None` for other kinds of fault.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "`describe_fault` tries the other kinds"
)]
fn describe_gateway_fault(fault: Fault) -> Option<String> {
    Some(match fault {
        Fault::Crash { node } => format!("{} is killed", node_name(node)),
        Fault::Restart { node } => format!("{} starts, if it is down", node_name(node)),
        Fault::Leave { node } => format!("{} shuts down gracefully", node_name(node)),
        Fault::Pause { node, for_ms } => {
            format!("{} is suspended for {}", node_name(node), format_ms(for_ms))
        }
        Fault::RollingRestart {
            gap_ms: 0, leave, ..
        } => {
            format!(
                "all gateways {} simultaneously, then restart",
                if leave { "shut down" } else { "are killed" }
            )
        }
        Fault::RollingRestart { gap_ms, leave, .. } => {
            let manner = if leave { "gracefully" } else { "after a kill" };
            format!(
                "all gateways restart {manner}, one every {}",
                format_ms(gap_ms)
            )
        }

        Fault::Restore { node, after_ms } => {
            format!(
                "{}'s machine is snapshotted, and restored {} later",
                node_name(node),
                format_ms(after_ms)
            )
        }
        Fault::Clone { node, of } => format!(
            "{} is replaced by a clone of {}",
            node_name(node),
            node_name(of)
        ),
        Fault::SameName { node, of } => {
            format!(
                "{} restarts under the same name as {}",
                node_name(node),
                node_name(of)
            )
        }
        Fault::NewerVersion { node, for_ms } => {
            format!(
                "{} uses a newer wire version for {}",
                node_name(node),
                format_ms(for_ms)
            )
        }

        Fault::Step { node, ms } => format!(
            "{}'s clock jumps {}",
            node_name(node),
            format_offset(ms, "forward", "back")
        ),
        Fault::Freeze { node, for_ms, .. } => {
            format!(
                "{}'s clock freezes for {}",
                node_name(node),
                format_ms(for_ms)
            )
        }
        _ => return None,
    })
}

/// Describes a worker fault, an operator action or a load change. Returns `None` for other kinds of fault.
///
/// A worker's *coverage* is everything the mesh knows about its cache, and its *placements* are the part learned from
/// routed requests. Its *boot ID* identifies the engine process.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "`describe_fault` tries the other kinds"
)]
fn describe_worker_fault(fault: Fault) -> Option<String> {
    Some(match fault {
        Fault::WorkerRestart { worker } => format!("w{worker} restarts with an empty cache"),
        Fault::WorkersDown {
            worker,
            count,
            for_ms,
        } => format!(
            "{} killed for {}",
            workers_with_verb(worker, count),
            format_ms(for_ms)
        ),
        Fault::WorkersPaused {
            worker,
            count,
            for_ms,
        } => format!(
            "{} paused for {}",
            workers_with_verb(worker, count),
            format_ms(for_ms)
        ),
        Fault::MetricsFrozen {
            worker,
            count,
            for_ms,
        } => format!(
            "{} reporting frozen metrics for {}",
            workers_with_verb(worker, count),
            format_ms(for_ms)
        ),
        Fault::MemoryShortage {
            running_max,
            for_ms,
        } => format!(
            "engines crash above {running_max} running requests for {}",
            format_ms(for_ms)
        ),
        Fault::Unsubscribe { node, worker } => format!(
            "{} loses its subscription to w{worker}'s KV events",
            node_name(node)
        ),
        Fault::ListedBy { worker, nodes } => {
            format!("w{worker} is now listed only by {}", list_gateways(nodes))
        }
        Fault::WorkerOldBootId { worker, .. } => {
            format!("w{worker} restarts with an earlier boot ID")
        }
        Fault::WorkerFlap { worker, for_ms } => {
            format!(
                "two engines respond at w{worker}'s address for {}",
                format_ms(for_ms)
            )
        }

        Fault::Remove { worker, for_ms } => {
            format!("discovery removes w{worker} for {}", format_ms(for_ms))
        }
        Fault::Deploy { worker, count, .. } => {
            format!(
                "{} replaced by a deployment",
                workers_with_verb(worker, count)
            )
        }
        Fault::Capacity { worker, tokens } => {
            format!("w{worker} reports a capacity of {tokens} tokens")
        }
        Fault::Add { worker } => format!("w{worker} is added"),
        Fault::Drain { worker, .. } => format!("w{worker} is drained"),
        Fault::BlockOwner { worker, for_ms } => {
            format!("a gateway that probes w{worker} cannot reach it for {for_ms} ms")
        }
        Fault::FreezeOwners { worker, for_ms } => {
            format!("the gateways that probe w{worker} are suspended for {for_ms} ms")
        }
        Fault::Undrain { worker } => format!("w{worker} stops draining"),

        Fault::SlowDown { worker, percent } => {
            format!("w{worker}'s step time changes by {percent:+} %")
        }
        Fault::Surge { percent } => format!("the load changes by {percent:+} %"),
        _ => return describe_command(fault),
    })
}

/// Describes an operator's command about a worker. Returns `None` for other kinds of fault.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "`describe_fault` tries the other kinds"
)]
fn describe_command(fault: Fault) -> Option<String> {
    Some(match fault {
        Fault::Reset { node, worker } => format!(
            "an operator at {} discards w{worker}'s placements",
            node_name(node)
        ),
        Fault::Label {
            node,
            worker,
            is_set,
        } => {
            let verb = if is_set { "sets" } else { "removes" };
            format!(
                "an operator at {} {verb} a label on w{worker}",
                node_name(node)
            )
        }
        Fault::Disable {
            node,
            worker,
            is_set,
        } => {
            let verb = if is_set { "disables" } else { "enables" };
            format!("an operator at {} {verb} w{worker}", node_name(node))
        }
        Fault::Raise { node, worker } => format!(
            "an operator at {} discards all coverage for w{worker}",
            node_name(node)
        ),
        _ => return None,
    })
}

/// Describes a fault between gateways and workers. Returns `None` for other kinds of fault.
fn describe_path_fault(fault: Fault) -> Option<String> {
    let Fault::WorkerPath {
        nodes,
        worker,
        count,
        effect,
        for_ms,
    } = fault
    else {
        return None;
    };

    let behaviour = match effect {
        PathFault::Refused => "refusing connections".to_owned(),
        PathFault::Reset => "resetting connections".to_owned(),
        PathFault::Dropped => "losing all packets".to_owned(),
        PathFault::Forbidden => "answering 403 to requests and probes".to_owned(),
        PathFault::Status(status) => format!("answering {status} to requests"),
    };
    Some(format!(
        "{} {behaviour} from {} for {}",
        workers_with_verb(worker, count),
        list_gateways(nodes),
        format_ms(for_ms)
    ))
}

/// Describes which connections a partition blocks.
fn describe_partition(cut: Cut) -> String {
    match cut {
        Cut::Split { side } => format!(
            "a partition separates {} from the others",
            list_gateways(side)
        ),
        Cut::Isolate { node } => format!("{} is cut off from all others", node_name(node)),
        Cut::Between { .. } | Cut::Directed { .. } => format!("no frames pass {cut}"),
        Cut::OneWay { from, to } => {
            format!("no frames from {} reach {}", node_name(from), node_name(to))
        }
        Cut::Pair { one, other } => {
            format!(
                "{} and {} are cut off from each other",
                node_name(one),
                node_name(other)
            )
        }
        Cut::Inbound { node } => format!("no frames reach {}", node_name(node)),
        Cut::Outbound { node } => format!("no frames from {} arrive", node_name(node)),
    }
}

/// Lists the gateways in a bit set, in which bit `n` stands for gateway `n`.
fn list_gateways(bits: u64) -> String {
    let names: Vec<String> = (0..u64::BITS as usize)
        .filter(|node| (bits >> node) & 1 == 1)
        .map(node_name)
        .collect();
    if names.is_empty() {
        "no gateway".to_owned()
    } else {
        names.join(", ")
    }
}

/// Formats a worker range with a matching verb, such as "w3 is" or "w3..5 are".
fn workers_with_verb(first: usize, count: usize) -> String {
    match count {
        1 => format!("w{first} is"),
        _ => format!("w{first}..{} are", first + count - 1),
    }
}

/// Formats a signed clock offset, using one of two words for its direction.
fn format_offset(offset_ms: i64, positive: &str, negative: &str) -> String {
    let direction = if offset_ms < 0 { negative } else { positive };
    format!("{} {direction}", format_ms(offset_ms.unsigned_abs()))
}

fn format_ms(ms: u64) -> String {
    time(ms as f64 / 1e3)
}
