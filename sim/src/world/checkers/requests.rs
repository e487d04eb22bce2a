//! [`RequestCheckers`] holds the checkers of the request path, and calls each of them at the right moments. Requests are
//! identified by their `id` in the [`Service`](crate::world::traffic::Service).

use covey_router::Rejection;

use super::audit::{Audit, Audited};
use super::scene::RequestScene;
use super::scheduling::{self, SchedulingChecker};
use super::stability::Stability;
use super::{locality, rejections};
use crate::check::invariants::{Published, RejectedRequest, Violation};
use crate::scenario::Plan;
use crate::workload::{MODEL, RequestForm};
use crate::world::findings::Findings;
use crate::world::meters::Origins;
use crate::world::traffic::Sent;

/// Everything that is known about the true course of the requests.
pub(crate) struct RequestCheckers {
    pub(crate) audit: Audit,
    pub(crate) scheduling: SchedulingChecker,
    pub(crate) stability: Stability,
    /// The requests that routers have rejected, or `None` unless recording is enabled.
    pub(crate) rejections: Option<Vec<RejectedRequest>>,
    /// Where each block was computed, or `None` unless recording is enabled.
    pub(crate) origins: Option<Origins>,
}

impl RequestCheckers {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            audit: Audit::default(),
            scheduling: SchedulingChecker::new(plan),
            stability: Stability::new(plan),
            rejections: None,
            origins: None,
        }
    }

    /// Checks a request that has passed its tenant's rate limits at `gateway`.
    pub(crate) fn on_accepted(
        &mut self,
        scene: RequestScene,
        gateway: usize,
        sent: &Sent,
    ) -> Option<Violation> {
        if !scene.timeline.is_checked() {
            return None;
        }
        self.scheduling
            .on_accepted(scene, &self.stability, gateway, sent)
    }

    /// Checks a request that its router makes wait.
    pub(crate) fn on_wait(&mut self, scene: RequestScene, id: usize) -> Findings {
        let mut findings = Findings::default();
        let is_needless = self.rejections.is_some() && rejections::has_unlimited_worker(scene, id);
        findings.count_if(is_needless, "request-waited-without-stated-slots");

        if let Some(audited) = Audited::new(scene, &self.stability, id) {
            findings.add(self.audit.on_wait(audited));
        }
        findings
    }

    /// Checks a request that its router has rejected.
    pub(crate) fn on_rejection(
        &mut self,
        scene: RequestScene,
        id: usize,
        rejection: &Rejection,
    ) -> Findings {
        if let Some(recorded) = &mut self.rejections {
            recorded.push(rejections::describe(scene, id, rejection));
        }

        let Some(audited) = Audited::new(scene, &self.stability, id) else {
            return Findings::default();
        };
        self.audit.on_rejection(audited, rejection)
    }

    /// Checks a request that has got a worker.
    pub(crate) fn on_grant(
        &mut self,
        scene: RequestScene,
        id: usize,
        worker: usize,
    ) -> Option<Violation> {
        if !scene.timeline.is_checked() {
            return None;
        }
        self.scheduling.on_grant(scene, &self.stability, id, worker)
    }

    /// Records that an engine has accepted a request, and notes the less common kinds of requests.
    pub(crate) fn on_sent(&mut self, scene: RequestScene, id: usize, worker: usize) -> Findings {
        let mut findings = Findings::default();
        if !scene.timeline.is_checked() {
            return findings;
        }
        if let Some(audited) = Audited::new(scene, &self.stability, id) {
            self.audit.on_sent(audited, worker);
        }

        let client = scene.service.client(id);
        findings.count_if(client.bytes_per_token.is_some(), "request-text");
        findings.count_if(!scene.service[id].sent.is_stream, "request-non-streaming");
        findings.count_if(client.model != MODEL, "request-second-pool");
        findings.count_if(client.adapter.is_some(), "request-adapter");
        findings.situations.extend(match client.form {
            RequestForm::Plain => None,
            RequestForm::Sequences(_) => Some("request-sequences"),
            RequestForm::IgnoredSequences(_) => Some("request-ignored-sequences"),
            RequestForm::IgnoredText(_) => Some("request-ignored-text"),
            RequestForm::Computation => Some("request-computation"),
            RequestForm::Failing => Some("request-failing"),
            RequestForm::FailingRepeats(_) => Some("request-failing-repeats"),
            RequestForm::Crashing => Some("request-crashing"),
        });
        findings
    }

    /// Returns what a request's router has published to the mesh, or `None` if the request is not audited.
    pub(crate) fn published(scene: RequestScene, id: usize) -> Option<Published> {
        let router = scene.audited_router(id)?;
        Some(Published {
            placements: router.link().placements(),
            pending: router.pending_prompts().current,
        })
    }

    /// Checks that a request that its worker refused has published nothing to the mesh (I14). `before` is what the router had
    /// published before it selected the worker.
    pub(crate) fn on_refusal(
        scene: RequestScene,
        id: usize,
        before: Option<Published>,
    ) -> Findings {
        let mut findings = Findings::default();
        if let (Some(mut before), Some(after)) = (before, Self::published(scene, id)) {
            // The freed slot may have gone to queued requests, whose prompts are announced at once.
            before.pending += scene.service.woken.lock().len();
            findings.add(before.check_rejected(after, scene.gateway_name(id)));
            findings.situations.push("request-rejected");
        }
        findings
    }

    /// Runs the periodic checks. All woken requests must have collected their reservations.
    pub(crate) fn check_routers(&mut self, scene: RequestScene) -> Findings {
        let mut findings = Findings::from(scheduling::check_workers(scene, &self.stability));
        findings.add(locality::check_owners(scene, &self.stability));
        findings.add(self.scheduling.check_service(scene));
        findings
    }

    /// Runs the check at the end of a run, when the mesh is quiet.
    pub(crate) fn check_usage(&mut self, scene: RequestScene) -> Vec<Violation> {
        self.scheduling.check_usage(scene, &self.stability)
    }
}
