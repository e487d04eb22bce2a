//! [`Fleet`]: gateway processes of any release in front of engine models, under constant [`Traffic`].

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use covey_testbed::launch::Settings;
use serde_json::Value;
use tokio::task::JoinSet;

use super::traffic::{KEYS, Traffic};
use crate::kit::*;

/// The mesh secret at the start. The hash key is derived from it.
pub(crate) const SECRET: &str = "the-old-secret-which-has-at-least-32-bytes";
/// The workers in the configuration file.
const LISTED_WORKERS: usize = 6;
/// Further engines, for `covey workers add`.
const SPARE_WORKERS: usize = 2;

/// How the gateways of a fleet are deployed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Topology {
    Standalone,
    Mesh { gateways: usize },
}

/// The processes of a test. Each gateway has its own directory, as if it had its own machine.
pub(crate) struct Fleet {
    pub(crate) traffic: Arc<Traffic>,
    pub(crate) gateways: Vec<Process>,
    /// The workers that an operator has drained, and those that an operator has added.
    pub(crate) drained: BTreeSet<String>,
    pub(crate) added: BTreeSet<String>,
    tasks: JoinSet<()>,
    engines: Vec<Served>,
    mesh: Mesh,
    /// The settings that all gateways share.
    settings: Settings,
    /// Has a secret file for each gateway.
    secrets: tempfile::TempDir,
    _keys: [Secret; KEYS.len()],
}

impl Fleet {
    /// Starts gateways that run `program` with the `extra` settings, and then the traffic.
    pub(crate) async fn start(program: &Path, topology: Topology, extra: &[&str]) -> Self {
        let speed = "--decode-step-ms=5\n--prefill-tokens-per-s=200000\n--cache-tokens=4000000";
        let engines = Served::fleet(LISTED_WORKERS + SPARE_WORKERS, |_| speed.into()).await;

        let keys = KEYS.map(|(byte, _)| secret_of(byte));
        let mut entries = Vec::new();
        for ((name, isolate), Secret { path, .. }) in KEYS.iter().zip(&keys) {
            let name = char::from(*name);
            entries.push(format!(
                "{{ name = '{name}', file = {path:?}, isolate = {isolate} }}"
            ));
        }
        let settings = Served::settings("gateway", &engines[..LISTED_WORKERS]).with(&[
            &format!("keys = [{}]", entries.join(", ")),
            "limits.drain_delay = '1s'",
            "engines.allowed_networks = ['127.0.0.0/8']",
        ]);

        let mut fleet = Self {
            traffic: Traffic::new(Vec::new()),
            gateways: Vec::new(),
            drained: BTreeSet::new(),
            added: BTreeSet::new(),
            tasks: JoinSet::new(),
            engines,
            mesh: Mesh::new().unwrap(),
            settings: settings.with(extra),
            secrets: tempfile::tempdir().unwrap(),
            _keys: keys,
        };
        for settings in fleet.deploy(topology) {
            let gateway = Process::launch(command(program), &settings).await;
            gateway.started().await;
            fleet.gateways.push(gateway);
        }
        fleet
            .until_groups("versions", &[fleet.gateways.len()])
            .await;

        fleet.traffic = Traffic::new(fleet.gateways.iter().map(|it| Api::clone(it)).collect());
        fleet.tasks = fleet.traffic.start();
        fleet
    }

    /// Returns the settings of new gateways. In a mesh, all gateways so far are seeds.
    fn deploy(&self, topology: Topology) -> Vec<Settings> {
        let Topology::Mesh { gateways } = topology else {
            return vec![self.settings.clone()];
        };

        let mut members = Vec::new();
        for nth in self.gateways.len()..self.gateways.len() + gateways {
            self.write_secret_file(nth, SECRET);
            let member = self.mesh.add_member(&format!("g{nth}"));
            let file = self.secrets.path().join(nth.to_string());
            let own_secret = format!("mesh.secret_file = {file:?}");
            members.push(self.settings.clone().with(&[&member, &own_secret]));
        }

        let seeds = Mesh::seeds(&self.mesh.addresses());
        members
            .into_iter()
            .map(|member| member.with(&[&seeds]))
            .collect()
    }

