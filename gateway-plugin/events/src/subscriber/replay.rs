//! Replays: recovers missed event batches from the engine, which retains its most recent ones.
//!
//! The subscriber's *state* is a model of the engine's cache at a *position*, the next batch's sequence number. A
//! replay starts one batch earlier, at the last batch that was applied. If the engine returns the same payload for it,
//! the engine has not restarted, and the state is *verified*. If the engine has already dropped that batch, the replay
//! starts later than requested.
//!
//! Replays time out, and are retried a few times. If they cannot fill a gap, the subscriber asks another gateway to
//! *hand off* its state. As a last resort, it starts a new *generation* of the *feed*, which is the replicated copy of
//! the cache contents.
//!
//! The engine's side is `_service_replay` in
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/distributed/kv_events.py) and
//! [SGLang](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/disaggregation/kv_events.py).

use covey_crdt::subscriber::Role;
use covey_crdt::time::MonoTime;

use super::{Batch, GenerationReason, Output, ReplayEnd, Subscriber, SubscriberEvent};

/// How long to wait for a replay's next message. An idle engine responds within 100 ms.
const REPLAY_TIMEOUT_MS: u64 = 2_000;
/// The delay before retrying a failed replay or hand-off request.
pub(super) const RETRY_DELAY_MS: u64 = 300;
/// Replays are suspended after this many consecutive attempts fail without making progress.
const ATTEMPTS_MAX: u32 = 3;

/// An outstanding replay request.
#[derive(Clone, Debug)]
pub(super) struct Replay {
    /// Distinguishes this request's responses from late responses to earlier requests.
    id: u64,
    /// The first requested sequence number.
    from: u64,
    /// Whether the engine has returned any batch.
    has_batches: bool,
    /// Whether a returned batch has advanced the position.
    has_progress: bool,
    /// The replicated feed's position when the request was sent.
    feed_position: Option<u64>,
    /// How many consecutive attempts have failed without progress.
    failed_attempts: u32,
    /// Whether this attempt has failed, and is waiting to be retried at `deadline`.
    awaits_retry: bool,
    pub(super) deadline: MonoTime,
}

impl Subscriber {
    /// Returns whether the engine has a replay endpoint and, as far as is known, retains batches.
    pub(super) const fn supports_replay(&self) -> bool {
        self.config.has_replay && !self.retains_no_batches
    }

    /// Returns whether replays are supported and not currently suspended.
    pub(super) const fn can_replay(&self) -> bool {
        self.supports_replay() && !self.is_replay_suspended
    }

    /// Returns whether the engine is connected, and the mesh knows its worker and has not removed it.
    pub(super) fn has_engine(&self) -> bool {
        self.connection.is_up()
            && self
                .incarnation
                .as_ref()
                .is_some_and(|incarnation| !incarnation.is_removed())
    }

    /// Requests the initial state from another gateway or from the engine, once the engine is connected.
    pub(super) fn bootstrap(&mut self, now: MonoTime) {
        if self.has_state || self.hand_off.is_some() || !self.has_engine() {
            return;
        }

        if self.bootstraps_from_peers {
            self.request_hand_off(now, None);
        } else {
            self.request_replay(now);
        }
    }

    /// Initializes the state at the first buffered batch, if there is no way to obtain the earlier batches.
    pub(super) fn start_without_replay(&mut self, now: MonoTime) {
        if self.has_state || !self.has_engine() {
            return;
        }
        if self.hand_off.is_some() || self.replay.is_some() || self.can_replay() {
            return;
        }

        if let Some(first_buffered) = self.buffer.first_seq() {
            self.start_at(first_buffered);
            self.apply_buffered(now);
        }
    }

    /// Requests a replay, unless one is already outstanding or the engine is disconnected.
    pub(super) fn request_replay(&mut self, now: MonoTime) {
        self.attempt_replay(now, 0);
    }

