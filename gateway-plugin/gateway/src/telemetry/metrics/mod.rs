//! Renders the `/metrics` page. Unknown values are omitted rather than reported as 0 (I12).
//!
//! To add a metric that is read at scrape time, write it in the submodule for its subject. Metrics that requests update
//! are declared in [`super::counters`]. In both cases, run `make reference` to update the documentation.

mod driver;
mod feeds;
mod fleet;
mod gateway;
mod incidents;
mod mesh;
mod models;
mod peers;
mod predictions;
mod process;
// Most process metrics exist only on Linux.
#[cfg(all(test, target_os = "linux"))]
mod reference;
mod zones;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use covey::Covey;
use covey_mesh::status::Status;
use covey_status::MeshSnapshot;

use super::counters::{Counters, KeyCounters};
use super::page::{self, Page};
use super::record::Telemetry;
use crate::http::budgets::Budgets;
use crate::http::keys::KeyUsage;
use crate::lifecycle::Lifecycle;

/// The parts of a gateway that one scrape reads.
pub(crate) struct Scrape {
    pub(crate) covey: Arc<Covey>,
    pub(crate) telemetry: Arc<Telemetry>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) budgets: Arc<Budgets>,
    pub(crate) keys: Vec<Arc<KeyUsage>>,
    /// The number of changed settings that take effect only after a restart.
    pub(crate) needs_restart: usize,
    pub(crate) status: Arc<Status>,
    pub(crate) snapshot: Option<Arc<MeshSnapshot>>,
}

/// Returns all metrics as OpenMetrics text.
pub(crate) fn text(scrape: Scrape) -> String {
    page::render(move |page| {
        write_serving(page, &scrape)?;
        write_mesh(page, &scrape)
    })
}

/// Writes the metrics about this gateway, its workers and its requests.
fn write_serving(page: &mut Page<'_>, scrape: &Scrape) -> fmt::Result {
    let router = scrape.covey.router();
    gateway::write(page, &scrape.lifecycle, &scrape.budgets, router)?;
    page.gauge(
        "covey_gateway_last_reload_successful",
        "0 if the latest reload of the settings failed, and otherwise 1",
        page::flag(scrape.telemetry.reload_error.lock().is_none()),
    )?;
    page.gauge(
        "covey_gateway_settings_awaiting_restart",
        "Changed settings that take effect only after a restart",
        scrape.needs_restart as f64,
    )?;
    gateway::workers(page, &scrape.covey)?;

    zones::create_spillover_series(&scrape.telemetry.counters, router);
    Counters::write(page, [([], &*scrape.telemetry.counters)].into_iter())?;
    let tenants = scrape
        .keys
        .iter()
        .map(|key| ([("tenant", &*key.name)], &key.counters));
    KeyCounters::write(page, tenants)?;

    models::requests(page, router, &scrape.telemetry.models)?;
    models::demand(page, router)?;
    predictions::write(page, router)
}

/// Writes the metrics about the mesh: its health, peers, KV event feeds and network traffic.
fn write_mesh(page: &mut Page<'_>, scrape: &Scrape) -> fmt::Result {
    let covey = &scrape.covey;
    let router = covey.router();
    let status_age = covey.mesh().heartbeat_age();

    page.gauge(
        "covey_mesh_enabled",
        "1 if the mesh is enabled, 0 for a standalone gateway",
        page::flag(router.config().mesh.net.is_some()),
    )?;
    mesh::write(page, &scrape.status, status_age, scrape.snapshot.as_deref())?;
    peers::write(page, &scrape.status, &covey.mesh().links(), status_age)?;
    zones::round_trips(page, &scrape.status, status_age)?;

    // The first gateway in the view is this one.
    let view = covey.mesh().view();
    let local_feeds: Vec<_> = view
        .gateways
        .first()
        .into_iter()
        .flat_map(|local| local.feeds.values())
        .map(|feed| (feed.value.role, feed.value.report))
        .collect();
    feeds::write(page, &local_feeds)?;

    mesh::events(page, &router.mesh_events())?;
    if router.config().mesh.state.is_some() {
        driver::saved_state(page, &covey.mesh().saved_state())?;
    }
    driver::write(page, covey.mesh().counters())
}

