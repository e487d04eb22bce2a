//! [`Replay`]: the path of a gateway from KV events to predictions, for one engine and without a mesh.

use std::num::NonZeroU32;
use std::sync::Arc;

use covey_crdt::hash::HashKey;
use covey_crdt::id::{BootId, Incarnation, ModelName, ReplicaId, WorkerId};
use covey_crdt::lane::{LaneId, LaneKind, LaneMeta, Tier};
use covey_crdt::replica::Replica;
use covey_crdt::scope::Scope;
use covey_crdt::stored::FeedState;
use covey_events::Event;
use covey_events::subscriber::{Batch, Input, Output, Subscriber, SubscriberConfig};
use covey_mesh::feed::Role;
use covey_mesh::input::MonoTime;
use covey_prompt::RequestKey;
use covey_router::fleet::{Fleet, Worker};
use covey_router::index::{Index, IndexWriter, Reuse, ReuseSettings, UnknownRule};

use super::line::{Captured, CapturedRequest};
use super::report::{Cause, LaneReport, Mismatch, Report};

const REPLICA_ID: ReplicaId = ReplicaId(1);
const KEY: HashKey = HashKey::ZERO;

pub(super) struct Replay {
    subscriber: Subscriber,
    replica: Replica,
    writer: IndexWriter,
    index: Arc<Index>,
    worker: Arc<Worker>,
    chunk_tokens: Option<NonZeroU32>,
    /// Whether the cache was reset, and the event has not arrived.
    is_reset: bool,
    /// Whether any event has had a salt or another extra key.
    has_extra_keys: bool,
    /// Number of mismatches before the last batch.
    earlier_mismatches: usize,
    report: Report,
}

impl Replay {
    pub(super) fn new(chunk_tokens: Option<NonZeroU32>) -> Self {
        let (fleet, id) = (
            Arc::<Fleet>::default(),
            WorkerId::new("capture", 0).expect("a valid name"),
        );
        let index = Arc::new(Index::new(Arc::clone(&fleet)));
        let mut replay = Self {
            worker: fleet.intern(&id),
            subscriber: Subscriber::new(SubscriberConfig {
                worker: id,
                model: ModelName::new("capture").expect("a valid name"),
                key: KEY,
                replica_id: REPLICA_ID,
                rank: None,
                has_replay: false,
            }),
            replica: Replica::default(),
            writer: index.writer(REPLICA_ID),
            index,
            chunk_tokens,
            is_reset: false,
            has_extra_keys: false,
            earlier_mismatches: 0,
            report: Report::default(),
        };
        let boot_id = BootId::new("capture").expect("a valid boot ID");
        replay.give(Input::Role(Role::Publisher));
        replay.give(Input::Incarnation(Incarnation {
            counter: 1,
            boot_id,
        }));
        replay.give(Input::Connected);
        replay
    }

    pub(super) fn handle(&mut self, line: usize, entry: Captured) {
        match entry {
            Captured::Batch(batch) => self.apply(batch),
            Captured::Request(request) => self.compare(line, &request),
            Captured::OtherRequest => self.report.skipped_requests += 1,
            Captured::Reset => self.is_reset = true,
            Captured::Settings { chunk_tokens } => {
                self.chunk_tokens = self.chunk_tokens.or(chunk_tokens)
            }
        }
    }

    /// Passes an input to the subscriber, and its ops to the replica and the index.
    fn give(&mut self, input: Input) {
        // A publisher that cannot request replays waits for nothing, so the time can stand still.
        let now = MonoTime::default();
        self.subscriber.handle(now, input);
        while let Some(output) = self.subscriber.poll_output() {
            match output {
                Output::AskHandOff => self.subscriber.handle(now, Input::HandedOff(None)),
                Output::Publish(op) => {
                    let applied = self.replica.apply_feed(&op);
                    assert!(applied.is_ok(), "the ops of one subscriber have no gaps");
                }
                Output::Ask { .. }
                | Output::Reconnect
                | Output::Reset
                | Output::Probe
                | Output::State(_)
                | Output::SubscriberEvent(_) => {}
            }
        }
        for change in self.replica.take_changes() {
            self.writer.changed(change);
        }
        let retry = self.writer.publish();
        assert!(
            retry.is_none(),
            "no reading of the index outlives its request"
        );
    }

    fn apply(&mut self, batch: Box<Batch>) {
        let is_cleared = batch.events.contains(&Event::Cleared);
        let has_keys = |event: &Event| matches!(event, Event::Stored(stored) if stored.extra.iter().any(Option::is_some));
        self.has_extra_keys |= batch.events.iter().any(has_keys);
        self.is_reset &= !is_cleared;
        self.give(Input::Message(batch));
        // A reset or a gap shows only in the next batch, so it can precede any request since the last one.
        for mismatch in &mut self.report.mismatches[self.earlier_mismatches..] {
            let is_high = mismatch.predicted_tokens > mismatch.reported_tokens;
            if is_high && is_cleared {
                mismatch.cause = Some(Cause::Reset);
            } else if !is_high && !self.subscriber.cache().is_complete() {
                mismatch.cause.get_or_insert(Cause::Incomplete);
            }
        }
        self.earlier_mismatches = self.report.mismatches.len();
    }

