//! Decides whether a worker can get a request. Selection, admission, retries and readiness all use [`eligibility`].

use covey_crdt::change::WorkerView;
use covey_prompt::Subset;

use super::breaker::Scope;
use super::worker::{Worker, WorkerNo};
use super::zone::ZoneId;
use crate::bits::Bits;
use crate::clock::Instant;
use crate::config::Role;

/// What a request requires of its worker. The default accepts any healthy worker.
#[derive(Clone, Copy, Default)]
pub(crate) struct Needs<'a> {
    /// The workers that have the request's model or adapter.
    pub(crate) serving: Option<&'a Bits>,
    /// The required role. [`Role::Both`] accepts every worker that generates responses.
    pub(crate) role: Option<Role>,
    /// The zone of the request's other worker. KV blocks are not transferred between zones.
    pub(crate) zone: ZoneId,
    /// The context length that the prompt and its output need.
    pub(crate) context_tokens: u64,
    /// The only worker that can answer, such as the one that has a stored response.
    pub(crate) only: Option<WorkerNo>,
    /// A drained worker that is still eligible, because it has the conversation cached and is in its grace period.
    pub(crate) in_grace: Option<WorkerNo>,
    /// The workers to which the caller restricts the request, such as Envoy's endpoint subset.
    pub(crate) subset: Option<&'a Subset>,
    /// Workers that have failed this request.
    pub(crate) tried: &'a [WorkerNo],
    /// Whether remote workers are excluded, because a local one is eligible, and they have failed this request or lack room.
    pub(crate) stays_home: bool,
    /// Whether the request administers the engine, for example to wake it.
    pub(crate) is_administrative: bool,
    /// The tenant's ID. A worker can be ejected for one tenant only.
    pub(crate) tenant: u64,
    pub(crate) tolerance: Tolerance,
    pub(crate) now: Instant,
    /// A random number per request, which decides whether it is in the share of traffic that a readmitted worker gets.
    pub(crate) random: u64,
}

/// Which unhealthy workers a request accepts. Each level applies only if the previous one leaves no worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Tolerance {
    #[default]
    Healthy,
    /// Also stalled and ejected workers. They pass their health checks, so the request may wait for them (I20).
    Alive,
    /// Also workers that are down, because health checks can be wrong. The request does not wait for them. Envoy calls
    /// this [panic
    /// mode](https://www.envoyproxy.io/docs/envoy/latest/intro/arch_overview/upstream/load_balancing/panic_threshold).
    Panic,
}

/// Why a worker cannot get a request. The names appear in logs and in `covey status`.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
pub enum Ineligible {
    /// The worker does not serve the model or adapter.
    OtherModel,
    /// The worker has a different role in prefill/decode disaggregation.
    OtherRole,
    /// The request's prefill worker and decode worker would be in different zones.
    OtherZone,
    /// The caller cannot use the worker, for example because it is outside Envoy's endpoint subset.
    OutsideSubset,
    /// An operator has removed the worker from the mesh.
    Removed,
    /// An operator has disabled the worker.
    Disabled,
    /// The worker is not ready, or an operator has drained it.
    Drained,
    /// The engine is in sleep mode.
    Asleep,
    /// The request exceeds the worker's context length.
    ContextTooShort,
    /// Health checks or connections fail.
    Down,
    /// The worker has requests but makes no progress.
    Stalled,
    /// Outlier detection has ejected the worker because it keeps failing requests.
    Ejected,
    /// The worker has already failed this request, or the request is bound to another worker.
    Excluded,
}

/// Checks whether a worker can get a request with these needs. `record` is the worker's replicated record.
///
/// # Errors
/// Returns the first reason that applies, in the order of [`Ineligible`]'s variants. [`Ineligible::Excluded`] therefore
/// implies that the worker is otherwise eligible.
pub(crate) fn eligibility(
    worker: &Worker,
    record: Option<&WorkerView>,
    needs: &Needs<'_>,
) -> Result<(), Ineligible> {
    let no = worker.no();
    if needs.serving.is_some_and(|serving| !serving.contains(no.0)) {
        return Err(Ineligible::OtherModel);
    }
    if needs.role.is_some_and(|role| !can_act_as(worker, role)) {
        return Err(Ineligible::OtherRole);
    }
    if !needs.zone.matches(worker.zone_id()) {
        return Err(Ineligible::OtherZone);
    }
    if let Some(subset) = needs.subset
        && !subset.allows(worker.id(), &worker.peek_spec().url)
    {
        return Err(Ineligible::OutsideSubset);
    }
    if record.is_some_and(|record| record.incarnation.is_removed()) {
        return Err(Ineligible::Removed);
    }

    // A drained worker still serves the conversations that depend on it.
    let is_drained = worker.is_drained() || worker.operator_drain(record).is_some();
    if is_drained && needs.only != Some(no) && needs.in_grace != Some(no) {
        return Err(if worker.is_disabled() {
            Ineligible::Disabled
        } else {
            Ineligible::Drained
        });
    }

    // This applies even in panic mode, because a sleeping engine accepts a request and never answers it.
    if worker.health().is_asleep() && !needs.is_administrative {
        return Err(Ineligible::Asleep);
    }
    if needs.context_tokens > worker.context_tokens() {
        return Err(Ineligible::ContextTooShort);
    }
    if needs.tolerance != Tolerance::Panic {
        check_health(worker, needs)?;
    }

    let is_bound_elsewhere = needs.only.is_some_and(|only| only != no);
    let is_abroad = needs.stays_home && worker.is_remote();
    if is_bound_elsewhere || is_abroad || needs.tried.contains(&no) {
        return Err(Ineligible::Excluded);
    }
    Ok(())
}

fn can_act_as(worker: &Worker, role: Role) -> bool {
    if role == Role::Both {
        worker.role().generates()
    } else {
        worker.role() == role
    }
}

/// Applies the results of health checks and outlier detection.
fn check_health(worker: &Worker, needs: &Needs<'_>) -> Result<(), Ineligible> {
    if worker.health().is_down() {
        return Err(Ineligible::Down);
    }
    if needs.tolerance == Tolerance::Alive {
        return Ok(());
    }
    if worker.health().is_stalled() {
        return Err(Ineligible::Stalled);
    }

    let random = needs.random ^ worker.id_hash();
    if !worker
        .breaker
        .admits(Scope::Tenant(needs.tenant), needs.now, random)
    {
        return Err(Ineligible::Ejected);
    }
    Ok(())
}
