//! An engine, two intakes with faulty connections to it, and the replica that contains their ops.
//!
//! After each step: a subscriber in the phase exact equals the engine at its position, and ops with equal keys are
//! equal.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use covey_crdt::hash::{BlockHash, HashKey};
use covey_crdt::id::{BootId, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::replica::Replica;
use covey_crdt::stored::{FeedState, StoredKey};

use super::super::*;
use super::engine::Process;
use crate::Event;

/// End of a replay.
#[derive(Clone, Copy, Debug)]
pub(super) enum Ends {
    Marked,
    Cut,
    Silent,
}

/// A step of the test. `Step` computes blocks of a prompt or removes the last one. `to` and `by` are intakes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    Step {
        prompt: usize,
        blocks: usize,
        keeps: bool,
    },
    Clear,
    Deliver {
        to: usize,
        count: usize,
    },
    Lose {
        to: usize,
    },
    Double {
        to: usize,
    },
    Swap {
        to: usize,
    },
    Cut {
        to: usize,
    },
    Restart,
    Replay {
        to: usize,
        count: usize,
        ends: Ends,
    },
    HandOff {
        to: usize,
        has: bool,
    },
    Tick {
        ms: u64,
    },
    Raise,
    Probe,
    Publish {
        by: usize,
    },
}

struct Side {
    subscriber: Subscriber,
    wire: VecDeque<Batch>,
    ask: Option<(u64, u64)>,
    requests_state: bool,
    subscriber_events: Vec<SubscriberEvent>,
    resets: usize,
}

pub(super) struct World {
    now: MonoTime,
    keeps: usize,
    processes: Vec<Process>,
    incarnation: Incarnation,
    sides: Vec<Side>,
    ops: BTreeMap<StoredKey, StoredOp>,
    replica: Replica,
}

pub(super) fn config(replica_id: u128) -> SubscriberConfig {
    SubscriberConfig {
        worker: WorkerId::new("http://engine:8000", 0).expect("a name"),
        model: ModelName::new("m").expect("a name"),
        key: HashKey::ZERO,
        replica_id: ReplicaId(replica_id),
        rank: None,
        has_replay: true,
    }
}

impl World {
    pub(super) fn new(keeps: usize) -> Self {
        let side = |replica_id| Side {
            subscriber: Subscriber::new(config(replica_id)),
            wire: VecDeque::new(),
            ask: None,
            requests_state: false,
            subscriber_events: Vec::new(),
            resets: 0,
        };
        let process = Process::new(0);
        let incarnation = Incarnation {
            counter: 1,
            boot_id: process.boot_id.clone(),
        };
        let (sides, ops, replica) = (vec![side(1), side(2)], BTreeMap::new(), Replica::default());
        let mut world = Self {
            now: MonoTime::from_ms(1),
            keeps,
            processes: vec![process],
            incarnation,
            sides,
            ops,
            replica,
        };
        for to in 0..2 {
            let incarnation = world.incarnation.clone();
            world
                .give(to, Input::Incarnation(incarnation))
                .expect("a first input");
            world.give(to, Input::Connected).expect("a second");
        }
        world
    }

    /// Creates a world and starts its first subscriber with the engine's first batch.
    pub(super) fn started() -> Self {
        let mut world = Self::new(10_000);
        world.run(Action::HandOff { to: 0, has: false });
        world.run(Action::Replay {
            to: 0,
            count: 100,
            ends: Ends::Marked,
        });
        world
    }

    pub(super) fn run(&mut self, action: Action) {
        self.act(action).expect("all holds");
    }

    fn engine(&mut self) -> &mut Process {
        self.processes.last_mut().expect("there is a process")
    }

    fn emit(&mut self, events: Vec<Event>) {
        let nth = self.processes.len();
        let batch = self.engine().publish(nth, events);
        self.sides
            .iter_mut()
            .for_each(|side| side.wire.push_back(batch.clone()));
    }

