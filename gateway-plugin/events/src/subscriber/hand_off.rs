//! Transfers the state of a subscriber to another gateway that reads the same engine.
//!
//! A state is adopted only if it belongs to the same worker and incarnation, and is newer.

use bytes::{Buf as _, BufMut as _};
use covey_crdt::id::{BootId, Incarnation};
use covey_crdt::limits::NAME_BYTES_MAX;
use covey_crdt::stored::Generation;
use covey_mesh::feed::Role;
use covey_mesh::input::MonoTime;

use super::super::Malformed;
use super::super::cache::EngineCache;
use super::super::fields::{
    put_count, put_option, put_text, take_bool, take_count, take_option, take_text,
};
use super::buffer::{PRINTS_MAX, Prints};
use super::replay::RETRY_MS;
use super::{Output, Subscriber, SubscriberEvent, Why};

/// Version of exported states.
const VERSION: u8 = 3;
/// Number of exported hashes of batches. The receiver compares them with its buffered batches.
const PRINTS_EXPORTED: usize = 256;
/// Size of a number and its hash.
const PRINT_BYTES: usize = 16;
/// Maximum time for receiving the state of another gateway, in milliseconds.
const HAND_OFF_MS_MAX: u64 = 2_000;

/// A request for the state of another gateway.
#[derive(Clone, Copy, Debug)]
pub(super) struct HandOff {
    /// Reason for a new generation if no state is received; `None` for the first state.
    why: Option<Why>,
    deadline: MonoTime,
    /// Time at which the request is repeated.
    retry_at: Option<MonoTime>,
}

impl HandOff {
    /// Returns the time of the next action.
    pub(super) fn next(&self) -> MonoTime {
        self.retry_at
            .map_or(self.deadline, |at| at.min(self.deadline))
    }
}

/// A state of another gateway.
struct Imported {
    incarnation: Incarnation,
    generation: Generation,
    position: u64,
    rank: Option<u32>,
    needs_history: bool,
    prints: Prints,
    cache: EngineCache,
}

impl Subscriber {
    /// Returns the state for another gateway. `None` if there is no state, or it may belong to an earlier process of
    /// the engine: the receiver continues it without asking the engine.
    #[must_use]
    pub fn export(&self) -> Option<Vec<u8>> {
        let is_overtaken = self
            .hand_off
            .is_some_and(|hand_off| hand_off.why == Some(Why::Outrun));
        let incarnation = self
            .incarnation
            .as_ref()
            .filter(|_| self.has_state && self.is_verified && !is_overtaken)?;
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
        let prints = self.prints.latest(PRINTS_EXPORTED);
        put_count(&mut out, prints.len());
        for (seq, print) in prints {
            out.put_u64_le(seq);
            out.put_u64_le(print);
        }
        self.cache.export(&mut out);
        Some(out)
    }

    fn import(&self, mut from: &[u8]) -> Result<Imported, Malformed> {
        let from = &mut from;
        let (version, name, rank) = (
            from.try_get_u8()?,
            take_text(from, NAME_BYTES_MAX)?,
            from.try_get_u32_le()?,
        );
        if (version, name, rank)
            != (
                VERSION,
                self.config.worker.name(),
                self.config.worker.rank().into(),
            )
        {
            return Err(Malformed);
        }
        let (counter, boot_id) = (from.try_get_u64_le()?, take_text(from, NAME_BYTES_MAX)?);
        let boot_id = if boot_id.is_empty() {
            BootId::removed()
        } else {
            BootId::new(boot_id).map_err(|_| Malformed)?
        };
        let generation = Generation {
            counter: from.try_get_u32_le()?,
            replica_id: from.try_get_u128_le()?,
        };
        let position = from.try_get_u64_le()?;
        let rank = take_option(from)?
            .map(|rank| u32::try_from(rank).map_err(|_| Malformed))
            .transpose()?;
        let needs_history = take_bool(from)?;
        let mut prints = Prints::default();
        let count = take_count(from, PRINTS_MAX, PRINT_BYTES)? as u64;
        for seq in position.checked_sub(count).ok_or(Malformed)?..position {
            if from.try_get_u64_le()? != seq {
                return Err(Malformed);
            }
            prints.push(seq, from.try_get_u64_le()?);
        }
        let cache = self.cache.import(from)?;
        let incarnation = Incarnation { counter, boot_id };
        let imported = Imported {
            incarnation,
            generation,
            position,
            rank,
            needs_history,
            prints,
            cache,
        };
        if from.is_empty() {
            Ok(imported)
        } else {
            Err(Malformed)
        }
    }

    /// Requests the state of another gateway unless there is a request. `why` is the reason for a new generation if
    /// there is no state.
    pub(super) fn request_state(&mut self, now: MonoTime, why: Option<Why>) {
        if self.hand_off.is_none() {
            self.hand_off = Some(HandOff {
                why,
                deadline: now.plus_ms(HAND_OFF_MS_MAX),
                retry_at: None,
            });
            self.outputs.push_back(Output::AskHandOff);
        }
    }

