//! Merges the problems that gateways have found by themselves: one finding for each kind and subject, however many report it.

use std::collections::BTreeMap;

use covey_mesh::input::Problem;

use super::{Finding, Reporter, SEPARATE, Text};
use crate::incident::IncidentKind;
use crate::secret_problem::SecretProblem;
use crate::text::{list, list_of, model, plural};

/// The reports of one problem.
#[derive(Debug, Default)]
struct Merged<'a> {
    subject: &'a str,
    gateways: Vec<&'a str>,
    names: Vec<&'a str>,
    count: usize,
    detail: &'a str,
    for_ms: u64,
}

impl<'a> Merged<'a> {
    fn add(&mut self, gateway: &'a str, problem: &'a Problem) {
        self.gateways.push(gateway);
        for name in &problem.names {
            if !self.names.contains(&name.as_str()) {
                self.names.push(name);
            }
        }
        self.count = self.count.max(self.names.len()).max(problem.count as usize);
        self.for_ms = self.for_ms.max(problem.for_ms);
        (self.subject, self.detail) = (&problem.subject, &problem.detail);
    }

    fn names(&self) -> String {
        list_of(&self.names, self.count)
    }

    /// Returns words such as "2 workers of model m".
    fn workers(&self) -> String {
        let workers = format!("{} {}", self.count, plural(self.count, "worker", "workers"));
        match self.subject {
            "" | "*" => workers,
            name => format!("{workers} of {}", model(name)),
        }
    }
}

