//! Compares the engine states that gateways show with what the engines' caches contained at the same positions.
//!
//! A recorder loads the states from each gateway. After the run, the events are replayed up to the position of each
//! state. They come from the engines directly: a subscriber loses events on a busy machine, and no later state could be
//! compared.
//!
//! Upholds I7 for real processes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_crdt::hash::{BlockHash, HashKey};
use covey_crdt::lane::Tier;
use covey_mesh::inspection::StoredPage;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::client::Client;
use super::fleet::{Fleet, HASH_KEY, PAGE_MAX};
use super::until;
use covey_engine::BLOCK_TOKENS;
use covey_engine::EventReader;
use covey_engine::payload;
use covey_worker::http::History;

/// Pause between two states from a gateway.
const LOAD_EVERY: Duration = Duration::from_millis(100);
/// Number of states that a run waits for.
const STATES_MIN: usize = 32;

/// An engine's name and start.
type Start = (String, String);

/// An engine's cache, as a gateway showed it.
struct State {
    gateway: usize,
    generation: u32,
    position: u64,
    is_complete: bool,
    blocks: Vec<BlockHash>,
}

type Record = BTreeMap<Start, Vec<State>>;

/// Records the states that gateways show.
pub(super) struct Recorder {
    record: Arc<Mutex<Record>>,
    tasks: JoinSet<()>,
}

/// Result of the comparison.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Compared {
    /// States that were compared.
    pub(super) states: usize,
    /// Descriptions of those that differ from the engine's cache.
    pub(super) wrong: Vec<String>,
    /// Gaps in the events that gateways could not fill: how often a feed was started again.
    pub(super) generations: u32,
}

impl Recorder {
    /// Starts to record.
    pub(super) fn start(fleet: &Fleet) -> Self {
        let (record, mut tasks) = (Arc::<Mutex<Record>>::default(), JoinSet::new());
        for engine in &fleet.engines {
            for gateway in fleet.running() {
                let url = format!(
                    "{}/mesh/state/stored?worker={}",
                    fleet.admin(gateway),
                    engine.args.id
                );
                tasks.spawn(record_states(
                    fleet.client.clone(),
                    url,
                    gateway,
                    engine.args.id.clone(),
                    Arc::clone(&record),
                ));
            }
        }
        Self { record, tasks }
    }

    /// Waits for enough states, with one from after the load, and compares all.
    pub(super) async fn finish(mut self, fleet: &Fleet) -> Compared {
        let count = || self.record.lock().values().map(Vec::len).sum::<usize>();
        let wanted = STATES_MIN.max(count() + 1);
        // After a timeout, the result shows how few states there are.
        let _ = until("enough states", async || count() >= wanted).await;
        self.tasks.shutdown().await;
        let mut record = self.record.lock();
        let mut compared = Compared::default();
        for (engine, history) in fleet.engines.iter().zip(&fleet.histories) {
            let events = events_by_start(history);
            for (nth, (start, _)) in events.iter().enumerate() {
                let Some(states) = record.get_mut(&(engine.args.id.clone(), start.clone())) else {
                    continue;
                };
                // Gateways can receive the events of a restarted engine before they know its new start.
                let mut later: Vec<_> = events[nth..]
                    .iter()
                    .map(|(_, events)| Process::new(events))
                    .collect();
                compared.compare(&engine.args.id, &mut later, states);
            }
        }
        compared
    }
}

impl Compared {
    /// Compares states with the caches of the processes that can have had them.
    fn compare(&mut self, engine: &str, processes: &mut [Process<'_>], states: &mut [State]) {
        self.generations = self.generations.max(
            states
                .iter()
                .map(|state| state.generation)
                .max()
                .unwrap_or_default(),
        );
        states.sort_by_key(|state| state.position);
        for state in states {
            let caches: Vec<&[BlockHash]> = processes
                .iter_mut()
                .filter_map(|of| of.cache(state.position))
                .collect();
            let Some(cached) = caches.first() else { return };
            self.states += 1;
            let wrong_in = |cached: &[BlockHash]| {
                state
                    .blocks
                    .iter()
                    .filter(|block| cached.binary_search(block).is_err())
                    .count()
            };
            let fits = |cached: &&[BlockHash]| {
                wrong_in(cached) == 0 && (!state.is_complete || state.blocks.len() == cached.len())
            };
            if !caches.iter().any(fits) {
                let wrong = wrong_in(cached);
                let (gateway, shown, position) =
                    (state.gateway, state.blocks.len(), state.position);
                let label = if state.is_complete { "all" } else { "some" };
                self.wrong.push(format!(
                    "g{gateway} shows {shown} blocks as {label} blocks of {engine} at position {position}, {wrong} of them \
                     wrong; the engine had {}",
                    cached.len()
                ));
            }
        }
    }
}

/// The cache of an engine's process, derived from its events.
struct Process<'a> {
    events: &'a BTreeMap<u64, Bytes>,
    reader: EventReader,
    position: u64,
    cached: Vec<BlockHash>,
}

impl<'a> Process<'a> {
    fn new(events: &'a BTreeMap<u64, Bytes>) -> Self {
        let reader = EventReader::with_key(BLOCK_TOKENS, HashKey::new(HASH_KEY));
        Self {
            events,
            reader,
            position: 0,
            cached: Vec::new(),
        }
    }

