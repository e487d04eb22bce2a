//! Hand-off: transfers a subscriber's state to another gateway that subscribes to the same engine.
//!
//! The *state* is a model of the engine's cache at a *position*, the sequence number of the next event batch. A
//! subscriber requests a hand-off in three situations:
//!
//! - It has just started, and has no state yet.
//! - It missed batches that the engine can no longer replay ([`GenerationReason::Gap`]).
//! - Another gateway has started a higher generation of the feed ([`GenerationReason::Outrun`]).
//!
//! The *feed* is the replicated sequence of ops that mirrors the engine's events, and one gateway is its *publisher*. A
//! *generation* is a gapless stretch of the feed. Starting a new one is the last resort if no gateway can help.
//!
//! A received state is adopted only if it is newer, and belongs to the same worker and *incarnation* (cache lifetime).
//! A state is *verified* if it is known to describe the connected engine process, and not an earlier one.

use bytes::{Buf as _, BufMut as _};
use covey_crdt::id::{BootId, Incarnation};
use covey_crdt::limits::NAME_BYTES_MAX;
use covey_crdt::stored::Generation;
use covey_crdt::subscriber::Role;
use covey_crdt::time::MonoTime;

use super::super::Malformed;
use super::super::cache::EngineCache;
use super::super::fields::{
    put_count, put_option, put_text, take_bool, take_count, take_option, take_text,
};
use super::buffer::{FINGERPRINTS_MAX, Fingerprints};
use super::generations::overtakes;
use super::replay::RETRY_DELAY_MS;
use super::{GenerationReason, Output, Subscriber, SubscriberEvent};

/// The version of the export format.
const VERSION: u8 = 3;
/// How many recent batch fingerprints (payload hashes) are exported. The receiver compares them with its buffered
/// batches to detect an engine restart.
const EXPORTED_FINGERPRINTS: usize = 256;
/// The exported size of a sequence number and its fingerprint.
const FINGERPRINT_ENTRY_BYTES: usize = 16;
/// How long to wait for another gateway's state.
const HAND_OFF_TIMEOUT_MS: u64 = 2_000;

/// An outstanding request for another gateway's state.
#[derive(Clone, Copy, Debug)]
pub(super) struct HandOff {
    /// The reason for the request, and for the new generation if it fails. `None` if the subscriber has just started.
    reason: Option<GenerationReason>,
    deadline: MonoTime,
    /// When to ask again, after a response without a state.
    retry_at: Option<MonoTime>,
    /// Whether any response has arrived. Until then, the state may be on its way over a slow link.
    is_answered: bool,
}

impl HandOff {
    /// Returns when the request must next be retried or abandoned.
    pub(super) fn next_deadline(&self) -> MonoTime {
        self.retry_at
            .map_or(self.deadline, |retry_at| retry_at.min(self.deadline))
    }
}

/// A state received from another gateway. The fields mirror those of [`Subscriber`].
struct ImportedState {
    incarnation: Incarnation,
    generation: Generation,
    position: u64,
    rank: Option<u32>,
    needs_history: bool,
    fingerprints: Fingerprints,
    cache: EngineCache,
}

impl Subscriber {
    /// Serializes the state for another gateway.
    ///
    /// Returns `None` unless there is a verified state, because the receiver continues from it without asking the
    /// engine. Also returns `None` if a higher generation has made the state obsolete.
    #[must_use]
    pub fn export(&self) -> Option<Vec<u8>> {
        let is_overtaken = self
            .hand_off
            .is_some_and(|hand_off| hand_off.reason == Some(GenerationReason::Outrun));
        if !self.has_state || !self.is_verified || is_overtaken {
            return None;
        }
        let incarnation = self.incarnation.as_ref()?;

        let mut out = vec![VERSION];
        put_text(&mut out, self.config.worker.name());
        out.put_u32_le(self.config.worker.rank().into());

        out.put_u64_le(incarnation.counter);
        put_text(&mut out, incarnation.boot_id.as_str());
        out.put_u32_le(self.generation.counter);
        out.put_u128_le(self.generation.replica_id);
        out.put_u64_le(self.position);
        put_option(&mut out, self.rank.map(u64::from));
        out.put_u8(self.needs_history.into());

        let fingerprints = self.fingerprints.latest(EXPORTED_FINGERPRINTS);
        put_count(&mut out, fingerprints.len());
        for (seq, fingerprint) in fingerprints {
            out.put_u64_le(seq);
            out.put_u64_le(fingerprint);
        }

        self.cache.export(&mut out);
        Some(out)
    }