/// Converts OpenMetrics text to the classic Prometheus format, in which a counter's `HELP` and `TYPE` lines include the
/// `_total` suffix.
///
/// The client library's classic encoder formats `le` labels differently, which would make series depend on the format.
pub(crate) fn to_prometheus_text(open_metrics: &str) -> String {
    let counters: BTreeSet<&str> = open_metrics
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter"))
        .collect();

    let mut out = String::with_capacity(open_metrics.len() + 1_024);
    for line in open_metrics.lines().filter(|line| *line != "# EOF") {
        // Metadata lines have the form `# KEYWORD name ...`.
        if line.starts_with("# ")
            && let Some(name) = line.split(' ').nth(2)
            && counters.contains(name)
        {
            out.push_str(&line.replacen(name, &format!("{name}_total"), 1));
        } else {
            out.push_str(line);
        }
        out.push('\n');
    }
    out
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime, UNIX_EPOCH};

    use covey_mesh::status::{PeerStatus, Phase};

    use super::*;
    use covey_status::{GatewayView, VerdictView};

    fn text(status: &Status, age: Duration, snapshot: Option<MeshSnapshot>) -> String {
        let status = status.clone();
        page::render(move |page| {
            mesh::write(page, &status, age, snapshot.as_ref())?;
            peers::write(page, &status, &[], age)
        })
    }

    fn has(text: &str, sample: &str) -> bool {
        text.lines().any(|line| line.starts_with(sample))
    }

    fn two_equal() -> Status {
        let of = |text: &str| Some(text.to_owned());
        let peer = PeerStatus {
            name: "b".to_owned(),
            replica_id: "bb".to_owned(),
            linked: true,
            last_seen_ms: Some(100),
            phase: Some(Phase::Clean),
            digest: of("d"),
            vector: of("v"),
            lag_ops: Some(0),
            lag_ms: Some(0),
            ..PeerStatus::default()
        };
        let left = PeerStatus {
            name: "c".to_owned(),
            left: true,
            linked: false,
            ..peer.clone()
        };
        Status {
            replica_id: "aa".to_owned(),
            phase: Phase::Clean,
            digest: of("d"),
            vector: "v".to_owned(),
            peers: vec![peer, left],
            ..Status::default()
        }
    }

    /// Returns a snapshot with this age and the verdict `degraded`.
    fn snapshot(ago_ms: u64) -> MeshSnapshot {
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .expect("after 1970")
            .as_millis();
        let verdict = VerdictView {
            state: covey_status::Verdict::Degraded,
            ..VerdictView::default()
        };
        let gateways = [Some(0), Some(1), None].map(|group| GatewayView {
            group,
            ..GatewayView::default()
        });
        let t_ms = u64::try_from(now).expect("in range") - ago_ms;
        MeshSnapshot {
            t_ms,
            verdict,
            gateways: gateways.to_vec(),
            ..MeshSnapshot::default()
        }
    }

    #[test]
    fn the_dashboards_verdict_is_used_unless_it_is_old() {
        let fresh = text(&two_equal(), Duration::ZERO, Some(snapshot(500)));
        for sample in [
            "covey_mesh_verdict{verdict=\"degraded\"} 1",
            "covey_mesh_state_groups 2",
            "covey_incident_active{kind=\"partition\",severity=\"critical\"} 0",
        ] {
            assert!(has(&fresh, sample), "{sample} is not in {fresh}");
        }
        let old = text(&two_equal(), Duration::ZERO, Some(snapshot(4_000)));
        assert!(
            has(&old, "covey_mesh_verdict{verdict=\"unknown\"} 1")
                && !has(&old, "covey_mesh_state_groups"),
            "{old}"
        );
        assert!(!has(&old, "covey_incident_"), "{old}");
        let silent = text(&two_equal(), Duration::from_secs(10), Some(snapshot(0)));
        assert!(has(&silent, "covey_incident_active{"), "{silent}");
        assert!(
            has(&silent, "covey_mesh_verdict{verdict=\"unknown\"} 1"),
            "{silent}"
        );
    }

    #[test]
    fn unknown_values_are_absent() {
        let status = two_equal();
        let mut converged = snapshot(0);
        converged.verdict.state = covey_status::Verdict::Converged;
        let now = text(&status, Duration::ZERO, Some(converged));
        for sample in [
            "covey_mesh_verdict{verdict=\"converged\"} 1",
            "covey_mesh_verdict{verdict=\"unknown\"} 0",
            "covey_mesh_lag_seconds{peer=\"b\"} 0",
            "covey_mesh_peer_linked{peer=\"b\"} 1",
        ] {
            assert!(has(&now, sample), "{sample} is not in {now}");
        }
        for absent in [
            "covey_mesh_clock_ahead",
            "covey_mesh_peer_quic",
            // A gateway does not know how old the ops are that it is missing.
            "covey_mesh_replicated_timestamp_seconds",
        ] {
            assert!(!has(&now, absent), "{absent} is in {now}");
        }
        assert!(
            !now.contains("peer=\"c\""),
            "a gateway that has left has no series: {now}"
        );
        let late = text(&status, Duration::from_secs(10), None);
        assert!(
            has(&late, "covey_mesh_verdict{verdict=\"unknown\"} 1"),
            "{late}"
        );
        assert!(
            !has(&late, "covey_mesh_lag_") && !has(&late, "covey_mesh_state_groups"),
            "{late}"
        );
    }

    #[test]
    fn the_older_format_has_full_names_of_counters_and_equal_samples() {
        let open = "# HELP a_b What.\n# TYPE a_b counter\na_b_total{c=\"a_b\"} 1\n# HELP a Other.\n# TYPE a gauge\na 2\n# EOF\n";
        let classic = to_prometheus_text(open);
        let expected = "# HELP a_b_total What.\n# TYPE a_b_total counter\na_b_total{c=\"a_b\"} 1\n# HELP a Other.\n# TYPE a gauge\na 2\n";
        assert_eq!(classic, expected);
    }
}