    pub(super) fn act(&mut self, action: Action) -> Result<(), String> {
        match action {
            Action::Step {
                prompt,
                blocks,
                keeps,
            } => {
                let events = self.engine().step(prompt, blocks, keeps);
                self.emit(events);
            }
            Action::Clear => {
                self.engine().copies.clear();
                self.emit(vec![Event::Cleared]);
            }
            Action::Deliver { to, count } => {
                for _ in 0..count {
                    let Some(batch) = self.sides[to].wire.pop_front() else {
                        break;
                    };
                    self.give(to, Input::Message(Box::new(batch)))?;
                }
            }
            Action::Lose { to } => drop(self.sides[to].wire.pop_front()),
            Action::Double { to } => {
                let first = self.sides[to].wire.front().cloned();
                self.sides[to].wire.extend(first);
            }
            Action::Swap { to } => {
                if self.sides[to].wire.len() > 1 {
                    self.sides[to].wire.swap(0, 1);
                }
            }
            Action::Cut { to } => self.reconnect(to)?,
            Action::Restart => {
                self.processes.push(Process::new(self.processes.len()));
                (0..2).try_for_each(|to| self.reconnect(to))?;
            }
            Action::Replay { to, count, ends } => self.replay(to, count, ends)?,
            Action::HandOff { to, has } => self.hand_off(to, has)?,
            Action::Tick { ms } => self.tick(ms)?,
            Action::Publish { by } => {
                self.give(1 - by, Input::Role(Role::Standby))?;
                self.give(by, Input::Role(Role::Publisher))?;
            }
            Action::Raise => {
                let boot_id = self.incarnation.boot_id.clone();
                self.set_boot_id(boot_id)?;
            }
            Action::Probe => {
                let boot_id = self.engine().boot_id.clone();
                if boot_id != self.incarnation.boot_id {
                    self.set_boot_id(boot_id)?;
                }
            }
        }
        Ok(())
    }

    fn set_boot_id(&mut self, boot_id: BootId) -> Result<(), String> {
        self.incarnation = self.incarnation.next(boot_id);
        (0..2).try_for_each(|to| self.give(to, Input::Incarnation(self.incarnation.clone())))
    }

    fn reconnect(&mut self, to: usize) -> Result<(), String> {
        self.sides[to].wire.clear();
        self.sides[to].ask = None;
        self.give(to, Input::Lost)?;
        self.give(to, Input::Connected)
    }

    fn replay(&mut self, to: usize, count: usize, ends: Ends) -> Result<(), String> {
        let Some((ask, from)) = self.sides[to].ask.take() else {
            return Ok(());
        };
        let process = self.processes.last().expect("there is a process");
        let oldest = process.batches.len().saturating_sub(self.keeps);
        let from = oldest
            .max(usize::try_from(from).expect("small"))
            .min(process.batches.len());
        let all = process.batches[from..].to_vec();
        let is_cut = count < all.len();
        for batch in all.into_iter().take(count) {
            self.give(
                to,
                Input::Replayed {
                    ask,
                    batch: Box::new(batch),
                },
            )?;
        }
        // The end marker follows the last batch.
        let how = match (ends, is_cut) {
            (Ends::Marked, false) => ReplayEnd::Marked,
            (Ends::Marked | Ends::Cut, _) => ReplayEnd::Cut,
            (Ends::Silent, _) => return Ok(()),
        };
        self.give(to, Input::ReplayEnded { ask, how })
    }

    fn hand_off(&mut self, to: usize, has: bool) -> Result<(), String> {
        if !std::mem::take(&mut self.sides[to].requests_state) {
            return Ok(());
        }
        let state = self.sides[1 - to]
            .subscriber
            .export()
            .filter(|_| has)
            .map(Bytes::from);
        self.give(to, Input::HandedOff(state))
    }

    fn tick(&mut self, ms: u64) -> Result<(), String> {
        let until = self.now.plus_ms(ms);
        loop {
            let due = self
                .sides
                .iter()
                .enumerate()
                .filter_map(|(to, side)| Some((side.subscriber.next_deadline()?, to)))
                .min();
            match due {
                Some((at, to)) if at <= until => {
                    self.now = self.now.max(at);
                    self.give(to, Input::Elapsed)?;
                    if self.sides[to]
                        .subscriber
                        .next_deadline()
                        .is_some_and(|next| next <= at)
                    {
                        return Err(format!("the deadline of {to} does not advance: {at:?}"));
                    }
                }
                _ => break,
            }
        }
        self.now = until;
        Ok(())
    }

    fn give(&mut self, to: usize, input: Input) -> Result<(), String> {
        self.sides[to].subscriber.handle(self.now, input);
        let mut has_grown = false;
        while let Some(output) = self.sides[to].subscriber.poll_output() {
            let side = &mut self.sides[to];
            match output {
                Output::Ask { ask, from } => side.ask = Some((ask, from)),
                Output::AskHandOff => side.requests_state = true,
                Output::Reconnect => {
                    side.wire.clear();
                    self.give(to, Input::Connected)?;
                }
                Output::Publish(op) => has_grown |= self.published(op)?,
                Output::Reset => side.resets += 1,
                Output::SubscriberEvent(event) => side.subscriber_events.push(event),
                Output::Probe | Output::State(_) => {}
            }
        }
        self.check(to)?;
        if has_grown {
            let feed = self.feed();
            (0..2).try_for_each(|to| self.give(to, Input::Feed(feed.clone())))?;
        }
        Ok(())
    }

