//! A test harness with one engine, two subscribers on unreliable connections, and a replica that applies their ops.
//!
//! After every step, the harness checks that a subscriber that claims to be exact matches the engine's cache at its
//! position, and that ops with equal keys are identical.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use covey_crdt::hash::{BlockHash, HashKey};
use covey_crdt::id::{BootId, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::replica::Replica;
use covey_crdt::stored::{FeedState, StoredKey};

use super::super::*;
use super::engine::Process;
use crate::Event;

/// How the engine ends a replay: with the end marker, by closing the connection, or not at all.
#[derive(Clone, Copy, Debug)]
pub(super) enum Ends {
    Marked,
    Cut,
    Silent,
}

/// One step in a test. The fields `to` and `by` are subscriber indices.
#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    /// The engine computes or evicts blocks. See [`Process::step`].
    Step {
        prompt: usize,
        blocks: usize,
        keeps: bool,
    },
    /// The engine clears its cache.
    Clear,
    /// Up to `count` in-flight batches arrive.
    Deliver { to: usize, count: usize },
    /// The next in-flight batch is lost.
    Lose { to: usize },
    /// The next in-flight batch is duplicated.
    Double { to: usize },
    /// The next two in-flight batches are reordered.
    Swap { to: usize },
    /// The connection drops and is reestablished.
    Cut { to: usize },
    /// The engine restarts.
    Restart,
    /// The engine responds to the outstanding replay request with up to `count` batches.
    Replay { to: usize, count: usize, ends: Ends },
    /// The other subscriber responds to the outstanding hand-off request, with its state if `has` is set.
    HandOff { to: usize, has: bool },
    /// Time passes.
    Tick { ms: u64 },
    /// An operator raises the worker's incarnation.
    Raise,
    /// The mesh probes the engine, and raises the incarnation if it has restarted.
    Probe,
    /// One subscriber becomes the publisher, and the other one the standby.
    Publish { by: usize },
}

/// One subscriber, with its connection and the outputs that it has produced.
struct Side {
    subscriber: Subscriber,
    in_flight: VecDeque<Batch>,
    /// The outstanding replay request's ID and first sequence number.
    replay_request: Option<(u64, u64)>,
    requests_state: bool,
    subscriber_events: Vec<SubscriberEvent>,
    resets: usize,
}