/// Returns the findings. Kinds that this version does not know are left to the gateways that report them.
pub(crate) fn findings(reporters: &[Reporter<'_>]) -> Vec<Finding> {
    let mut merged: BTreeMap<(IncidentKind, &str), Merged<'_>> = BTreeMap::new();
    for reporter in reporters {
        for problem in &reporter.stats.problems {
            if let Ok(kind) = problem.kind.parse() {
                let reports = merged.entry((kind, &problem.subject)).or_default();
                reports.add(reporter.name, problem);
            }
        }
    }
    let mut lookups = merged.iter();
    let lookup = lookups.find(|((kind, _), _)| *kind == IncidentKind::DiscoveryFailed);
    let lookup = lookup.map(|(_, reports)| reports);
    let finding = |((kind, subject), reports): (&(IncidentKind, &str), &Merged<'_>)| {
        let mut text = text(*kind, reports, lookup)?;
        // The other gateways can still have workers.
        if *kind == IncidentKind::NoWorker && reports.gateways.len() < reporters.len() {
            let effect = text.effect.trim_end_matches('.');
            text.effect = format!("{effect} at {}.", list(&reports.gateways));
        }
        let location = location(*kind, reports, reporters.len());
        Some(Finding::new(*kind, subject, location, text).lasting(reports.for_ms))
    };
    merged.iter().filter_map(finding).collect()
}

fn location(kind: IncidentKind, reports: &Merged<'_>, reporters: usize) -> String {
    let gateways = match reports.gateways.len() {
        2 if reporters == 2 => "both gateways".to_owned(),
        count @ 3.. if count == reporters => format!("all {count} gateways"),
        _ => list(&reports.gateways),
    };
    if kind == IncidentKind::SelfCheckFailed {
        format!("{}, at {gateways}", model(reports.subject))
    } else if reports.names.is_empty() {
        gateways
    } else if kind == IncidentKind::Refused {
        // Refused gateways are known only by their addresses. They do not report, so "all gateways" would be wrong.
        let far = plural(reports.count, "the gateway", "the gateways");
        let (addresses, near) = (reports.names(), list(&reports.gateways));
        format!("{far} at {addresses} on one side; {near} on the other")
    } else {
        format!("{}, seen from {gateways}", reports.names())
    }
}

/// Returns `None` for the kinds that gateways do not report. `lookup` is a failed discovery.
fn text(kind: IncidentKind, reports: &Merged<'_>, lookup: Option<&Merged<'_>>) -> Option<Text> {
    let (count, detail) = (reports.count, reports.detail);
    Some(match kind {
        IncidentKind::NoWorker => no_worker(reports, lookup),
        IncidentKind::Refused => refused(reports),
        IncidentKind::DiscoveryFailed => discovery_failed(reports),
        IncidentKind::SecretFiles => secret_files(reports),
        IncidentKind::StateUnusable => state_unusable(reports),
        IncidentKind::NoSeed => Text::new(
            "No other gateway has replied: this one is alone",
            SEPARATE,
            "Check `--mesh-seeds`, whether these gateways run, and whether their UDP ports can be reached.",
        ),
        IncidentKind::MeshThreadStalled => Text::new(
            format!("The mesh thread of a gateway {detail} and was restarted"),
            "No request failed. The gateway routed by load until it had fetched a new replica.",
            "Check whether its machine lacked CPU time or was suspended. A panic is a defect: report it with the log.",
        ),
        IncidentKind::WorkerDown => Text::new(
            format!("{} {} down", reports.workers(), plural(count, "is", "are")),
            "Requests that were there can hang or fail. New ones go to the other workers, which compute their prompts again.",
            "Check the process, the log and the address of the engine. If only some gateways see this, check their network.",
        ),
        IncidentKind::WorkerStalled => Text::new(
            format!("{} stalled: requests make no progress", reports.workers()),
            "Requests that are there hang. New ones go to the other workers.",
            "Check the log of the engine and its GPU, and restart it.",
        ),
        IncidentKind::WorkerDisputed => Text::new(
            "Gateways use the same ID for different workers",
            "This fails no request, but the coverage of these workers is discarded again and again.",
            "Give each ID in `--worker` the same address on all gateways.",
        ),
        IncidentKind::SelfCheckFailed => Text::new(
            format!(
                "The self-check has failed: the engines' KV events do not match the gateway's tokens (requests: {})",
                reports.names()
            ),
            "This fails no request. Routing uses placements. Evictions are not seen.",
            with_doctor(detail),
        ),
        IncidentKind::PredictionsWrong => Text::new(
            format!("Cache hits are predicted wrongly for {}", reports.workers()),
            "This fails no request, but some go to workers that do not have their prompt.",
            with_doctor(detail),
        ),
        IncidentKind::PlacementsLost => Text::new(
            "A gateway has dropped placements of its own requests",
            "No request fails, but no gateway knows that these prompts are cached.",
            "Give the gateway more CPU. Its log shows if the replica has reached a limit instead.",
        ),
        IncidentKind::NameShared => Text::new(
            "Two live gateways have the same name",
            "This fails no request. The dashboard shows only one of the two.",
            "Give each gateway its own `--mesh-name`.",
        ),
        IncidentKind::RequestsFailing
        | IncidentKind::Diverged
        | IncidentKind::Partition
        | IncidentKind::GatewaySilent
        | IncidentKind::PairCut
        | IncidentKind::WrongClock
        | IncidentKind::SettingsDiffer
        | IncidentKind::EventsUnread
        | IncidentKind::Lagging
        | IncidentKind::VersionsDiffer => return None,
    })
}

fn no_worker(reports: &Merged<'_>, lookup: Option<&Merged<'_>>) -> Text {
    const ALL_FAIL: &str = "Every request fails.";
    match (reports.subject, lookup) {
        ("", Some(lookup)) => {
            let Text { what, action, .. } = discovery_failed(lookup);
            Text::new(format!("There is no worker. {what}"), ALL_FAIL, action)
        }
        ("", None) => Text::new(
            "There is no worker: the pool is empty",
            ALL_FAIL,
            "Check the setting `workers`, and whether its services select any pods or addresses.",
        ),
        (name, _) => Text::new(
            format!(
                "No worker is left for {}: {} {} down or stalled",
                model(name),
                reports.count,
                plural(reports.count, "is", "are")
            ),
            format!("Every request for {} fails.", model(name)),
            "Start the engines again, and read their logs. If they run, check the network between gateways and workers.",
        ),
    }
}

fn discovery_failed(reports: &Merged<'_>) -> Text {
    let (service, error) = (reports.subject, reports.detail);
    Text::new(
        format!("Discovery of the workers of {service} has failed: {error}"),
        "The last known workers serve the requests. New workers get none.",
        "Check the name of the service, the DNS or Kubernetes API server, and the permissions (RBAC) of the gateway.",
    )
}

fn state_unusable(reports: &Merged<'_>) -> Text {
    let detail = reports.detail;
    if reports.subject == "save" {
        Text::new(
            format!("A gateway cannot save its replica: {detail}"),
            "This fails no request. If all gateways restart, the coverage and the drains since the last save are lost.",
            "Check the free space and the permissions of `state_dir`.",
        )
    } else {
        Text::new(
            format!("A gateway has ignored its saved replica: {detail}"),
            "This fails no request. If no other gateway had the replica, conversations miss their cache once, and drains are lost.",
            "Check the drains and the added workers with `covey workers list`. The next save replaces the file.",
        )
    }
}

fn secret_files(reports: &Merged<'_>) -> Text {
    // A later version can report other subjects.
    let problem = reports.subject.parse().unwrap_or(SecretProblem::Unusable);
    Text::new(
        problem.what(reports.detail),
        problem.effect(),
        problem.action(),
    )
}

fn refused(reports: &Merged<'_>) -> Text {
    let (cause, action) = match reports.subject {
        "secret" => (
            "their mesh secrets differ",
            "Give all gateways the same `--mesh-secret-file`; they read it again by themselves. In a rotation, go back one step.",
        ),
        "cluster" => (
            "their cluster names differ",
            "Set the same `mesh.cluster` on all gateways, and restart the one that differs.",
        ),
        "clock" => (
            "the date of one machine is wrong",
            "Correct the date and the time synchronization (NTP) of the machines.",
        ),
        "hash_key" => (
            "their hash keys differ",
            "Give all gateways the same `mesh.hash_key_file`, and restart the one that differs. Without this setting, the key is derived from the secret at the start.",
        ),
        "version" => (
            "they have no wire version in common",
            "Upgrade the older gateways, or roll back the newer ones. An upgrade must not skip a wire version.",
        ),
        _ => (
            "the cause is unknown to this version",
            "Read the logs of the gateways.",
        ),
    };
    let detail = match reports.detail {
        "" => String::new(),
        detail => format!(" ({detail})"),
    };
    let what = format!("Gateways refuse each other: {cause}{detail}");
    Text::new(what, SEPARATE, action)
}

/// Turns a remedy into a sentence, and adds where the evidence is.
fn with_doctor(remedy: &str) -> String {
    let mut chars = remedy.trim_end_matches('.').chars();
    let first = chars.next().into_iter().flat_map(char::to_uppercase);
    let sentence: String = first.chain(chars).collect();
    format!("{sentence}. `covey doctor` shows the evidence.")
}