    /// Parses the output of another gateway's [`Self::export`]. Fails if it is malformed, or has a different format
    /// version or worker.
    fn import(&self, mut bytes: &[u8]) -> Result<ImportedState, Malformed> {
        let input = &mut bytes;

        let worker = &self.config.worker;
        let is_compatible = input.try_get_u8()? == VERSION
            && take_text(input, NAME_BYTES_MAX)? == worker.name()
            && input.try_get_u32_le()? == u32::from(worker.rank());
        if !is_compatible {
            return Err(Malformed);
        }

        let incarnation = take_incarnation(input)?;
        let generation = Generation {
            counter: input.try_get_u32_le()?,
            replica_id: input.try_get_u128_le()?,
        };
        let position = input.try_get_u64_le()?;
        let rank = match take_option(input)? {
            Some(rank) => Some(u32::try_from(rank).map_err(|_| Malformed)?),
            None => None,
        };
        let needs_history = take_bool(input)?;
        let fingerprints = take_fingerprints(input, position)?;
        let cache = self.cache.import(input)?;

        if !input.is_empty() {
            return Err(Malformed);
        }
        Ok(ImportedState {
            incarnation,
            generation,
            position,
            rank,
            needs_history,
            fingerprints,
            cache,
        })
    }

    /// Requests another gateway's state, unless a request is already outstanding. See [`HandOff::reason`].
    pub(super) fn request_hand_off(&mut self, now: MonoTime, reason: Option<GenerationReason>) {
        if self.hand_off.is_none() {
            self.hand_off = Some(HandOff {
                reason,
                deadline: now.plus_ms(HAND_OFF_TIMEOUT_MS),
                retry_at: None,
                is_answered: false,
            });
            self.outputs.push_back(Output::RequestHandOff);
        }
    }

    /// Handles the response to a hand-off request. `state` is `None` if no gateway had a state to offer.
    pub(super) fn on_handed_off(&mut self, now: MonoTime, state: Option<&[u8]>) {
        let Some(mut hand_off) = self.hand_off.take() else {
            return;
        };
        hand_off.is_answered = true;

        let Some(bytes) = state else {
            hand_off.retry_at = Some(now.plus_ms(RETRY_DELAY_MS));
            self.on_hand_off_failed(now, hand_off);
            return;
        };

        match self.import(bytes) {
            Ok(state) if self.should_adopt(&state) => self.adopt(now, state),
            Ok(_) | Err(Malformed) => {
                self.report(SubscriberEvent::HandOffRefused);
                self.on_hand_off_failed(now, hand_off);
            }
        }
    }

    /// Times out or retries the outstanding request, if either is due.
    pub(super) fn on_hand_off_deadline(&mut self, now: MonoTime) {
        if let Some(expired) = self.hand_off.take_if(|hand_off| hand_off.deadline <= now) {
            self.on_hand_off_failed(now, expired);
        }

        if let Some(hand_off) = &mut self.hand_off
            && hand_off.retry_at.is_some_and(|retry_at| retry_at <= now)
        {
            hand_off.retry_at = None;
            self.outputs.push_back(Output::RequestHandOff);
        }
    }

    /// Returns whether a received state is worth adopting: it belongs to the current incarnation, the feed has not
    /// moved past its generation, and it is ahead of the local state.
    fn should_adopt(&self, state: &ImportedState) -> bool {
        let is_same_incarnation = self.incarnation.as_ref() == Some(&state.incarnation);
        let is_overtaken = self
            .current_feed()
            .is_some_and(|feed| overtakes(feed.generation, state.generation));
        let is_ahead = !self.has_state
            || (state.generation, state.position) > (self.generation, self.position);

        is_same_incarnation && !is_overtaken && is_ahead
    }

    /// Replaces the local state with another gateway's, then applies the batches that were buffered in the meantime.
    fn adopt(&mut self, now: MonoTime, state: ImportedState) {
        let moves_backwards = self.has_state && state.position < self.position;

        self.generation = state.generation;
        self.position = state.position;
        self.cache = state.cache;
        self.fingerprints = state.fingerprints;
        self.needs_history = state.needs_history;
        self.rank = self.config.rank.or(state.rank);
        self.has_state = true;
        self.replay = None;

        // Trust the state for now. If it belongs to an earlier engine process, its fingerprints will conflict with the
        // buffered batches, which arrived over the current connection, or with the next periodic replay.
        self.is_verified = self.connection.is_up();

        self.counters.hand_offs += 1;
        self.report(SubscriberEvent::HandedOff {
            position: self.position,
        });

        if moves_backwards {
            // The batches that this subscriber had already consumed must be replayed.
            self.check.expedite(now);
        } else {
            self.check
                .postpone(now, &self.config, self.counters.replays);
        }
        self.apply_buffered(now);
    }