    fn predict(&self, request: &CapturedRequest) -> Reuse {
        // Before the first store, the block size is unknown, and nothing is cached.
        let Some(keyspace) = self.subscriber.cache().keyspace() else {
            return Reuse::default();
        };
        let scope = Scope {
            adapter: request.adapter.as_deref(),
            salt: request.salt.as_deref(),
        };
        let key = RequestKey::of_tokens(keyspace, &KEY, scope, &request.tokens);
        let settings = ReuseSettings {
            chunk_tokens: self.chunk_tokens,
            ..ReuseSettings::default()
        };
        let reading = self.index.load();
        reading
            .reuse(keyspace, key.chain(), key.prompt_tokens(), &settings)
            .at(self.worker.no())
    }

    fn compare(&mut self, line: usize, request: &CapturedRequest) {
        let reuse = self.predict(request);
        self.report.requests += 1;
        self.report.predicted_tokens += reuse.tokens;
        self.report.full_attention_tokens += reuse.prefix_tokens;
        self.report.host_tokens += reuse.host_tokens;
        self.report.storage_tokens += reuse.storage_tokens;
        self.report.reported_tokens = self
            .report
            .reported_tokens
            .saturating_add(request.reported_tokens);
        if reuse.tokens != request.reported_tokens {
            self.report.mismatches.push(Mismatch {
                request: self.report.requests,
                line,
                prompt_tokens: request.tokens.len() as u64,
                predicted_tokens: reuse.tokens,
                reported_tokens: request.reported_tokens,
                limits: reuse.limits().map(|limit| limit.to_string()).collect(),
                cause: self.cause(request, &reuse),
            });
        }
    }

    fn cause(&self, request: &CapturedRequest, reuse: &Reuse) -> Option<Cause> {
        let is_high = reuse.tokens > request.reported_tokens;
        let is_salted = request.salt.as_ref().is_some_and(|salt| !salt.is_empty());
        let causes = [
            (is_high && self.is_reset, Cause::Reset),
            (
                reuse.unknown == Some(UnknownRule::Chunk),
                Cause::UnknownChunk,
            ),
            (reuse.unknown.is_some(), Cause::UnknownRule),
            (
                self.lacks_only_last_block(request, reuse),
                Cause::WholePrompt,
            ),
            (
                !is_high && !self.subscriber.cache().is_complete(),
                Cause::Incomplete,
            ),
            (
                !is_high && is_salted && !self.has_extra_keys,
                Cause::NoSalts,
            ),
        ];
        causes
            .into_iter()
            .find_map(|(applies, cause)| applies.then_some(cause))
    }

    fn feed(&self) -> Option<&FeedState> {
        self.replica.feed(self.worker.id())
    }

    /// Returns whether a worker with several tiers has reported the whole prompt, and all blocks before the last were
    /// predicted.
    fn lacks_only_last_block(&self, request: &CapturedRequest, reuse: &Reuse) -> bool {
        let layout = self.feed().and_then(|feed| feed.layout.as_ref());
        let is_last = |meta: &LaneMeta| {
            meta.lane.tier() != Tier::Device
                && reuse.tokens + u64::from(meta.block_tokens) >= request.reported_tokens
        };
        request.reported_tokens == request.tokens.len() as u64
            && layout.is_some_and(|layout| layout.lanes().iter().any(is_last))
    }

    fn lanes(&self) -> Vec<LaneReport> {
        let (Some(feed), Some(keyspace)) = (self.feed(), self.subscriber.cache().keyspace()) else {
            return Vec::new();
        };
        // A worker without a layout has one cache, with full attention.
        let plain = [LaneMeta {
            lane: feed
                .lanes()
                .next()
                .map_or(LaneId::PLAIN, |((_, lane), _)| *lane),
            kind: LaneKind::Full,
            window_tokens: 0,
            block_tokens: keyspace.block_units,
        }];
        let report = |meta: &LaneMeta| {
            let sets = feed.lanes().filter(|((_, lane), _)| *lane == meta.lane);
            LaneReport {
                group: meta.lane.group(),
                kind: meta.kind.name(),
                tier: meta.lane.tier().name(),
                block_tokens: meta.block_tokens,
                window_tokens: Some(meta.window_tokens).filter(|tokens| *tokens > 0),
                blocks: sets.map(|(_, set)| set.count()).sum(),
            }
        };
        let lanes = feed
            .layout
            .as_ref()
            .map_or(&plain[..], |layout| layout.lanes());
        lanes.iter().map(report).collect()
    }

    pub(super) fn finish(self) -> Report {
        let counters = self.subscriber.counters();
        Report {
            batches: counters.batches,
            events: counters.events,
            refused_events: counters.refused_events,
            gaps: counters.gaps,
            state: self.subscriber.state().health,
            lanes: self.lanes(),
            ..self.report
        }
    }
}
