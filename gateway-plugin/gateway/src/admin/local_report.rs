//! Builds the [`RoutingStats`] that this gateway shares with its peers, so that every dashboard can show the whole
//! mesh.
//!
//! The report contains request statistics, the settings that should match across gateways, and local problems, which
//! become incidents. [`covey_status::own`] detects the router's problems. This file adds process-level ones, such as
//! failed service discovery, refused peer connections and mesh thread restarts.

use std::collections::BTreeMap;

use covey_mesh::input::{Problem, RoutingStats, sanitize_text};
use covey_mesh::limits::SEQ_MAX;
use covey_mesh::status::Status;
use covey_mesh_net::{AddressProblem, NetCounters, RefusalCause, SavedState, WireVersions};
use covey_router::{Instant, Outcome};
use covey_status::own::{LocalProblems, RecentIncrease, problem, shared_settings, short_hash};
use covey_status::text::plural;
use covey_status::{
    IncidentKind, KEYS_SETTING, SECRETS_SETTING, SecretProblem, VERSION_SETTING, WORKERS_SETTING,
};
use strum::VariantArray as _;

use crate::config::{ClientProtocol, ConfigError, Service};
use crate::gateway::Gateway;

/// Builds successive reports, and tracks which failure counters increased recently.
#[derive(Debug, Default)]
pub(super) struct LocalReporter {
    pub(super) problems: LocalProblems,
    stalls: RecentIncrease,
    panics: RecentIncrease,
}

impl LocalReporter {
    /// Returns the gateway's current statistics, settings and problems.
    pub(super) fn stats(&mut self, gateway: &Gateway, status: &Status) -> RoutingStats {
        let counters = gateway.counters();
        let net = gateway.mesh().counters();

        let mut problems_found = connectivity_problems(gateway, status);
        problems_found.extend(self.restart_problem(net, gateway.router().clock().now()));
        problems_found.extend(gateway.reloader.rotation.lock().problem());
        problems_found.extend(credential_problem(
            &gateway.reloader.credential_errors.lock(),
        ));
        problems_found.extend(saved_state_problem(&gateway.mesh().saved_state()));
        // A gateway that is being replaced accepts no new clients, but may take an hour to finish its requests.
        if !gateway.lifecycle.is_draining() {
            problems_found.extend(gateway.lifecycle.gate.problem());
        }
        if let Some(error) = &*gateway.telemetry.reload_error.lock() {
            problems_found.push(problem(
                IncidentKind::ReloadFailed,
                "",
                &[],
                error.location(),
            ));
        }

        let failed = discovery_problems(gateway);
        let expects_workers = expects_workers(gateway, &failed);
        problems_found.extend(failed.into_values());
        problems_found.extend(excess_problem(&gateway.services.excess.lock()));

        let setting = |(name, value): (&str, String)| (name.into(), sanitize_text(&value));
        let batches = gateway.telemetry.results.lock().batches(gateway.router());
        RoutingStats {
            measured: counters.measured_requests.get(),
            // Workers can report arbitrary token counts, so clamp the sums to the protocol's limit.
            prompt_tokens: counters.prompt_tokens.get().min(SEQ_MAX),
            predicted_tokens: counters.predicted_tokens.get().min(SEQ_MAX),
            cached_tokens: counters.cached_tokens.get().min(SEQ_MAX),
            in_flight: counters.in_flight(),
            outcomes: Outcome::VARIANTS
                .iter()
                .map(|outcome| {
                    (
                        outcome.name().to_owned(),
                        counters.decisions.get(outcome.name()),
                    )
                })
                .collect(),
            batches,
            settings: settings(gateway).into_iter().map(setting).collect(),
            problems: self
                .problems
                .report(gateway.router(), expects_workers, problems_found),
        }
    }

    /// Returns a problem if the mesh thread was recently restarted after a stall or panic.
    fn restart_problem(&mut self, net: &NetCounters, now: Instant) -> Option<Problem> {
        let has_stalled = self.stalls.update(net.restarts_stalled.get(), now);
        let has_panicked = self.panics.update(net.restarts_panicked.get(), now);

        let cause = if has_panicked { "panicked" } else { "stalled" };
        (has_stalled || has_panicked)
            .then(|| problem(IncidentKind::MeshThreadStalled, "", &[], cause))
    }
}

/// Returns a problem for each service that cannot be looked up, or that leads outside the allowed networks.
fn discovery_problems(gateway: &Gateway) -> BTreeMap<Service, Problem> {
    let kind = IncidentKind::DiscoveryFailed;
    let config = gateway.config();
    let refused = config
        .workers
        .refused_addresses(&gateway.services.found.lock());

    let mut problems = BTreeMap::new();
    for (service, addresses) in refused {
        problems.insert(
            service.clone(),
            problem(kind, &service.name, &addresses, ""),
        );
    }
    // A failed lookup takes precedence, because the refused addresses are then out of date.
    for (service, error) in gateway.services.failed_lookups.current() {
        let failure = problem(kind, &service.name, &[], &error);
        problems.insert(service, failure);
    }
    problems
}