    /// Like [`Self::request_replay`], but carries over the number of attempts that have already failed.
    fn attempt_replay(&mut self, now: MonoTime, failed_attempts: u32) {
        if self.replay.is_some() || !self.connection.is_up() {
            return;
        }
        if !self.can_replay() {
            self.continue_without_replay(now);
            return;
        }

        self.counters.replays += 1;
        let id = self.counters.replays;

        // Include the last applied batch, whose payload shows whether the engine has restarted.
        let from = if self.has_state {
            self.position.saturating_sub(1)
        } else {
            0
        };

        self.replay = Some(Replay {
            id,
            from,
            has_batches: false,
            has_progress: false,
            feed_position: self.feed_position(),
            failed_attempts,
            awaits_retry: false,
            deadline: now.plus_ms(REPLAY_TIMEOUT_MS),
        });
        self.outputs.push_back(Output::RequestReplay {
            request_id: id,
            from,
        });
        self.check.restart(now, &self.config, self.counters.replays);
    }

    /// Requests a replay if batches are known to be missing, either before the buffered ones or because the buffer
    /// overflowed. Does nothing while another recovery is in progress.
    pub(super) fn fill_gap(&mut self, now: MonoTime) {
        let is_recovering = self.hand_off.is_some() || self.replay.is_some();
        if !self.has_state || !self.is_verified || is_recovering {
            return;
        }

        if let Some(first_buffered) = self.buffer.first_seq() {
            self.counters.gaps += 1;
            self.report(SubscriberEvent::Gap {
                from: self.position,
                to: first_buffered,
            });
            self.request_replay(now);
        } else if self.buffer.has_overflowed {
            self.buffer.has_overflowed = false;
            self.request_replay(now);
        }
    }

    /// Handles one batch from replay `request_id`. If necessary, the batch first initializes or verifies the
    /// state.
    pub(super) fn on_replayed(&mut self, now: MonoTime, request_id: u64, batch: Batch) {
        let Some(replay) = self
            .replay
            .as_mut()
            .filter(|replay| replay.id == request_id)
        else {
            return;
        };
        let requested_seq = replay.from;
        let is_first_batch = !replay.has_batches;
        replay.has_batches = true;
        replay.deadline = now.plus_ms(REPLAY_TIMEOUT_MS);
        self.connection.on_response(now);
        self.has_replayed = true;

        if !self.has_state {
            // Only a replay from 0 is certain to include all batches that the engine retains.
            self.needs_history = requested_seq > 0;
            self.start_at(batch.seq);
        } else if !self.is_verified {
            if batch.seq != requested_seq {
                // The engine no longer has the batch that would verify the state. Check for a restart by probing, and
                // ask another gateway to bridge the gap.
                self.buffer_batch(now, batch);
                if is_first_batch {
                    self.outputs.push_back(Output::Probe);
                    self.request_hand_off(now, Some(GenerationReason::Gap));
                }
                return;
            }
            if self.fingerprints.conflicts_with(&batch) {
                self.on_engine_restart(now, Some(batch));
                return;
            }
            self.is_verified = true;
        }

        // A hand-off may be about to replace the state, so save the batch until then.
        if self.hand_off.is_some() {
            self.buffer_batch(now, batch);
            return;
        }

        let old_position = self.position;
        self.receive(now, batch);

        // Look the replay up again, because the batch may have revealed a restart and triggered a new request.
        if let Some(replay) = self
            .replay
            .as_mut()
            .filter(|replay| replay.id == request_id)
        {
            replay.has_progress |= self.position > old_position;
        }
        self.apply_buffered(now);
    }

    /// Handles the end of the replay with this `request_id`.
    ///
    /// An interrupted replay is retried immediately if it made progress. Otherwise, it is retried after a delay, until
    /// [`ATTEMPTS_MAX`] attempts have failed.
    pub(super) fn on_replay_ended(&mut self, now: MonoTime, request_id: u64, outcome: ReplayEnd) {
        let Some(mut replay) = self
            .replay
            .take_if(|replay| replay.id == request_id && !replay.awaits_retry)
        else {
            return;
        };

        if outcome == ReplayEnd::Complete {
            self.connection.on_response(now);
            self.on_replay_complete(now, &replay);
            return;
        }
        if replay.has_progress {
            self.request_replay(now);
            return;
        }

        replay.failed_attempts += 1;
        if replay.failed_attempts >= ATTEMPTS_MAX {
            self.continue_without_replay(now);
        } else {
            replay.awaits_retry = true;
            replay.deadline = now.plus_ms(RETRY_DELAY_MS);
            self.replay = Some(replay);
        }
    }

