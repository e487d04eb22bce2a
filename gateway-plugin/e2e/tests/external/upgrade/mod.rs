//! An upgrade from the last release and its rollback, and a secret rotation, with real processes under load.
//!
//! `make check-upgrade` builds the release in `.ci/last-release`, and passes its binary in `COVEY_LAST_RELEASE`.

mod fleet;
mod maintenance;
mod mesh_time;
mod traffic;
mod trial;

use std::path::{Path, PathBuf};

use serde_json::json;

use self::fleet::{Fleet, SECRET, Topology, run};
use self::traffic::key_secret;
use self::trial::{HitRates, Trial};
use crate::kit::*;

const THREE_GATEWAYS: Topology = Topology::Mesh { gateways: 3 };
const STATE_DIR: &str = "state_dir = 'state'";

/// A `covey` binary and its version.
struct Release {
    program: PathBuf,
    version: &'static str,
}

impl Release {
    fn last() -> Self {
        let line = include_str!("../../../../../.ci/last-release");
        let program = std::env::var_os("COVEY_LAST_RELEASE").expect("run `make check-upgrade`");
        Self {
            program: program.into(),
            version: line.split(' ').next().unwrap(),
        }
    }

    fn current() -> Self {
        Self {
            program: binary(),
            version: env!("CARGO_PKG_VERSION"),
        }
    }
}

/// Upgrades a fleet of the last release, and rolls it back. Each release first drains a worker and adds one, which the
/// other release has to keep.
async fn upgrade_and_roll_back(topology: Topology, settings: &[&str]) {
    let (last, current) = (Release::last(), Release::current());
    assert_ne!(
        last.version, current.version,
        "raise the version after a release, so that gateways can tell the two apart"
    );

    let mut fleet = Fleet::start(&last.program, topology, settings).await;
    let undisturbed = HitRates::undisturbed(&fleet).await;

    for (change, from, to) in [("upgrade", &last, &current), ("rollback", &current, &last)] {
        fleet.drain_and_add(&from.program).await;

        let trial = Trial::begin(&fleet, change).await;
        for nth in 0..fleet.gateways.len() {
            assert_eq!(
                fleet.gateways[nth].json("/mesh").await["version"],
                from.version
            );
            fleet.replace(nth, &to.program).await;
            assert_eq!(
                fleet.gateways[nth].json("/mesh").await["version"],
                to.version
            );

            until_rolled_out(&fleet, "versions", nth + 1).await;
            assert_queries_are_answered(&fleet, &format!("{change}-{nth}")).await;
        }
        let rates = trial.end(&fleet, &["versions_differ"]).await;
        rates.assert_close_to(undisturbed);
    }
}

/// Waits until all gateways show that `changed` of them have a new version or new secrets.
async fn until_rolled_out(fleet: &Fleet, subject: &str, changed: usize) {
    let mut sizes = vec![changed, fleet.gateways.len() - changed];
    sizes.retain(|size| *size > 0);
    sizes.sort_unstable();
    fleet.until_groups(subject, &sizes).await;
}

/// Checks that every gateway can list and explain the requests of every other, whatever their releases.
async fn assert_queries_are_answered(fleet: &Fleet, label: &str) {
    let body = json!({"model": "demo", "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 1});
    for (nth, server) in fleet.gateways.iter().enumerate() {
        let id = format!("{label}-{nth}");
        let request = server.post(CHAT).header("x-request-id", &id).json(&body);
        assert_eq!(status_of(request.bearer_auth(key_secret(0))).await, 200);

        for gateway in &fleet.gateways {
            let (status, text) = gateway.get(&format!("/decisions/{id}")).await;
            assert_eq!(status, 200, "{text}");
        }
        assert_eq!(server.json("/api/requests").await["unanswered"], json!([]));
    }
}

/// Without `state_dir`, a new process gets everything from its peers.
#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_upgrade_and_its_rollback_lose_nothing() {
    upgrade_and_roll_back(THREE_GATEWAYS, &[]).await;
}

/// Each new process also merges the file that the other release has saved.
#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_upgrade_with_saved_state_and_its_rollback_lose_nothing() {
    upgrade_and_roll_back(THREE_GATEWAYS, &[STATE_DIR]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_gateway_in_mesh_mode_keeps_its_state_both_ways() {
    upgrade_and_roll_back(Topology::Mesh { gateways: 1 }, &[STATE_DIR]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standalone_gateway_keeps_its_state_both_ways() {
    upgrade_and_roll_back(Topology::Standalone, &[STATE_DIR]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mesh_with_a_derived_hash_key_rotates_its_secret_without_a_loss() {
    let program = binary();
    let mut fleet = Fleet::start(&program, THREE_GATEWAYS, &[]).await;
    let undisturbed = HitRates::undisturbed(&fleet).await;
    fleet.drain_and_add(&program).await;

    let trial = Trial::begin(&fleet, "rotation and restarts").await;
    let links_lost_before = links_lost(&fleet);
    rotate_secret(&fleet, &program).await;
    assert_eq!(
        links_lost(&fleet),
        links_lost_before,
        "a rotation closes no link"
    );

    // Only a restart shows that the files alone still give the same mesh and the same block hashes.
    for nth in 0..fleet.gateways.len() {
        fleet.replace(nth, &program).await;
        fleet.until_groups("secrets", &[fleet.gateways.len()]).await;
    }
    trial.end(&fleet, &[]).await.assert_close_to(undisturbed);

    // To the members, a gateway with the old secret is a stranger, which they log but do not report as an incident.
    let outdated = fleet.start_outsider(&program).await;
    outdated
        .until_page("/mesh", |page| {
            page.contains("Gateways refuse each other: their mesh secrets differ")
        })
        .await;
    for gateway in [&fleet.gateways[0], &outdated] {
        until("the refusal is logged", || {
            gateway.child.log().contains("a different mesh secret")
        })
        .await;
    }
}

/// Takes the three steps of a rotation, each on one gateway after the other.
async fn rotate_secret(fleet: &Fleet, program: &Path) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mesh.secret");
    write_private(&path, SECRET).unwrap();

    for step in ["accept", "present", "revoke"] {
        run(program, &["rotate-secret", step, path.to_str().unwrap()]);
        let text = std::fs::read_to_string(&path).unwrap();

        for (nth, gateway) in fleet.gateways.iter().enumerate() {
            let read = async || gateway.json("/mesh").await["rollout"]["secrets"].take();
            let before = read().await;
            fleet.write_secret_file(nth, &text);

            until_read("the new secrets", read, |secrets| *secrets != before).await;
            until_rolled_out(fleet, "secrets", nth + 1).await;
        }
    }
}

fn links_lost(fleet: &Fleet) -> usize {
    let logs = fleet.gateways.iter().map(|gateway| gateway.child.log());
    logs.map(|log| log.matches("link down").count()).sum()
}