/// Returns a problem if discovery has found engines that exceed the limit of workers.
fn excess_problem(urls: &[String]) -> Option<Problem> {
    (!urls.is_empty()).then(|| problem(IncidentKind::DiscoveryFailed, "", urls, ""))
}

/// Returns a problem if credential files cannot be used.
fn credential_problem(errors: &[ConfigError]) -> Option<Problem> {
    let mut detail = errors.first()?.to_string();
    if errors.len() > 1 {
        detail += &format!(" (and {} more)", errors.len() - 1);
    }
    let subject = SecretProblem::Credential.into();
    Some(problem(IncidentKind::SecretFiles, subject, &[], &detail))
}

/// Returns a problem if the last save failed, or if the state directory has a file that the gateway could not use.
fn saved_state_problem(saved: &SavedState) -> Option<Problem> {
    if let Some(error) = &saved.error {
        return Some(problem(IncidentKind::StateUnusable, "save", &[], error));
    }

    let mut files = saved.needs_attention();
    let first = files.next()?;
    let mut detail = format!("{}, because {}", first.name(), first.reason);
    let other_files = files.count();
    if other_files > 0 {
        detail += &format!(" (and {other_files} more)");
    }
    Some(problem(
        IncidentKind::StateUnusable,
        "restore",
        &[],
        &detail,
    ))
}

/// Returns the settings that gateways of every release compare, as names and short values. [`super::settings`] has the rest.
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
    if config.protocol != ClientProtocol::Embedded {
        settings.push((
            WORKERS_SETTING,
            format!("{} ({hash})", counts.join(" and ")),
        ));
    }

    // An endpoint picker has no API keys, because Envoy handles authentication. An opt-out is no drift.
    let has_opted_out = config.keys.is_empty() && config.allows_unauthenticated;
    if config.protocol == ClientProtocol::Gateway && !has_opted_out {
        settings.push((KEYS_SETTING, gateway.frontend.keys.summary()));
    }

    let version = format!("{} ({})", env!("CARGO_PKG_VERSION"), WireVersions::local());
    settings.push((VERSION_SETTING, version));
    let secrets = gateway.reloader.rotation.lock().fingerprints();
    settings.extend(secrets.map(|fingerprints| (SECRETS_SETTING, fingerprints)));
    settings
}

/// Returns whether having no workers would be a problem, which is the case once discovery has failed or come back empty
/// for every service.
fn expects_workers(gateway: &Gateway, failed: &BTreeMap<Service, Problem>) -> bool {
    let config = gateway.config();
    let found = gateway.services.found.lock();
    let found_no_workers = |service: &Service| {
        failed.contains_key(service) || found.get(service).is_some_and(BTreeMap::is_empty)
    };
    config.workers.services().all(found_no_workers)
}

/// Returns the problems that this gateway has in joining the mesh or connecting to peers.
fn connectivity_problems(gateway: &Gateway, status: &Status) -> Vec<Problem> {
    let mut problems = refusals(gateway);
    if status.is_mesh_full {
        problems.push(problem(IncidentKind::MeshFull, "", &[], ""));
    }

    if status.has_met_no_peer && problems.is_empty() {
        problems.push(problem(IncidentKind::NoSeed, "", &[], ""));
    }

    if status.shares_name {
        problems.push(problem(IncidentKind::NameShared, &status.name, &[], ""));
    }

    // A gateway that has met no peer at all has already reported why.
    let addresses = gateway.mesh().addresses();
    if !addresses.overdue_seeds.is_empty() && !status.has_met_no_peer {
        let seeds = addresses.overdue_seeds.iter().map(ToString::to_string);
        let seeds: Vec<_> = seeds.collect();
        problems.push(problem(IncidentKind::SeedUnreachable, "", &seeds, ""));
    }

    for cause in [AddressProblem::Duplicated, AddressProblem::Unreachable] {
        let affected = addresses
            .peers
            .iter()
            .filter(|peer| peer.problem == Some(cause));
        let affected: Vec<_> = affected
            .map(|peer| format!("{} at {}", peer.name, peer.address))
            .collect();
        if !affected.is_empty() {
            problems.push(problem(
                IncidentKind::WrongAddress,
                cause.name(),
                &affected,
                "",
            ));
        }
    }
    problems
}

/// Groups refused peer connections by cause, and returns one problem per cause with the affected addresses.
fn refusals(gateway: &Gateway) -> Vec<Problem> {
    let mut by_cause: BTreeMap<&str, (Vec<String>, String)> = BTreeMap::new();
    for (address, cause) in gateway.mesh().refusals() {
        let (subject, detail) = match cause {
            RefusalCause::Secret => ("secret", String::new()),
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

    by_cause
        .into_iter()
        .map(|(subject, (addresses, detail))| {
            problem(IncidentKind::Refused, subject, &addresses, &detail)
        })
        .collect()
}