    /// Decides whether to keep waiting or to proceed alone, after a hand-off request timed out or returned no usable
    /// state.
    ///
    /// The publisher must keep the feed moving, so it normally proceeds alone. A standby keeps asking for as long as
    /// the feed includes every batch that it has received, because its own generation would only lose blocks. It also
    /// waits for a transfer in progress: on a saturated link, a new generation would only delay the feed further.
    fn on_hand_off_failed(&mut self, now: MonoTime, hand_off: HandOff) {
        let received_position = self.position.max(self.buffer.end());
        let feed_position = self.feed_position();
        let is_publisher = self.role == Role::Publisher;
        let has_time_left = now < hand_off.deadline;

        if hand_off.reason == Some(GenerationReason::Outrun) {
            // Wait for the full timeout. If gateways responded to a higher generation immediately, they would overtake
            // each other forever.
            if has_time_left {
                self.hand_off = Some(hand_off);
                return;
            }

            // The engine may still have the missing batches. The generations are compared again after the replay.
            let is_feed_ahead = feed_position.is_some_and(|position| position > received_position);
            if is_publisher && is_feed_ahead && self.can_replay() {
                self.resume(now);
                return;
            }
        }

        let is_feed_behind = feed_position.is_none_or(|position| position < received_position);
        if is_publisher || (is_feed_behind && hand_off.is_answered) {
            self.continue_without_hand_off(now, hand_off.reason);
        } else if has_time_left {
            self.hand_off = Some(hand_off);
        } else {
            self.request_hand_off(now, hand_off.reason);
        }
    }

    /// Proceeds without help from another gateway. What that takes depends on the `reason` for the hand-off.
    fn continue_without_hand_off(&mut self, now: MonoTime, reason: Option<GenerationReason>) {
        match reason {
            // Build the initial state from the engine's replay or, failing that, from the live batches.
            None => {
                self.request_replay(now);
                self.start_without_replay(now);
            }
            // The lost batches may have evicted any block, so start an empty generation after the gap.
            Some(GenerationReason::Gap) => {
                self.skip_gaps();
                self.cache.remove_copies();
                let first_buffered = self.buffer.first_seq();
                self.start_generation_at(
                    first_buffered.unwrap_or(self.position),
                    GenerationReason::Gap,
                );

                // A buffered batch comes from the connected process, so it verifies the new position. If the position
                // is still unverified, let the next batch start a new state.
                self.is_verified |= first_buffered.is_some();
                self.has_state = self.is_verified;
                self.apply_buffered(now);
            }
            // The local state is intact, and only needs a higher generation.
            Some(reason) => {
                self.start_generation(reason);
                self.resume(now);
            }
        }
    }

    /// Skips the buffered batches before the last gap, unless an outstanding replay may still fill it. Otherwise, every
    /// gap would cost another replay, hand-off request and generation.
    fn skip_gaps(&mut self) {
        if self.replay.is_some() {
            return;
        }
        let Some(last_missing) = self.buffer.last_gap() else {
            return;
        };

        // The skipped batches are not published. They are applied only so that later blocks can find their parents.
        while let Some(batch) = self.buffer.take_until(last_missing) {
            if batch.rank.is_none() || batch.rank == self.rank {
                self.cache.apply(&batch.events);
            }
        }
    }

    /// Resumes from the local state: applies the buffered batches if the state is verified, and otherwise requests a
    /// replay to verify it.
    fn resume(&mut self, now: MonoTime) {
        if self.is_verified {
            self.apply_buffered(now);
        } else {
            self.request_replay(now);
        }
    }
}

fn take_incarnation(input: &mut &[u8]) -> Result<Incarnation, Malformed> {
    let counter = input.try_get_u64_le()?;
    let boot_id = match take_text(input, NAME_BYTES_MAX)? {
        "" => BootId::removed(),
        text => BootId::new(text).map_err(|_| Malformed)?,
    };
    Ok(Incarnation { counter, boot_id })
}

/// Reads the batch fingerprints, whose sequence numbers must be consecutive and end just before `position`.
fn take_fingerprints(input: &mut &[u8], position: u64) -> Result<Fingerprints, Malformed> {
    let count = take_count(input, FINGERPRINTS_MAX, FINGERPRINT_ENTRY_BYTES)? as u64;
    let first_seq = position.checked_sub(count).ok_or(Malformed)?;

    let mut fingerprints = Fingerprints::default();
    for seq in first_seq..position {
        if input.try_get_u64_le()? != seq {
            return Err(Malformed);
        }
        fingerprints.push(seq, input.try_get_u64_le()?);
    }
    Ok(fingerprints)
}
