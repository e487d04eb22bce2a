//! [`OwnReport`]: builds the [`RoutingStats`] that this gateway sends to the others.
//!
//! It adds the settings and problems of the process to those of its router ([`covey_status::own`]): discovery, refusals
//! and the mesh thread.

use std::collections::BTreeMap;

use covey_mesh::input::{Problem, RoutingStats, short_text};
use covey_mesh::limits::SEQ_MAX;
use covey_mesh::status::Status;
use covey_mesh_net::{LinkFailure, NetSnapshot, RefusalCause, SavedState, WireVersions};
use covey_router::Outcome;
use covey_status::own::{OwnProblems, RecentIncrease, problem, shared_settings, short_hash};
use covey_status::text::plural;
use covey_status::{IncidentKind, SECRETS_SETTING, VERSION_SETTING};
use strum::VariantArray as _;

use crate::config::{ClientProtocol, Service};
use crate::gateway::Gateway;

/// The state between two reports.
#[derive(Debug, Default)]
pub(super) struct OwnReport {
    pub(super) problems: OwnProblems,
    stalls: RecentIncrease,
    panics: RecentIncrease,
}

impl OwnReport {
    /// Returns the present results, settings and problems.
    pub(super) fn stats(&mut self, gateway: &Gateway, status: &Status) -> RoutingStats {
        let counters = gateway.counters();
        let net = gateway.mesh().metrics();
        let mut others = links(gateway, status, &net);
        others.extend(self.restart(&net, gateway.router().clock().now_us()));
        others.extend(gateway.reloader.rotation.lock().problem());
        others.extend(state(&gateway.mesh().saved_state()));
        let failed = gateway.services.failed_lookups.current();
        for (service, error) in &failed {
            let kind = IncidentKind::DiscoveryFailed;
            others.push(problem(kind, &service.name, &[], error));
        }
        let expects_workers = expects_workers(gateway, &failed);
        let setting = |(name, value): (&str, String)| (name.into(), short_text(&value));
        let batches = gateway.telemetry.results.lock().batches(gateway.router());
        RoutingStats {
            measured: counters.measured_requests.get(),
            // Workers can report any number.
            prompt_tokens: counters.prompt_tokens.get().min(SEQ_MAX),
            predicted_tokens: counters.predicted_tokens.get().min(SEQ_MAX),
            cached_tokens: counters.cached_tokens.get().min(SEQ_MAX),
            in_flight: counters.in_flight(),
            outcomes: Outcome::VARIANTS
                .iter()
                .map(|of| (of.name().to_owned(), counters.decisions.get(of.name())))
                .collect(),
            batches,
            settings: settings(gateway).into_iter().map(setting).collect(),
            problems: (self.problems).report(gateway.router(), expects_workers, others),
        }
    }

    fn restart(&mut self, net: &NetSnapshot, now_us: u64) -> Option<Problem> {
        let has_stalled = self.stalls.update(net.restarts_stalled, now_us);
        let has_panicked = self.panics.update(net.restarts_panicked, now_us);
        let how = if has_panicked { "panicked" } else { "stalled" };
        (has_stalled || has_panicked)
            .then(|| problem(IncidentKind::MeshThreadStalled, "", &[], how))
    }
}

/// Returns the problem of the saved replica. That of an ignored file ends when a save has replaced it.
fn state(saved: &SavedState) -> Option<Problem> {
    let ignored = saved.ignored.as_ref().filter(|_| saved.saves == 0);
    let failed = saved.error.as_ref().map(|error| ("save", error));
    let (subject, detail) = failed.or(ignored.map(|why| ("restore", why)))?;
    Some(problem(IncidentKind::StateUnusable, subject, &[], detail))
}

fn settings(gateway: &Gateway) -> Vec<(&'static str, String)> {
    let mut settings = shared_settings(&gateway.router().config());
    // Discovered addresses are left out, because gateways learn of them at different times.
    let config = gateway.config();
    let names = config.workers.names();
    let services = config.workers.services().count();
    let counts = [
        (names.len() - services, "worker", "workers"),
        (services, "service", "services"),
    ];
    let counts = counts.into_iter().filter(|(count, ..)| *count > 0);
    let counts: Vec<String> = counts
        .map(|(count, one, many)| format!("{count} {}", plural(count, one, many)))
        .collect();
    let hash = short_hash(&names.join("\n"));
    settings.push(("workers", format!("{} ({hash})", counts.join(" and "))));
    // A picker has no keys: Envoy checks them.
    if config.protocol == ClientProtocol::Gateway {
        settings.push(("keys", gateway.frontend.keys.summary()));
    }
    let version = format!("{} ({})", env!("CARGO_PKG_VERSION"), WireVersions::local());
    settings.push((VERSION_SETTING, version));
    let secrets = gateway.reloader.rotation.lock().fingerprints();
    settings.extend(secrets.map(|fingerprints| (SECRETS_SETTING, fingerprints)));
    settings
}

/// Returns whether a lack of workers is a problem. It is not while the first lookups are still running.
fn expects_workers(gateway: &Gateway, failed: &BTreeMap<Service, String>) -> bool {
    let (config, found) = (gateway.config(), gateway.services.found.lock());
    let has_none = |service: &Service| {
        failed.contains_key(service) || found.get(service).is_some_and(BTreeMap::is_empty)
    };
    config.workers.services().all(has_none)
}

/// Returns the problems between this gateway and the others.
fn links(gateway: &Gateway, status: &Status, net: &NetSnapshot) -> Vec<Problem> {
    let mut problems = refusals(gateway);
    if status.is_mesh_full {
        problems.push(problem(IncidentKind::MeshFull, "", &[], ""));
    }
    // The seeds of a deployment with one replica name only that replica.
    let has_only_itself =
        net.dials > 0 && (net.dials_failed).contains(&(LinkFailure::OwnAddress, net.dials));
    if status.has_met_no_peer && problems.is_empty() && !has_only_itself {
        problems.push(problem(IncidentKind::NoSeed, "", &[], ""));
    }
    if status.shares_name {
        problems.push(problem(IncidentKind::NameShared, &status.name, &[], ""));
    }
    problems
}

/// Returns one problem for each cause of refusals.
fn refusals(gateway: &Gateway) -> Vec<Problem> {
    let mut by_cause: BTreeMap<&str, (Vec<String>, String)> = BTreeMap::new();
    for (address, cause) in gateway.mesh().refusals() {
        let (subject, detail) = match cause {
            RefusalCause::Secret => ("secret", String::new()),
            RefusalCause::Clock => ("clock", String::new()),
            RefusalCause::HashKey => ("hash_key", String::new()),
            RefusalCause::Version(theirs) => {
                let ours = WireVersions::local();
                (
                    "version",
                    format!("{theirs} at {address}, {ours} on the other side"),
                )
            }
            RefusalCause::Cluster(theirs) => {
                let config = gateway.router().config();
                ("cluster", format!("{} and {theirs}", config.mesh.cluster))
            }
        };
        let (addresses, _) = by_cause.entry(subject).or_insert((Vec::new(), detail));
        addresses.push(address.to_string());
    }
    let of = |(subject, (addresses, detail)): (&str, (Vec<String>, String))| {
        problem(IncidentKind::Refused, subject, &addresses, &detail)
    };
    by_cause.into_iter().map(of).collect()
}
