//! [`Trial`]: checks that clients and operators lose nothing while a fleet goes through a change.

use futures_util::future::join_all;

use super::fleet::Fleet;
use super::traffic::{Conversation, Responses, Seen};
use crate::kit::*;

/// With this many paused conversations, a single miss is within [`HIT_LOSS_MAX`], and two are not.
const PAUSED_CONVERSATIONS: usize = 60;
/// A trial lasts at least until the users have sent this many follow-ups.
const FOLLOW_UPS_MIN: usize = 200;
/// How many percentage points of the follow-up hit rate a change may cost.
const HIT_LOSS_MAX: f64 = 2.0;

/// The follow-up hit rates of a trial, in percent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HitRates {
    /// For the conversations that went on during the change.
    active: f64,
    /// For the conversations that began before the change, and continued only after it.
    paused: f64,
}

impl HitRates {
    /// Measures the hit rates of a fleet that does not change.
    pub(crate) async fn undisturbed(fleet: &Fleet) -> Self {
        let rates = Trial::begin(fleet, "no change").await.end(fleet, &[]).await;
        // Otherwise, a change would have nothing to lose.
        assert!(rates.active > 85.0 && rates.paused > 85.0, "{rates:?}");
        rates
    }

    #[track_caller]
    pub(crate) fn assert_close_to(self, undisturbed: Self) {
        assert!(
            self.active >= undisturbed.active - HIT_LOSS_MAX
                && self.paused >= undisturbed.paused - HIT_LOSS_MAX,
            "{self:?}, but {undisturbed:?} without the change"
        );
    }
}

/// The time from just before a change to just after it.
pub(crate) struct Trial {
    change: &'static str,
    paused: Vec<Conversation>,
}

impl Trial {
    /// Sends the first turns of the paused conversations.
    pub(crate) async fn begin(fleet: &Fleet, change: &'static str) -> Self {
        let mut paused: Vec<_> = (0..PAUSED_CONVERSATIONS)
            .map(|number| Conversation::paused(change, number))
            .collect();
        send_all(fleet, &mut paused).await;

        // An earlier drain has moved some conversations, which is not the fault of this change.
        fleet.traffic.seen.lock().responses = Responses::default();
        Self { change, paused }
    }

    /// Continues the paused conversations, and checks that no request has failed and that the operator's commands are
    /// still in effect. `incidents` are those that the change may cause.
    pub(crate) async fn end(mut self, fleet: &Fleet, incidents: &[&str]) -> HitRates {
        // Only the responses from now on show that the added workers are still in use.
        let engines_during = std::mem::take(&mut fleet.traffic.seen.lock().responses.engines);
        send_all(fleet, &mut self.paused).await;
        fleet.until_commands_are_shown().await;
        until(
            "enough follow-ups, and responses from the added workers",
            || {
                let Seen {
                    failures,
                    responses,
                    ..
                } = &*fleet.traffic.seen.lock();
                assert_eq!(*failures, [""; 0]);
                responses.active.count >= FOLLOW_UPS_MIN
                    && responses.engines.is_superset(&fleet.added)
            },
        )
        .await;

        let seen = std::mem::take(&mut *fleet.traffic.seen.lock());
        let rates = HitRates {
            active: seen.responses.active.hit_percent(),
            paused: seen.responses.paused.hit_percent(),
        };
        eprintln!(
            "{}: {} of {} requests failed; {rates:.1?}; drained {:?}; added {:?}; verdicts {:?}; incidents {:?}",
            self.change,
            seen.failures.len(),
            seen.requests,
            fleet.drained,
            fleet.added,
            seen.verdicts,
            seen.incidents
        );

        assert_eq!(seen.failures, [""; 0]);
        for engines in [&engines_during, &seen.responses.engines] {
            assert!(
                engines.is_disjoint(&fleet.drained),
                "{engines:?} got requests"
            );
        }
        assert_healthy(&seen, incidents);
        rates
    }
}

/// Sends one turn of each conversation, a few at a time, so that load balancing does not outweigh the caches.
async fn send_all(fleet: &Fleet, conversations: &mut [Conversation]) {
    for batch in conversations.chunks_mut(2) {
        join_all(batch.iter_mut().map(|it| fleet.traffic.send(it))).await;
    }
}

/// Checks what the monitor has seen.
fn assert_healthy(seen: &Seen, incidents: &[&str]) {
    assert!(seen.readings > 10, "the monitor has stopped");
    assert!(seen.unread_frames.is_empty(), "{:?}", seen.unread_frames);

    // A gateway that has just started has no verdict.
    let harmless = ["converged", "converging", "unknown"];
    for verdict in &seen.verdicts {
        assert!(harmless.contains(&verdict.as_str()), "{verdict}");
    }
    for kind in &seen.incidents {
        assert!(incidents.contains(&kind.as_str()), "{kind}");
    }
}