    /// Returns the cache at a position, which must not be lower than in the last call. `None`: an event is missing.
    fn cache(&mut self, position: u64) -> Option<&[BlockHash]> {
        if self.position < position {
            while let Some(payload) = self
                .events
                .get(&self.position)
                .filter(|_| self.position < position)
            {
                self.reader.apply(payload);
                self.position += 1;
            }
            self.cached = self.reader.blocks(Tier::Device);
        }
        (self.position == position).then_some(&self.cached)
    }
}

async fn record_states(
    client: Client,
    url: String,
    gateway: usize,
    engine: String,
    record: Arc<Mutex<Record>>,
) {
    loop {
        let page = client.page(&url, PAGE_MAX).await.unwrap_or_default();
        // States with several pages, and those between two ops of a batch, are not compared.
        if let Ok(StoredPage {
            feed: Some(feed),
            sets,
            next: None,
            ..
        }) = serde_json::from_str(&page)
            && feed.is_last
        {
            let mut blocks: Vec<_> = sets
                .iter()
                .flat_map(|set| &set.hashes)
                .map(|hash| BlockHash(hash.0))
                .collect();
            blocks.sort_unstable();
            let (generation, position, is_complete) =
                (feed.generation, feed.position, feed.is_complete);
            let state = State {
                gateway,
                generation,
                position,
                is_complete,
                blocks,
            };
            record
                .lock()
                .entry((engine.clone(), feed.incarnation.boot_id))
                .or_default()
                .push(state);
        }
        sleep(LOAD_EVERY).await;
    }
}

/// Returns the payloads of KV events by their number, for each start of an engine in its order.
fn events_by_start(history: &History) -> Vec<(String, BTreeMap<u64, Bytes>)> {
    let history = history.lock();
    let mut starts = Vec::new();
    for batches in history.chunk_by(|one, next| one.0.total_cmp(&next.0).is_eq()) {
        let payloads = batches
            .iter()
            .map(|(_, batch)| (batch.seq, payload::vllm(BLOCK_TOKENS, &batch.events).into()));
        // Gateways name a start by the text of the metric `process_start_time_seconds`.
        starts.push((format!("{:.3}", batches[0].0), payloads.collect()));
    }
    starts
}

#[cfg(test)]
mod tests {
    use super::*;
    use covey_engine::{Engine, EngineConfig, Job, RequestId};
    use covey_mesh::input::MonoTime;

    /// Returns the events of an engine that computed some prompts, and its cache at the end.
    fn recorded() -> (BTreeMap<u64, Bytes>, Vec<BlockHash>) {
        let config = EngineConfig {
            cache_tokens: 1_024,
            prefill_tokens_per_s: 100_000,
            ..EngineConfig::default()
        };
        let (mut engine, mut events) = (Engine::new(config), BTreeMap::new());
        let mut reader = EventReader::with_key(BLOCK_TOKENS, HashKey::new(HASH_KEY));
        for number in 0..20_u32 {
            let at = |ms: u64| MonoTime::from_ms(u64::from(number) * 10_000 + ms);
            let prompt: Vec<u32> = (0..300).map(|token| token + number * 1_000).collect();
            engine
                .submit(
                    at(0),
                    RequestId(u64::from(number)),
                    Job::new("", &prompt, &[number; 20]),
                )
                .expect("it fits");
            (0..1_000).for_each(|step| engine.step(at(step * 10)));
            while let Some(batch) = engine.poll_kv() {
                let payload = payload::vllm(BLOCK_TOKENS, &batch.events);
                reader.apply(&payload);
                events.insert(batch.seq, payload.into());
            }
            while engine.poll_event().is_some() {}
        }
        (events, reader.blocks(Tier::Device))
    }

    #[test]
    fn a_state_may_lack_blocks_only_if_it_is_not_complete_and_never_have_others() {
        let (events, cached) = recorded();
        assert!(cached.len() > 40, "{} blocks", cached.len());
        let position = events.len() as u64;
        let judged = |blocks: &[BlockHash], is_complete, position| {
            let mut compared = Compared::default();
            let state = State {
                gateway: 0,
                generation: 0,
                position,
                is_complete,
                blocks: blocks.to_vec(),
            };
            compared.compare("w0", &mut [Process::new(&events)], &mut [state]);
            (compared.states, compared.wrong.len())
        };
        assert_eq!(judged(&cached, true, position), (1, 0));
        assert_eq!(judged(&cached[1..], true, position), (1, 1));
        assert_eq!(judged(&cached[1..], false, position), (1, 0));
        assert_eq!(judged(&[BlockHash(7)], false, position), (1, 1));
        assert_eq!(
            judged(&cached, true, position + 1),
            (0, 0),
            "the events at this position are unknown"
        );
        let other: BTreeMap<u64, Bytes> = events
            .keys()
            .map(|number| (*number, events[&0].clone()))
            .collect();
        let wrong_with = |processes: &mut [Process<'_>]| {
            let (mut compared, blocks) = (Compared::default(), cached.clone());
            let state = State {
                gateway: 0,
                generation: 0,
                position,
                is_complete: true,
                blocks,
            };
            compared.compare("w0", processes, &mut [state]);
            compared.wrong.len()
        };
        assert_eq!(wrong_with(&mut [Process::new(&other)]), 1);
        assert_eq!(
            wrong_with(&mut [Process::new(&other), Process::new(&events)]),
            0,
            "the engine has restarted"
        );
    }
}
