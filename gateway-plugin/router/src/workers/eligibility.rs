//! Decides whether a worker can get a request. Selection, admission, retries and readiness all use [`eligibility`].

use covey_crdt::change::WorkerView;
use covey_prompt::Subset;

use super::drain::Drain;
use super::spec::Role;
use super::worker::{Worker, WorkerNo};
use crate::bits::Bits;

/// What a request needs of its worker. The default is any healthy worker.
#[derive(Clone, Copy, Default)]
pub(crate) struct Needs<'a> {
    /// The workers that have the request's model or adapter.
    pub(crate) serving: Option<&'a Bits>,
    /// [`Role::Both`] stands for all workers that generate responses.
    pub(crate) role: Option<Role>,
    /// Length of the prompt with its output, in tokens.
    pub(crate) context_tokens: u64,
    /// The only worker that can answer, such as the one that has a stored response.
    pub(crate) only: Option<WorkerNo>,
    /// A drained worker that is eligible nevertheless: it has the conversation, and its grace period lasts.
    pub(crate) in_grace: Option<WorkerNo>,
    /// The workers that the driver can reach.
    pub(crate) subset: Option<&'a Subset>,
    /// Workers that have failed this request.
    pub(crate) tried: &'a [WorkerNo],
    /// Whether the request administers the engine, for example to wake it.
    pub(crate) is_administrative: bool,
    /// ID of its client, for which a worker can be ejected.
    pub(crate) tenant: u64,
    /// Whether unhealthy workers are eligible, because no worker is healthy. Health checks can be wrong. Envoy calls
    /// this [panic
    /// mode](https://www.envoyproxy.io/docs/envoy/latest/intro/arch_overview/upstream/load_balancing/panic_threshold).
    pub(crate) ignores_health: bool,
    pub(crate) now_us: u64,
    /// A random number of the request. It selects the share that a readmitted worker gets.
    pub(crate) random: u64,
}

/// Reason why a worker cannot get a request. The names appear in logs and in `covey status`.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
pub enum Ineligible {
    /// It does not have the model or adapter.
    OtherModel,
    /// It computes another part of requests.
    OtherRole,
    /// The driver cannot use it, for example because it is outside Envoy's subset.
    OutsideSubset,
    /// An operator has removed it from the mesh.
    Removed,
    /// It is not ready, or an operator has drained it.
    Drained,
    /// Its engine sleeps.
    Asleep,
    /// The request does not fit its context.
    ContextTooShort,
    /// Health checks or connections fail.
    Down,
    /// It has requests and computes nothing.
    Stalled,
    /// It has failed several requests in a row.
    Ejected,
    /// It has failed this request, or the request is bound to another worker.
    Excluded,
}

/// Returns whether the worker can get a request with these needs. `record` is its record in the replica.
///
/// # Errors
/// The first reason in the order of [`Ineligible`]. So [`Ineligible::Excluded`] means that it is otherwise eligible.
pub(crate) fn eligibility(
    worker: &Worker,
    record: Option<&WorkerView>,
    needs: &Needs<'_>,
) -> Result<(), Ineligible> {
    let reject_if = |is_so: bool, reason: Ineligible| if is_so { Err(reason) } else { Ok(()) };
    reject_if(
        needs
            .serving
            .is_some_and(|serving| !serving.contains(worker.no().0)),
        Ineligible::OtherModel,
    )?;
    let has_role = |role| {
        if role == Role::Both {
            worker.role().generates()
        } else {
            worker.role() == role
        }
    };
    reject_if(!needs.role.is_none_or(has_role), Ineligible::OtherRole)?;
    reject_if(
        needs
            .subset
            .is_some_and(|subset| !subset.allows(&worker.peek_spec().url)),
        Ineligible::OutsideSubset,
    )?;
    reject_if(
        record.is_some_and(|record| record.incarnation.is_removed()),
        Ineligible::Removed,
    )?;
    // A drain waits for the conversations that only this worker can continue.
    let is_drained = worker.is_drained() || record.and_then(Drain::from_record).is_some();
    reject_if(
        is_drained && ![needs.only, needs.in_grace].contains(&Some(worker.no())),
        Ineligible::Drained,
    )?;
    // Also if no other worker is left: a sleeping engine accepts a request and never answers it.
    reject_if(
        worker.health().is_asleep() && !needs.is_administrative,
        Ineligible::Asleep,
    )?;
    reject_if(
        needs.context_tokens > worker.context_tokens(),
        Ineligible::ContextTooShort,
    )?;
    if !needs.ignores_health {
        reject_if(worker.health().is_down(), Ineligible::Down)?;
        reject_if(worker.health().is_stalled(), Ineligible::Stalled)?;
        reject_if(
            !worker
                .ejection
                .admits(needs.tenant, needs.now_us, needs.random ^ worker.id_hash()),
            Ineligible::Ejected,
        )?;
    }
    let is_other = needs.only.is_some_and(|only| only != worker.no());
    reject_if(
        is_other || needs.tried.contains(&worker.no()),
        Ineligible::Excluded,
    )
}