    pub(super) fn on_handed_off(&mut self, now: MonoTime, state: Option<&[u8]>) {
        let Some(mut hand_off) = self.hand_off.take() else {
            return;
        };
        let Some(state) = state else {
            hand_off.retry_at = Some(now.plus_ms(RETRY_MS));
            return self.continue_without_state(now, hand_off);
        };
        match self.import(state) {
            Ok(state) if self.is_newer(&state) => self.adopt(now, state),
            Ok(_) | Err(Malformed) => {
                self.outputs
                    .push_back(Output::SubscriberEvent(SubscriberEvent::HandOffRefused));
                self.continue_without_state(now, hand_off);
            }
        }
    }

    /// Repeats the request, or ends it at its deadline.
    pub(super) fn on_hand_off_deadline(&mut self, now: MonoTime) {
        if let Some(hand_off) = self.hand_off.take_if(|hand_off| hand_off.deadline <= now) {
            self.continue_without_state(now, hand_off);
        }
        if self
            .hand_off
            .as_mut()
            .is_some_and(|hand_off| hand_off.retry_at.take_if(|at| *at <= now).is_some())
        {
            self.outputs.push_back(Output::AskHandOff);
        }
    }

    /// Returns whether a state belongs to the current incarnation, and is newer than the local state and the replicated
    /// feed.
    fn is_newer(&self, state: &Imported) -> bool {
        let feed = self.current_feed().map(|key| key.generation);
        self.incarnation.as_ref() == Some(&state.incarnation)
            && feed.is_none_or(|generation| generation <= state.generation)
            && (!self.has_state
                || (self.generation, self.position) < (state.generation, state.position))
    }

    fn adopt(&mut self, now: MonoTime, state: Imported) {
        self.counters.hand_offs += 1;
        let lacks_batches = self.has_state && state.position < self.position;
        (self.generation, self.position, self.cache) =
            (state.generation, state.position, state.cache);
        (self.prints, self.needs_history) = (state.prints, state.needs_history);
        self.rank = self.config.rank.or(state.rank);
        // Buffered batches arrived over the current connection, so they show whether the state belongs to this process
        // of the engine. If there are none, the next check shows it.
        (self.has_state, self.is_verified) = (true, self.is_connected);
        self.replay = None;
        self.outputs
            .push_back(Output::SubscriberEvent(SubscriberEvent::HandedOff {
                position: self.position,
            }));
        if lacks_batches {
            self.hurry_check(now);
        } else {
            self.delay_check(now);
        }
        self.apply_buffered(now);
    }

    /// Decides how to continue if no gateway has transferred a state. A publisher starts a generation. Another gateway
    /// repeats its request as long as the replicated feed contains all batches that it has received, because its
    /// generation would only remove blocks.
    fn continue_without_state(&mut self, now: MonoTime, hand_off: HandOff) {
        let (position, feed) = (self.position.max(self.buffer.end()), self.feed_position());
        let (is_publisher, is_early) = (self.role == Role::Publisher, hand_off.deadline > now);
        if hand_off.why == Some(Why::Outrun) && is_early {
            // If several gateways answered a higher generation at once, they would overtake each other without end.
            self.hand_off = Some(hand_off);
        } else if hand_off.why == Some(Why::Outrun)
            && is_publisher
            && self.can_replay()
            && feed > Some(position)
        {
            // The engine may have the missing batches. The generations are compared again after the replay.
            self.continue_state(now);
        } else if is_publisher || feed.is_none_or(|feed| position > feed) {
            self.continue_alone(now, hand_off.why);
        } else if is_early {
            self.hand_off = Some(hand_off);
        } else {
            self.request_state(now, hand_off.why);
        }
    }

    fn continue_alone(&mut self, now: MonoTime, why: Option<Why>) {
        match why {
            None => {
                self.request_replay(now, 0);
                self.start_without_replay(now);
            }
            Some(Why::Gap) => {
                self.skip_gaps();
                self.cache.remove_copies();
                let first = self.buffer.first();
                self.move_to(first.unwrap_or(self.position), Why::Gap);
                // If no batch has arrived since the connection was lost, the next one starts the state.
                self.is_verified |= first.is_some();
                self.has_state = self.is_verified;
                self.apply_buffered(now);
            }
            Some(why) => {
                self.start_generation(why);
                self.continue_state(now);
            }
        }
    }

    /// Skips the buffered batches before the last gap, unless a replay may still fill it. Otherwise each gap would take
    /// a replay, a request for a state and a generation. Only the names of their blocks are kept.
    fn skip_gaps(&mut self) {
        let Some(gap) = self.buffer.last_gap().filter(|_| self.replay.is_none()) else {
            return;
        };
        while let Some(batch) = self.buffer.take_until(gap) {
            if batch.rank.is_none() || batch.rank == self.rank {
                self.cache.apply(&batch.events);
            }
        }
    }

    /// Applies the buffered batches if they belong to the process of the state. Otherwise, a replay shows whether they
    /// do.
    fn continue_state(&mut self, now: MonoTime) {
        if self.is_verified {
            self.apply_buffered(now)
        } else {
            self.request_replay(now, 0)
        }
    }
}