    fn published(&mut self, op: StoredOp) -> Result<bool, String> {
        // Until a restarted engine was probed, both processes have the same incarnation.
        let is_named = self
            .processes
            .last()
            .is_some_and(|process| process.boot_id == op.key.incarnation.boot_id);
        let same = self.ops.entry(op.key.clone()).or_insert_with(|| op.clone());
        if is_named && *same != op {
            return Err(format!("two ops with the same key: {same:?} and {op:?}"));
        }
        let is_newer = self.state().is_none_or(|state| state.key < op.key);
        if self.replica.apply_feed(&op).is_err() {
            let state = self
                .state()
                .ok_or("the first op does not start a generation")?;
            if is_named && state.key.generation == op.key.generation {
                return Err(format!("{:?} does not follow {:?}", op.key, state.key));
            }
        }
        self.replica.take_changes();
        Ok(is_newer)
    }

    fn state(&self) -> Option<&FeedState> {
        self.replica.feeds().next().map(|(_, state)| state)
    }

    pub(super) fn feed(&self) -> Option<FeedView> {
        let state = self.state()?;
        Some(FeedView::of(state))
    }

    fn set(&self, to: usize) -> BTreeSet<BlockHash> {
        self.sides[to]
            .subscriber
            .cache()
            .contents()
            .iter()
            .flat_map(|net| net.added_blocks())
            .collect()
    }

    fn check(&self, to: usize) -> Result<(), String> {
        let subscriber = &self.sides[to].subscriber;
        if subscriber.state().health != FeedHealth::Exact {
            return Ok(());
        }
        let position = subscriber.key().ok_or("exact without a key")?.position as usize;
        let process = self.processes.last().expect("there is a process");
        let truth = process.contents.get(position).ok_or(format!(
            "exact at {position}, but the engine has fewer batches"
        ))?;
        if *truth != self.set(to) {
            return Err(format!(
                "exact at {position} with {:?} instead of {truth:?}",
                self.set(to)
            ));
        }
        Ok(())
    }

    /// Ends all faults, and checks that both intakes and the replica equal the engine.
    pub(super) fn calm(&mut self) -> Result<(), String> {
        if self
            .sides
            .iter()
            .all(|side| side.subscriber.role != Role::Publisher)
        {
            self.act(Action::Publish { by: 0 })?;
        }
        for _ in 0..40 {
            self.act(Action::Probe)?;
            for to in 0..2 {
                self.act(Action::Deliver {
                    to,
                    count: usize::MAX,
                })?;
                self.act(Action::HandOff { to, has: true })?;
                self.act(Action::Replay {
                    to,
                    count: usize::MAX,
                    ends: Ends::Marked,
                })?;
            }
            self.act(Action::Tick { ms: 500 })?;
        }
        let last = self
            .processes
            .last()
            .expect("there is a process")
            .batches
            .len() as u64;
        for to in 0..2 {
            let phase = self.phase(to);
            let is_correct = phase == FeedHealth::Exact
                || (self.keeps < 100 && phase == FeedHealth::Bootstrapping);
            if !is_correct || self.position(to) != Some(last) {
                return Err(format!(
                    "{to} ends {phase:?} at {:?} of {last}: {:?}",
                    self.position(to),
                    self.counters(to)
                ));
            }
        }
        let replica = self.state().ok_or("nothing was published")?;
        let held: BTreeSet<BlockHash> = replica
            .lanes()
            .flat_map(|(_, set)| set.blocks(self.replica.chains()))
            .collect();
        if (replica.key.position, &held) != (last, &self.set(0)) || self.set(0) != self.set(1) {
            return Err(format!(
                "the replica is at {:?} of {last} with {held:?} instead of {:?}",
                replica.key,
                self.set(0)
            ));
        }
        Ok(())
    }

    pub(super) fn phase(&self, to: usize) -> FeedHealth {
        self.sides[to].subscriber.state().health
    }

    pub(super) fn position(&self, to: usize) -> Option<u64> {
        self.sides[to].subscriber.key().map(|key| key.position)
    }

    pub(super) fn held(&self, to: usize) -> usize {
        self.set(to).len()
    }

    pub(super) fn counters(&self, to: usize) -> &Counters {
        self.sides[to].subscriber.counters()
    }

    pub(super) fn requests_state(&self, to: usize) -> bool {
        self.sides[to].requests_state
    }

    pub(super) fn subscriber_events(&self, to: usize) -> &[SubscriberEvent] {
        &self.sides[to].subscriber_events
    }

    pub(super) fn resets(&self, to: usize) -> usize {
        self.sides[to].resets
    }
}