/// The engine, both subscribers and the replica.
pub(super) struct World {
    now: MonoTime,
    /// How many batches the engine retains for replays.
    keeps: usize,
    /// Whether an operator has discarded the blocks of the current engine process.
    is_forgotten: bool,
    processes: Vec<Process>,
    incarnation: Incarnation,
    sides: Vec<Side>,
    /// The first op that was published for each key.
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
    /// Creates a world with two connected subscribers, whose engine retains `keeps` batches for replays.
    pub(super) fn new(keeps: usize) -> Self {
        let side = |replica_id| Side {
            subscriber: Subscriber::new(config(replica_id)),
            in_flight: VecDeque::new(),
            replay_request: None,
            requests_state: false,
            subscriber_events: Vec::new(),
            resets: 0,
        };
        let process = Process::new(0);
        let incarnation = Incarnation {
            counter: 1,
            boot_id: process.boot_id.clone(),
        };

        let mut world = Self {
            now: MonoTime::from_ms(1),
            keeps,
            is_forgotten: false,
            processes: vec![process],
            incarnation,
            sides: vec![side(1), side(2)],
            ops: BTreeMap::new(),
            replica: Replica::default(),
        };
        for to in 0..2 {
            let incarnation = world.incarnation.clone();
            world
                .send_input(to, Input::Incarnation(incarnation))
                .expect("a first input");
            world.send_input(to, Input::Connected).expect("a second");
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

    /// Performs an action, and panics if it violates an invariant.
    pub(super) fn run(&mut self, action: Action) {
        self.act(action).expect("all holds");
    }

    fn engine(&mut self) -> &mut Process {
        self.processes.last_mut().expect("there is a process")
    }

    fn emit(&mut self, events: Vec<Event>) {
        let process_number = self.processes.len();
        let batch = self.engine().publish(process_number, events);
        self.sides
            .iter_mut()
            .for_each(|side| side.in_flight.push_back(batch.clone()));
    }

    /// Performs an action, and returns a description of any invariant that it violates.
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
                    let Some(batch) = self.sides[to].in_flight.pop_front() else {
                        break;
                    };
                    self.send_input(to, Input::Message(Box::new(batch)))?;
                }
            }
            Action::Lose { to } => drop(self.sides[to].in_flight.pop_front()),
            Action::Double { to } => {
                let first = self.sides[to].in_flight.front().cloned();
                self.sides[to].in_flight.extend(first);
            }
            Action::Swap { to } => {
                if self.sides[to].in_flight.len() > 1 {
                    self.sides[to].in_flight.swap(0, 1);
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
                self.send_input(1 - by, Input::Role(Role::Standby))?;
                self.send_input(by, Input::Role(Role::Publisher))?;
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
        self.is_forgotten = boot_id == self.incarnation.boot_id;
        self.incarnation = self.incarnation.next(boot_id);
        (0..2).try_for_each(|to| self.send_input(to, Input::Incarnation(self.incarnation.clone())))
    }

    fn reconnect(&mut self, to: usize) -> Result<(), String> {
        self.sides[to].in_flight.clear();
        self.sides[to].replay_request = None;
        self.send_input(to, Input::Disconnected)?;
        self.send_input(to, Input::Connected)
    }

    fn replay(&mut self, to: usize, count: usize, ends: Ends) -> Result<(), String> {
        let Some((ask, from)) = self.sides[to].replay_request.take() else {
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
            self.send_input(
                to,
                Input::Replayed {
                    request_id: ask,
                    batch: Box::new(batch),
                },
            )?;
        }

        // The end marker follows the last batch.
        let how = match (ends, is_cut) {
            (Ends::Marked, false) => ReplayEnd::Complete,
            (Ends::Marked | Ends::Cut, _) => ReplayEnd::Interrupted,
            (Ends::Silent, _) => return Ok(()),
        };
        self.send_input(
            to,
            Input::ReplayEnded {
                request_id: ask,
                outcome: how,
            },
        )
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
        self.send_input(to, Input::HandedOff(state))
    }

    /// Advances the clock, and fires the subscribers' timers in order.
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
                    self.send_input(to, Input::Elapsed)?;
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

    /// Passes an input to a subscriber, carries out its outputs, and checks the invariants.
    fn send_input(&mut self, to: usize, input: Input) -> Result<(), String> {
        self.sides[to].subscriber.handle(self.now, input);
        let mut has_feed_advanced = false;
        while let Some(output) = self.sides[to].subscriber.poll_output() {
            let side = &mut self.sides[to];
            match output {
                Output::RequestReplay {
                    request_id: ask,
                    from,
                } => side.replay_request = Some((ask, from)),
                Output::RequestHandOff => side.requests_state = true,
                Output::Reconnect => {
                    side.in_flight.clear();
                    self.send_input(to, Input::Connected)?;
                }
                Output::Publish(op) => has_feed_advanced |= self.on_published(op)?,
                Output::Reset => side.resets += 1,
                Output::SubscriberEvent(event) => side.subscriber_events.push(event),
                Output::Probe | Output::State(_) => {}
            }
        }

        self.check(to)?;
        if has_feed_advanced {
            let feed = self.feed();
            (0..2).try_for_each(|to| self.send_input(to, Input::Feed(feed.clone())))?;
        }
        Ok(())
    }

    /// Checks a published op and applies it to the replica. Returns whether it is newer than the replica's feed was.
    fn on_published(&mut self, op: StoredOp) -> Result<bool, String> {
        // Until a probe detects a restart, the old and new processes share an incarnation, so their ops may conflict.
        let is_current_process = self
            .processes
            .last()
            .is_some_and(|process| process.boot_id == op.key.incarnation.boot_id);
        let first_op = self.ops.entry(op.key.clone()).or_insert_with(|| op.clone());
        if is_current_process && *first_op != op {
            return Err(format!(
                "two ops with the same key: {first_op:?} and {op:?}"
            ));
        }

        let is_newer = self.state().is_none_or(|state| state.key < op.key);
        if self.replica.apply_feed(&op).is_err() {
            let state = self
                .state()
                .ok_or("the first op does not start a generation")?;
            if is_current_process && state.key.generation == op.key.generation {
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
        Some(FeedView::new(state))
    }

    fn cached_blocks(&self, to: usize) -> BTreeSet<BlockHash> {
        self.sides[to]
            .subscriber
            .cache()
            .contents()
            .iter()
            .flat_map(|change| change.added_blocks())
            .collect()
    }

    /// Checks that a subscriber that claims to be exact matches the engine's cache at its position.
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
        if *truth != self.cached_blocks(to) {
            return Err(format!(
                "exact at {position} with {:?} instead of {truth:?}",
                self.cached_blocks(to)
            ));
        }
        Ok(())
    }

    /// Runs without faults for a while, then checks that both subscribers and the replica have caught up with the
    /// engine.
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
                || ((self.keeps < 100 || self.is_forgotten) && phase == FeedHealth::Bootstrapping);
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
        if (replica.key.position, &held) != (last, &self.cached_blocks(0))
            || self.cached_blocks(0) != self.cached_blocks(1)
        {
            return Err(format!(
                "the replica is at {:?} of {last} with {held:?} instead of {:?}",
                replica.key,
                self.cached_blocks(0)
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
        self.cached_blocks(to).len()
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
