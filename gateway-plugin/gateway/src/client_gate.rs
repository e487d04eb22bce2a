//! [`ClientGate`] keeps clients out of a proxy that lacks the API keys of its zone. [`KeyCheck`] has the rules.
//!
//! The gate is shut before the client port opens, so no request is served before the decision.

use std::sync::Arc;
use std::time::{Duration, Instant};

use covey::Covey;
use covey_mesh::input::Problem;
use covey_mesh::status::Status;
use covey_mesh::summary::MeshView;
use covey_status::text::list;
use covey_status::{Access, KeyCheck, MeshObservation, Readiness};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{error, info, warn};

use crate::config::{Config, ConfigError};
use crate::http::keys::Keys;

/// How often the peers' reports are read while requests wait for the decision.
const UNDECIDED_PAUSE: Duration = Duration::from_millis(20);
/// How often they are read while the gateway serves. Peers send one report per second.
const SERVING_PAUSE: Duration = Duration::from_secs(1);

/// Applies the decisions of a [`KeyCheck`] to a running gateway.
pub(crate) struct ClientGate {
    covey: Arc<Covey>,
    keys: Arc<Keys>,
    started: Instant,
    /// `None` while the configuration does not [call for a check](Config::needs_key_check).
    check: watch::Sender<Option<KeyCheck>>,
}

impl ClientGate {
    pub(crate) fn new(config: &Config, covey: Arc<Covey>, keys: Arc<Keys>) -> Self {
        let check = config.needs_key_check().then(KeyCheck::default);
        keys.set_locked(check.is_some());

        Self {
            covey,
            keys,
            started: Instant::now(),
            check: watch::Sender::new(check),
        }
    }

    /// Waits until requests can be served or refused. This takes a few seconds at most, and only after a start.
    pub(crate) async fn decided(&self) {
        if self.keys.is_locked() {
            // Box the future, so that other requests do not pay for its size.
            Box::pin(self.until(|access| access != Some(Access::Undecided))).await;
        }
    }

    /// Returns why the gate is shut, or `None` if it is open.
    pub(crate) fn unready(&self) -> Option<Readiness> {
        match self.access()? {
            Access::Undecided => Some(Readiness::AwaitingKeyReports),
            Access::Closed => Some(Readiness::KeysMissing),
            Access::Alone | Access::Open => None,
        }
    }

    /// Returns the problem to report if the zone has keys and this gateway has none.
    pub(crate) fn problem(&self) -> Option<Problem> {
        self.check.borrow().as_ref()?.problem()
    }

    /// Checks that a reload would not shut the gate. Rejecting the reload protects the zone without an outage.
    ///
    /// # Errors
    /// [`ConfigError`] if `new` removes the last key or the opt-out, while peers require keys.
    pub(crate) fn check_reload(&self, new: &Config) -> Result<(), ConfigError> {
        if !new.needs_key_check() || self.access().is_some() {
            return Ok(());
        }

        let view = self.covey.mesh().view();
        let status = self.covey.mesh().status();
        let peers = self.observation(&status, &view).peers_with_keys();
        if peers.is_empty() {
            return Ok(());
        }

        let problem = format!(
            "there are none, but keys are required by {}; keep a key, or set `allow_unauthenticated = true` to serve anyone",
            list(&peers)
        );
        Err(ConfigError::new("keys", problem))
    }

    /// Starts or ends the check after a reload. Call this once the new keys are in effect.
    pub(crate) fn on_reload(&self, config: &Config) {
        let view = self.covey.mesh().view();
        let status = self.covey.mesh().status();

        self.update(|check| {
            if !config.needs_key_check() {
                *check = None;
            } else if check.is_none() {
                *check = Some(KeyCheck::serving(&self.observation(&status, &view)));
            }
        });
    }

    /// Feeds the peers' reports to the check, until the task is aborted.
    pub(crate) async fn watch_peers(self: Arc<Self>) {
        let mesh = self.covey.mesh();

        loop {
            self.until(|access| !matches!(access, None | Some(Access::Closed)))
                .await;

            // An open gateway can stay so for months. It makes do with what the dashboard's snapshots keep cached, until
            // a peer has keys. That peer's age then decides, and a cached view would understate it.
            let mut view = mesh.view();
            let mut status = mesh.status();
            let sees_keys = !self
                .observation(&status, &view)
                .peers_with_keys()
                .is_empty();
            if sees_keys || self.access() != Some(Access::Open) {
                view = mesh.fresh_view().await;
                status = mesh.fresh_status().await;
            }

            self.update(|check| {
                if let Some(check) = check {
                    check.observe(&self.observation(&status, &view));
                }
            });

            if self.access() == Some(Access::Undecided) {
                sleep(UNDECIDED_PAUSE).await;
            } else {
                sleep(SERVING_PAUSE).await;
            }
        }
    }

    fn access(&self) -> Option<Access> {
        self.check.borrow().as_ref().map(KeyCheck::access)
    }

    async fn until(&self, holds: impl Fn(Option<Access>) -> bool) {
        let mut changes = self.check.subscribe();
        let has_happened = |check: &Option<KeyCheck>| holds(check.as_ref().map(KeyCheck::access));

        // The wait cannot fail, because `self` keeps the sender alive.
        drop(changes.wait_for(has_happened).await);
    }

    fn observation<'a>(&self, status: &'a Status, view: &'a MeshView) -> MeshObservation<'a> {
        MeshObservation {
            status,
            view,
            uptime: self.started.elapsed(),
            has_joined: self.covey.has_joined(),
        }
    }

    /// Changes the check. If that changes the decision, locks or unlocks the keys before waking any request.
    fn update(&self, change: impl FnOnce(&mut Option<KeyCheck>)) {
        self.check.send_if_modified(|check| {
            let before = check.as_ref().map(KeyCheck::access);
            change(check);
            let after = check.as_ref().map(KeyCheck::access);
            if after == before {
                return false;
            }

            let is_shut = matches!(after, Some(Access::Undecided | Access::Closed));
            self.keys.set_locked(is_shut);
            if let Some(check) = check {
                log_decision(check);
            }
            true
        });
    }
}

fn log_decision(check: &KeyCheck) {
    match check.access() {
        Access::Undecided => {}
        Access::Alone => warn!(
            "authentication is off, and no seed has answered: serving anyone, unless a peer with API keys appears"
        ),
        Access::Open => {
            info!(
                "authentication is off, and no gateway of this zone has API keys: serving anyone"
            );
        }
        Access::Closed => error!(
            peers = list(check.peers_with_keys()),
            "{}",
            Readiness::KeysMissing.reason()
        ),
    }
}