    /// Starts a further member of the mesh, which has the original [`SECRET`] and gets no traffic.
    pub(crate) async fn start_outsider(&self, program: &Path) -> Process {
        let settings = self.deploy(Topology::Mesh { gateways: 1 }).remove(0);
        Process::launch(command(program), &settings).await
    }

    /// Replaces the secret file of a gateway in one step.
    pub(crate) fn write_secret_file(&self, nth: usize, text: &str) {
        write_private(&self.secrets.path().join(nth.to_string()), text).unwrap();
    }

    /// Stops a gateway with SIGTERM while it has requests, and starts `program` in its place.
    pub(crate) async fn replace(&mut self, nth: usize, program: &Path) {
        self.traffic.set_in_service(nth, false);
        let gateway = &mut self.gateways[nth];
        gateway.signal(Signal::TERM);
        assert_eq!(gateway.child.exit_code().await.unwrap(), Some(0));

        gateway.child.replace(command(program)).unwrap();
        gateway.listening().await;
        gateway
            .until_page("/readyz", |page| page.starts_with("ready"))
            .await;
        self.traffic.set_in_service(nth, true);
    }

    /// Drains one more worker and adds another, with the commands of `program`. Waits until all gateways show both.
    pub(crate) async fn drain_and_add(&mut self, program: &Path) {
        let drained = format!("w{}", self.drained.len());
        let spare = LISTED_WORKERS + self.added.len();
        let addition = format!("w{spare}={}", self.engines[spare].engine.url());

        let admin = &self.gateways[0].admin;
        run(
            program,
            &["workers", "drain", &drained, "--wait", "--admin", admin],
        );
        run(program, &["workers", "add", &addition, "--admin", admin]);
        self.drained.insert(drained);
        self.added.insert(format!("w{spare}"));

        self.until_commands_are_shown().await;
    }

    /// Waits until every gateway shows exactly the operator's drains, and shows the added workers as up.
    pub(crate) async fn until_commands_are_shown(&self) {
        for gateway in &self.gateways {
            let read = async || {
                let page = gateway.json("/mesh").await;
                (
                    workers_that_are(&page, "drained"),
                    workers_that_are(&page, "up"),
                )
            };
            until_read(
                "the drained workers, and those that are up",
                read,
                |(drained, up)| *drained == self.drained && up.is_superset(&self.added),
            )
            .await;
        }
    }

    /// Waits until all gateways have converged, and show groups of these sizes, in ascending order, for `versions` or
    /// `secrets`.
    pub(crate) async fn until_groups(&self, subject: &str, sizes: &[usize]) {
        let holds = |page: &Value| {
            let Some(groups) = page["rollout"][subject].as_object() else {
                return false;
            };
            let mut found: Vec<usize> = groups
                .values()
                .map(|names| names.as_array().unwrap().len())
                .collect();
            found.sort_unstable();
            found == sizes && !groups.contains_key("unknown") && page["verdict"] == "converged"
        };

        let what = format!("{subject} in groups of {sizes:?}");
        for gateway in &self.gateways {
            until_read(&what, async || gateway.json("/mesh").await, holds).await;
        }
    }
}

/// Returns the IDs of the workers for which the page `/mesh` sets a flag.
fn workers_that_are(page: &Value, flag: &str) -> BTreeSet<String> {
    let workers = page["workers"].as_array().into_iter().flatten();
    workers
        .filter(|worker| worker[flag] == true)
        .map(|worker| worker["id"].as_str().unwrap().to_owned())
        .collect()
}

pub(super) fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.env_clear();
    command
}

/// Runs a command of `program`, which must succeed, and returns its output.
pub(crate) fn run(program: &Path, arguments: &[&str]) -> String {
    let (code, text, error) = output_of(command(program).args(arguments));
    assert_eq!(code, Some(0), "{arguments:?}: {text}{error}");
    text
}
