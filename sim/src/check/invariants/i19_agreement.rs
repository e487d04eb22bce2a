//! I19: within [`AGREEMENT_US`](crate::scenario::AGREEMENT_US) after a fault, the gateways agree again on the workers and on each tenant's usage.

use std::time::Duration;

use covey_crdt::id::BootId;
use covey_router::workers::{Description, Worker};

use super::Violation;

/// The state that a worker has been in for at least [`AGREEMENT_US`](crate::scenario::AGREEMENT_US).
pub(crate) struct WorkerState {
    pub(crate) is_down: bool,
    /// The value that identifies the engine process. If the engine reports none, [`super::i16_restarts`] applies.
    pub(crate) boot_id: Option<BootId>,
    /// The models and limits, unless the gateways take them from their settings.
    pub(crate) description: Option<Description>,
}

impl WorkerState {
    /// Checks that gateway `name`, whose record of the worker is `believed`, knows this state.
    pub(crate) fn check(&self, name: &str, believed: &Worker) -> Option<Violation> {
        let mistake = self.mistake(believed)?;
        let message = format!("{name} wrongly believes that {} {mistake}", believed.id());
        Some(Violation::new("I19", message))
    }

    fn mistake(&self, believed: &Worker) -> Option<String> {
        match (self.is_down, believed.health().is_down()) {
            (true, true) => return None,
            (true, false) => return Some("is up".to_owned()),
            (false, true) => return Some("is down".to_owned()),
            (false, false) => {}
        }

        let boot_id = believed.last_report().map(|report| report.boot_id.clone());
        if let Some(truth) = &self.boot_id
            && boot_id.as_deref() != Some(truth.as_str())
        {
            return Some(format!("has the boot ID {boot_id:?}"));
        }

        let truth = self.description.as_ref()?;
        let description = believed.description();
        let is_correct = description.models == truth.models
            && description.context_tokens == truth.context_tokens
            && description.slots == truth.slots;
        (!is_correct).then(|| format!("has {description:?}"))
    }
}

/// Checks that the gateways agree on one of an idle tenant's token buckets, to within one second's allowance.
/// `refill_times` has the time that the bucket needs to refill at each gateway.
pub(crate) fn check_usage(tenant: u64, refill_times: &[Duration]) -> Option<Violation> {
    let shortest = *refill_times.iter().min()?;
    let longest = *refill_times.iter().max()?;
    let do_agree = longest <= shortest + Duration::from_secs(1);
    let message = format_args!(
        "the gateways disagree on tenant {tenant}'s usage: its bucket refills in {refill_times:.1?}"
    );
    Violation::unless(do_agree, "I19", message)
}
