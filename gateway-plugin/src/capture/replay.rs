//! Replays one engine's recorded KV events, and compares the resulting cache predictions with the recorded hits.
//!
//! The pipeline is the same as in a gateway, without the network. The *subscriber* turns event batches into operations,
//! the *replica* applies them to its model of the engine's cache (the *feed*), and the *index* serves prefix lookups. A
//! *lane* is one independently evicted part of that cache: an attention group in a memory tier.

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
use covey_mesh::input::MonoTime;
use covey_mesh::subscriber::Role;
use covey_prompt::RequestKey;
use covey_router::ReuseSettings;
use covey_router::index::{Index, IndexWriter, Reuse, UnknownRule};
use covey_router::workers::{Fleet, Worker};

use super::line::{Captured, CapturedRequest};
use super::report::{Cause, LaneReport, Mismatch, Report};

const REPLICA_ID: ReplicaId = ReplicaId(1);
const KEY: HashKey = HashKey::ZERO;

/// A replay in progress, with the report so far.
pub(super) struct Replay {
    subscriber: Subscriber,
    replica: Replica,
    writer: IndexWriter,
    index: Arc<Index>,
    worker: Arc<Worker>,
    chunk_tokens: Option<NonZeroU32>,
    /// Whether the cache was reset, but the corresponding event has not arrived yet.
    is_reset: bool,
    /// Whether any event so far included a cache salt or another extra key.
    has_extra_keys: bool,
    /// Number of mismatches before the last batch.
    earlier_mismatches: usize,
    report: Report,
}