    /// Retries a failed replay or times out a silent one, if its deadline has passed.
    pub(super) fn on_replay_deadline(&mut self, now: MonoTime) {
        let Some(replay) = self.replay.as_ref().filter(|replay| replay.deadline <= now) else {
            return;
        };

        if replay.awaits_retry {
            let failed_attempts = replay.failed_attempts;
            self.replay = None;
            self.attempt_replay(now, failed_attempts);
        } else {
            self.on_replay_ended(now, replay.id, ReplayEnd::Interrupted);
        }
    }

    /// Handles a replay that ran to completion. The engine has sent everything that it retains, so even an empty replay
    /// says something about the engine.
    fn on_replay_complete(&mut self, now: MonoTime, replay: &Replay) {
        // The outcome of the hand-off decides how to continue.
        if self.hand_off.is_some() {
            return;
        }

        if !self.has_state {
            // Either the engine has published nothing yet, or it retains no batches. Start at the first live batch, if
            // there is one.
            self.start_at(self.buffer.first_seq().unwrap_or(0));
            self.apply_buffered(now);
            return;
        }

        let lacks_applied_batch = !replay.has_batches && replay.from < self.position;
        if lacks_applied_batch {
            // If the engine sent that batch over the current connection and has never replayed anything, it simply
            // retains no batches. In any other case, it must have restarted.
            if self.has_replayed || !self.has_live_batch {
                self.on_engine_restart(now, None);
                return;
            }
            self.retains_no_batches = true;
        }

        if self.is_verified {
            self.continue_after_replay(now, replay);
        } else {
            // The replay showed no sign of a restart.
            self.is_verified = true;
            self.apply_buffered(now);
        }
    }

    /// Chooses the next recovery step, if any, for a verified state after a complete replay.
    fn continue_after_replay(&mut self, now: MonoTime, replay: &Replay) {
        // Batches that are still buffered lie beyond a gap. Keep asking the engine only as long as that helps.
        if self.buffer.first_seq().is_some() {
            if replay.has_progress {
                self.request_replay(now);
            } else {
                self.request_hand_off(now, Some(GenerationReason::Gap));
            }
            return;
        }

        // Replays work again, so rebuild the incomplete state from the engine's full history.
        if self.needs_history && !self.cache.is_complete() {
            self.discard_state();
            self.request_replay(now);
            return;
        }

        // A feed that is ahead of the engine itself must come from another process with the same boot ID. The
        // publishing gateway replaces it.
        let is_feed_ahead = replay
            .feed_position
            .is_some_and(|feed_position| feed_position > self.position);
        if self.role == Role::Publisher && is_feed_ahead {
            self.start_generation(GenerationReason::Stranded);
            return;
        }

        self.fill_gap(now);
        self.check_generation(now);
    }

    /// Suspends replays until the next periodic check, and falls back to live batches or a hand-off.
    fn continue_without_replay(&mut self, now: MonoTime) {
        self.replay = None;
        self.is_replay_suspended = true;
        self.needs_history = self.supports_replay();

        if !self.has_state {
            self.start_without_replay(now);
            return;
        }
        if !self.is_verified {
            // Without a replay, a restart cannot be ruled out, so the state is unsafe to continue from.
            self.outputs.push_back(Output::Probe);
            self.request_hand_off(now, Some(GenerationReason::Gap));
            return;
        }

        match self.buffer.first_seq() {
            Some(first_buffered) if first_buffered <= self.position => self.apply_buffered(now),
            Some(_) => self.request_hand_off(now, Some(GenerationReason::Gap)),
            None => {}
        }
    }
}
