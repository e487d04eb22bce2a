//! Requests missing batches from the engine.
//!
//! A replay starts with the last batch that was applied, not with the next one: if the engine has the same batch, it
//! did not restart. Engines keep a limited number of batches, so a replay can start later than requested.
//!
//! Each request has a deadline. The engine's side is `_service_replay` in
//! [vLLM](https://github.com/vllm-project/vllm/blob/v0.32.0/vllm/distributed/kv_events.py) and
//! [SGLang](https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/disaggregation/kv_events.py).

use covey_mesh::feed::Role;
use covey_mesh::input::MonoTime;

use super::{Batch, Output, ReplayEnd, Subscriber, SubscriberEvent, Why};

/// Maximum time between two batches of a replay, in milliseconds. An idle engine answers within 100 ms.
const SILENT_MS_MAX: u64 = 2_000;
/// Delay before a failed request for a replay or a state is repeated, in milliseconds.
pub(super) const RETRY_MS: u64 = 300;
/// Number of replays without a new batch after which the engine is considered unable to replay.
const TRIES_MAX: u32 = 3;

/// A request for a replay.
#[derive(Clone, Debug)]
pub(super) struct Replay {
    ask: u64,
    from: u64,
    /// Whether a batch has arrived.
    has_batches: bool,
    /// Whether a batch was applied.
    is_useful: bool,
    /// Position of the replicated feed at the time of the request.
    feed: Option<u64>,
    /// Number of useless replays before.
    tries: u32,
    /// Whether the replay has failed. It is repeated at the deadline.
    has_failed: bool,
    pub(super) deadline: MonoTime,
}

impl Subscriber {
    /// Returns whether the engine has not failed to replay batches.
    pub(super) const fn has_replay(&self) -> bool {
        self.config.has_replay && !self.keeps_no_batches
    }

    pub(super) const fn can_replay(&self) -> bool {
        self.has_replay() && !self.has_given_up
    }

    /// Returns whether an engine with an incarnation is connected.
    pub(super) fn has_engine(&self) -> bool {
        self.is_connected
            && self
                .incarnation
                .as_ref()
                .is_some_and(|incarnation| !incarnation.is_removed())
    }

    /// Requests a first state if an engine is connected.
    pub(super) fn start(&mut self, now: MonoTime) {
        if self.has_state || self.hand_off.is_some() || !self.has_engine() {
            return;
        }
        if self.asks_gateways {
            self.request_state(now, None)
        } else {
            self.request_replay(now, 0)
        }
    }

    /// Starts with the first buffered batch if the engine cannot replay earlier ones.
    pub(super) fn start_without_replay(&mut self, now: MonoTime) {
        let is_idle = self.hand_off.is_none() && self.replay.is_none();
        if is_idle
            && self.has_engine()
            && !self.has_state
            && !self.can_replay()
            && let Some(first) = self.buffer.first()
        {
            self.start_at(first, first == 0);
            self.apply_buffered(now);
        }
    }

    /// Requests a replay unless there is one. `tries` is the number of useless replays before.
    pub(super) fn request_replay(&mut self, now: MonoTime, tries: u32) {
        if self.replay.is_some() || !self.is_connected {
            return;
        }
        if !self.can_replay() {
            return self.give_up(now);
        }
        self.counters.replays += 1;
        let (ask, from) = (
            self.counters.replays,
            if self.has_state {
                self.position.saturating_sub(1)
            } else {
                0
            },
        );
        self.replay = Some(Replay {
            ask,
            from,
            has_batches: false,
            is_useful: false,
            feed: self.feed_position(),
            tries,
            has_failed: false,
            deadline: now.plus_ms(SILENT_MS_MAX),
        });
        self.outputs.push_back(Output::Ask { ask, from });
        self.schedule_check(now);
    }

    /// Requests the batches before the buffered ones.
    pub(super) fn fill_gap(&mut self, now: MonoTime) {
        if !self.has_state || !self.is_verified || self.hand_off.is_some() || self.replay.is_some()
        {
            return;
        }
        if let Some(to) = self.buffer.first() {
            self.counters.gaps += 1;
            self.outputs
                .push_back(Output::SubscriberEvent(SubscriberEvent::Gap {
                    from: self.position,
                    to,
                }));
            self.request_replay(now, 0);
        } else if std::mem::take(&mut self.buffer.has_overflowed) {
            self.request_replay(now, 0);
        }
    }