impl Replay {
    /// Sets up the pipeline for a single placeholder worker.
    pub(super) fn new(chunk_tokens: Option<NonZeroU32>) -> Self {
        let fleet = Arc::<Fleet>::default();
        let id = WorkerId::new("capture", 0).expect("the worker ID should be valid");
        let index = Arc::new(Index::new(Arc::clone(&fleet)));
        let mut replay = Self {
            worker: fleet.intern(&id),
            subscriber: Subscriber::new(SubscriberConfig {
                worker: id,
                model: ModelName::new("capture").expect("the model name should be valid"),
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

        // Send the inputs that a live subscriber receives before its first event.
        let boot_id = BootId::new("capture").expect("the boot ID should be valid");
        replay.send_input(Input::Role(Role::Publisher));
        replay.send_input(Input::Incarnation(Incarnation {
            counter: 1,
            boot_id,
        }));
        replay.send_input(Input::Connected);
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

    /// Passes an input to the subscriber, and applies the resulting operations to the replica and the index.
    fn send_input(&mut self, input: Input) {
        // This subscriber cannot request missed batches, so it has no timeouts and needs no clock.
        let now = MonoTime::default();
        self.subscriber.handle(now, input);
        while let Some(output) = self.subscriber.poll_output() {
            match output {
                // There are no peers to take state over from.
                Output::RequestHandOff => self.subscriber.handle(now, Input::HandedOff(None)),
                Output::Publish(op) => {
                    let applied = self.replica.apply_feed(&op);
                    assert!(
                        applied.is_ok(),
                        "a single subscriber's ops should have no gaps"
                    );
                }
                Output::RequestReplay { .. }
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
            "no index snapshot should outlive its request"
        );
    }

    /// Applies a batch of events, and uses it to explain any mismatches since the previous batch.
    fn apply(&mut self, batch: Box<Batch>) {
        let is_cleared = batch.events.contains(&Event::Cleared);
        if is_cleared {
            self.is_reset = false;
        }
        self.has_extra_keys |= batch.events.iter().any(has_extra_keys);
        self.send_input(Input::Message(batch));

        // A reset or a gap only shows up in the next batch, so it may have affected any request since the last one.
        for mismatch in &mut self.report.mismatches[self.earlier_mismatches..] {
            let is_overestimate = mismatch.predicted_tokens > mismatch.reported_tokens;
            if is_overestimate && is_cleared {
                mismatch.cause = Some(Cause::Reset);
            } else if !is_overestimate && !self.subscriber.cache().is_complete() {
                mismatch.cause.get_or_insert(Cause::Incomplete);
            }
        }
        self.earlier_mismatches = self.report.mismatches.len();
    }

    /// Predicts how much of a request's prompt is cached.
    fn predict(&self, request: &CapturedRequest) -> Reuse {
        // Until the first block is stored, the block size is unknown and nothing is cached.
        let Some(keyspace) = self.subscriber.cache().keyspace() else {
            return Reuse::default();
        };

        let scope = Scope {
            adapter: request.adapter.as_deref(),
            salt: request.salt.as_deref(),
        };
        let key = RequestKey::from_tokens(keyspace, &KEY, scope, &request.tokens);

        let settings = ReuseSettings {
            chunk_tokens: self.chunk_tokens,
            ..ReuseSettings::default()
        };
        let snapshot = self.index.load();
        snapshot
            .reuse(keyspace, key.chain(), key.prompt_tokens(), &settings)
            .for_worker(self.worker.no())
    }

    /// Adds a request to the totals, and records a mismatch if the prediction differs from the engine's report.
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

    /// Returns the most likely explanation for a wrong prediction, if there is one.
    fn cause(&self, request: &CapturedRequest, reuse: &Reuse) -> Option<Cause> {
        let is_overestimate = reuse.tokens > request.reported_tokens;
        let is_salted = request.salt.as_ref().is_some_and(|salt| !salt.is_empty());

        if is_overestimate && self.is_reset {
            Some(Cause::Reset)
        } else if reuse.unknown == Some(UnknownRule::Chunk) {
            Some(Cause::UnknownChunk)
        } else if reuse.unknown.is_some() {
            Some(Cause::UnknownRule)
        } else if self.lacks_only_last_block(request, reuse) {
            Some(Cause::WholePrompt)
        } else if !is_overestimate && !self.subscriber.cache().is_complete() {
            Some(Cause::Incomplete)
        } else if !is_overestimate && is_salted && !self.has_extra_keys {
            Some(Cause::NoSalts)
        } else {
            None
        }
    }

    fn feed(&self) -> Option<&FeedState> {
        self.replica.feed(self.worker.id())
    }

    /// Returns whether an engine with KV offloading reported the whole prompt as cached, while the prediction falls
    /// short by at most one offloaded block.
    fn lacks_only_last_block(&self, request: &CapturedRequest, reuse: &Reuse) -> bool {
        if request.reported_tokens != request.tokens.len() as u64 {
            return false;
        }
        let Some(layout) = self.feed().and_then(|feed| feed.layout.as_ref()) else {
            return false;
        };

        layout.lanes().iter().any(|meta| {
            meta.lane.tier() != Tier::Device
                && reuse.tokens + u64::from(meta.block_tokens) >= request.reported_tokens
        })
    }

    /// Describes each lane of the engine's cache at the end of the replay.
    fn lanes(&self) -> Vec<LaneReport> {
        let (Some(feed), Some(keyspace)) = (self.feed(), self.subscriber.cache().keyspace()) else {
            return Vec::new();
        };

        // A feed without an explicit layout has a single full-attention lane.
        let default_lanes = [LaneMeta {
            lane: feed
                .lanes()
                .next()
                .map_or(LaneId::PLAIN, |((_, lane), _)| *lane),
            kind: LaneKind::Full,
            window_tokens: 0,
            block_tokens: keyspace.block_units,
        }];
        let lanes = feed
            .layout
            .as_ref()
            .map_or(&default_lanes[..], |layout| layout.lanes());
        lanes.iter().map(|meta| lane_report(feed, meta)).collect()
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

fn has_extra_keys(event: &Event) -> bool {
    matches!(event, Event::Stored(stored) if stored.extra.iter().any(Option::is_some))
}

fn lane_report(feed: &FeedState, meta: &LaneMeta) -> LaneReport {
    let block_sets = feed.lanes().filter(|((_, lane), _)| *lane == meta.lane);
    LaneReport {
        group: meta.lane.group(),
        kind: meta.kind.name(),
        tier: meta.lane.tier().name(),
        block_tokens: meta.block_tokens,
        window_tokens: (meta.window_tokens > 0).then_some(meta.window_tokens),
        blocks: block_sets.map(|(_, set)| set.count()).sum(),
    }
}