    pub(super) fn on_replayed(&mut self, now: MonoTime, ask: u64, batch: Batch) {
        let Some(replay) = self.replay.as_mut().filter(|replay| replay.ask == ask) else {
            return;
        };
        (self.proven_at, self.has_replayed) = (now, true);
        replay.deadline = now.plus_ms(SILENT_MS_MAX);
        let (from, is_first) = (
            replay.from,
            !std::mem::replace(&mut replay.has_batches, true),
        );
        if !self.has_state {
            // A replay from 0 shows all batches that the engine has. One from a later position does not.
            self.needs_history = from > 0;
            self.start_at(batch.seq, batch.seq == 0);
        } else if !self.is_verified {
            if batch.seq != from {
                self.keep(now, batch);
                if is_first {
                    self.outputs.push_back(Output::Probe);
                    self.request_state(now, Some(Why::Gap));
                }
                return;
            }
            if self
                .prints
                .of(from)
                .is_some_and(|print| print != batch.print)
            {
                return self.restart(now, Some(batch));
            }
            self.is_verified = true;
        }
        if self.hand_off.is_some() {
            return self.keep(now, batch);
        }
        let before = self.position;
        self.receive(now, batch);
        if let Some(replay) = self.replay.as_mut().filter(|replay| replay.ask == ask) {
            replay.is_useful |= self.position > before;
        }
        self.apply_buffered(now);
    }

    pub(super) fn on_replay_ended(&mut self, now: MonoTime, ask: u64, how: ReplayEnd) {
        let Some(replay) = self
            .replay
            .take_if(|replay| replay.ask == ask && !replay.has_failed)
        else {
            return;
        };
        if how == ReplayEnd::Marked {
            self.proven_at = now;
            self.on_replay_complete(now, &replay);
        } else if replay.is_useful {
            self.request_replay(now, 0);
        } else if replay.tries + 1 >= TRIES_MAX {
            self.give_up(now);
        } else {
            let deadline = now.plus_ms(RETRY_MS);
            self.replay = Some(Replay {
                has_failed: true,
                tries: replay.tries + 1,
                deadline,
                ..replay
            });
        }
    }

    /// Handles the deadline of a replay: the engine was silent, or a failed replay is repeated.
    pub(super) fn on_replay_deadline(&mut self, now: MonoTime) {
        let Some(replay) = self.replay.as_ref().filter(|replay| replay.deadline <= now) else {
            return;
        };
        let (ask, tries) = (replay.ask, replay.tries);
        if replay.has_failed {
            self.replay = None;
            self.request_replay(now, tries);
        } else {
            self.on_replay_ended(now, ask, ReplayEnd::Cut);
        }
    }

    /// Handles the end of a replay that contained all batches of the engine.
    fn on_replay_complete(&mut self, now: MonoTime, replay: &Replay) {
        if self.hand_off.is_some() {
            return;
        }
        if !self.has_state {
            // The engine has published nothing or keeps no batches. The buffered ones show which.
            let first = self.buffer.first().unwrap_or_default();
            self.start_at(first, first == 0);
            return self.apply_buffered(now);
        }
        if !replay.has_batches && replay.from < self.position {
            // The engine does not have the last batch. If it published it over this connection, it keeps none.
            // Otherwise, it restarted.
            if self.has_replayed || !self.is_live {
                return self.restart(now, None);
            }
            self.keeps_no_batches = true;
        }
        if !self.is_verified {
            self.is_verified = true;
            return self.apply_buffered(now);
        }
        if self.buffer.first().is_some() {
            if replay.is_useful {
                self.request_replay(now, 0)
            } else {
                self.request_state(now, Some(Why::Gap))
            }
        } else if self.needs_history && !self.cache.is_complete() {
            self.discard_state();
            self.request_replay(now, 0);
        } else if self.role == Role::Publisher
            && replay.feed.is_some_and(|feed| feed > self.position)
        {
            // The replicated feed was ahead of the engine, so it belongs to another process with the same boot ID.
            self.start_generation(Why::Stranded);
        } else {
            self.fill_gap(now);
            self.check_generation(now);
        }
    }

    /// Continues without replays until the next check.
    fn give_up(&mut self, now: MonoTime) {
        self.replay = None;
        (self.has_given_up, self.needs_history) = (true, self.has_replay());
        if !self.has_state {
            return self.start_without_replay(now);
        }
        if !self.is_verified {
            // The engine may have restarted, so the state cannot be continued.
            self.outputs.push_back(Output::Probe);
            return self.request_state(now, Some(Why::Gap));
        }
        match self.buffer.first() {
            Some(first) if first <= self.position => self.apply_buffered(now),
            Some(_) => self.request_state(now, Some(Why::Gap)),
            None => {}
        }
    }
}
