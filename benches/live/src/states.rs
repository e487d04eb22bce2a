//! Checks invariant I7 with real processes: a gateway's view of an engine's cache matches what the engine actually
//! held.
//!
//! Gateways build their views from the engines' KV events. A view's *position* is the number of event batches that it
//! reflects. During a run, a [`Recorder`] samples the views. Afterwards, it replays each engine's events up to each
//! view's position and compares the result. The events are taken directly from the engines, because a subscriber can
//! lose some on a busy machine, which would make all later views impossible to check.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use covey_crdt::hash::{BlockHash, HashKey};
use covey_crdt::lane::Tier;
use covey_engine::BLOCK_TOKENS;
use covey_engine::EventReader;
use covey_engine::payload;
use covey_mesh::inspection::StoredPage;
use covey_testbed::client::Client;
use covey_testbed::fleet::{ADMIN_TIMEOUT, Fleet};
use covey_testbed::launch::Mesh;
use covey_testbed::report::ViewComparison;
use covey_testbed::until;
use covey_worker::http::History;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The interval at which each view is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum number of views to collect before comparing.
const VIEWS_MIN: usize = 32;

/// An engine's cache contents, as reported by a gateway.
struct CacheView {
    gateway: usize,
    /// How often the view had to start over because events were lost.
    generation: u32,
    position: u64,
    /// Whether the gateway claims to know all cached blocks, rather than a subset.
    is_complete: bool,
    blocks: Vec<BlockHash>,
}

impl CacheView {
    /// Counts the blocks in this view that are missing from `actual`, which must be sorted.
    fn false_positives(&self, actual: &[BlockHash]) -> usize {
        self.blocks
            .iter()
            .filter(|block| actual.binary_search(block).is_err())
            .count()
    }

    /// Returns whether the view is correct. A complete view must equal `actual`, and any other must be a subset.
    fn matches(&self, actual: &[BlockHash]) -> bool {
        self.false_positives(actual) == 0
            && (!self.is_complete || self.blocks.len() == actual.len())
    }
}

/// Sampled views, keyed by engine name and boot ID. The boot ID changes whenever the engine restarts.
type Views = BTreeMap<(String, String), Vec<CacheView>>;

/// Periodically samples every gateway's view of every engine's cache.
pub(super) struct Recorder {
    views: Arc<Mutex<Views>>,
    tasks: JoinSet<()>,
}

impl Recorder {
    /// Spawns one sampling task for each pair of engine and gateway.
    pub(super) fn start(fleet: &Fleet) -> Self {
        let views = Arc::<Mutex<Views>>::default();
        let mut tasks = JoinSet::new();

        for engine in &fleet.engines {
            let name = &engine.args.id;
            for gateway in fleet.running() {
                let url = format!(
                    "{}/mesh/state/stored?worker={name}",
                    fleet.admin_url(gateway)
                );
                tasks.spawn(sample_views(
                    fleet.client.clone(),
                    url,
                    gateway,
                    name.clone(),
                    Arc::clone(&views),
                ));
            }
        }
        Self { views, tasks }
    }

    /// Stops sampling and checks all views. `histories` holds each engine's events, in the order of `fleet.engines`.
    pub(super) async fn finish(mut self, fleet: &Fleet, histories: &[History]) -> ViewComparison {
        // Wait for enough views, including one from after the load ended. A timeout is not an error, because the result
        // reports how many views were checked.
        let required_views = VIEWS_MIN.max(self.view_count() + 1);
        let _ = until("enough cache views are sampled", async || {
            self.view_count() >= required_views
        })
        .await;
        self.tasks.shutdown().await;

        let mut all_views = self.views.lock();
        let mut comparison = ViewComparison::default();
        for (engine, history) in fleet.engines.iter().zip(histories) {
            let name = &engine.args.id;
            let boots = split_by_boot(history);
            for (index, boot) in boots.iter().enumerate() {
                let Some(views) = all_views.get_mut(&(name.clone(), boot.id.clone())) else {
                    continue;
                };

                // A gateway can receive a restarted engine's events before it learns the new boot ID, so a view may
                // also belong to a later boot.
                let mut candidates: Vec<_> = boots[index..]
                    .iter()
                    .map(|boot| CacheReplay::new(&boot.events))
                    .collect();
                compare_view(&mut comparison, name, &mut candidates, views);
            }
        }
        comparison
    }

    fn view_count(&self) -> usize {
        self.views.lock().values().map(Vec::len).sum()
    }
}

/// Checks views of one engine's cache, and records each view that matches none of the `candidates` at its position.
fn compare_view(
    comparison: &mut ViewComparison,
    engine: &str,
    candidates: &mut [CacheReplay<'_>],
    views: &mut [CacheView],
) {
    for view in views.iter() {
        comparison.generations = comparison.generations.max(view.generation);
    }

    // A replay can only move forward.
    views.sort_by_key(|view| view.position);
    for view in views {
        let caches: Vec<&[BlockHash]> = candidates
            .iter_mut()
            .filter_map(|replay| replay.advance_to(view.position))
            .collect();
        let Some(actual) = caches.first() else {
            // No candidate has events up to this position, so the remaining views cannot be checked either.
            return;
        };

        comparison.views_checked += 1;
        if caches.iter().any(|cache| view.matches(cache)) {
            continue;
        }

        let kind = if view.is_complete {
            "complete"
        } else {
            "partial"
        };
        comparison.mismatches.push(format!(
                "g{}'s {kind} view of {engine} at position {} has {} blocks, {} of them wrong; the engine had {}",
                view.gateway,
                view.position,
                view.blocks.len(),
                view.false_positives(actual),
                actual.len()
            ));
    }
}

/// Reconstructs an engine's cache by replaying the events of one boot.
struct CacheReplay<'a> {
    events: &'a BTreeMap<u64, Bytes>,
    reader: EventReader,
    position: u64,
    cached: Vec<BlockHash>,
}

impl<'a> CacheReplay<'a> {
    fn new(events: &'a BTreeMap<u64, Bytes>) -> Self {
        Self {
            events,
            reader: EventReader::with_key(BLOCK_TOKENS, HashKey::new(Mesh::HASH_KEY)),
            position: 0,
            cached: Vec::new(),
        }
    }

    /// Replays events up to `position` and returns the cached blocks, or `None` if an event batch is missing. Positions
    /// must not decrease between calls.
    fn advance_to(&mut self, position: u64) -> Option<&[BlockHash]> {
        if self.position < position {
            while self.position < position
                && let Some(payload) = self.events.get(&self.position)
            {
                self.reader.apply(payload);
                self.position += 1;
            }
            self.cached = self.reader.blocks(Tier::Device);
        }
        (self.position == position).then_some(&self.cached)
    }
}

/// Polls one gateway's view of one engine at `url` and appends it to `views`, until the task is cancelled.
async fn sample_views(
    client: Client,
    url: String,
    gateway: usize,
    engine: String,
    views: Arc<Mutex<Views>>,
) {
    loop {
        let body = client
            .get_text(&url, ADMIN_TIMEOUT)
            .await
            .unwrap_or_default();

        // Skip views that span several pages, and views taken while an event batch was only partly applied.
        if let Ok(page) = serde_json::from_str::<StoredPage>(&body)
            && page.next.is_none()
            && let Some(feed) = page.feed
            && feed.is_last
        {
            let mut blocks: Vec<_> = page
                .sets
                .iter()
                .flat_map(|set| &set.hashes)
                .map(|hash| BlockHash(hash.0))
                .collect();
            blocks.sort_unstable();

            let view = CacheView {
                gateway,
                generation: feed.generation,
                position: feed.position,
                is_complete: feed.is_complete,
                blocks,
            };
            let key = (engine.clone(), feed.incarnation.boot_id);
            views.lock().entry(key).or_default().push(view);
        }

        sleep(SAMPLE_INTERVAL).await;
    }
}

/// The events that an engine published between two restarts.
struct Boot {
    id: String,
    /// Encoded event batches, keyed by sequence number.
    events: BTreeMap<u64, Bytes>,
}

/// Splits an engine's history at its restarts. Each history entry pairs the engine's start time with an event batch.
fn split_by_boot(history: &History) -> Vec<Boot> {
    let history = history.lock();

    let mut boots = Vec::new();
    for entries in
        history.chunk_by(|(start, _), (next_start, _)| start.total_cmp(next_start).is_eq())
    {
        let events = entries
            .iter()
            .map(|(_, batch)| (batch.seq, payload::vllm(BLOCK_TOKENS, &batch.events).into()))
            .collect();

        // Gateways use the text of the engine's `process_start_time_seconds` metric as the boot ID.
        let (start_time, _) = &entries[0];
        boots.push(Boot {
            id: format!("{start_time:.3}"),
            events,
        });
    }
    boots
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
        let mut reader = EventReader::with_key(BLOCK_TOKENS, HashKey::new(Mesh::HASH_KEY));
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
            let mut compared = ViewComparison::default();
            let state = CacheView {
                gateway: 0,
                generation: 0,
                position,
                is_complete,
                blocks: blocks.to_vec(),
            };
            compare_view(
                &mut compared,
                "w0",
                &mut [CacheReplay::new(&events)],
                &mut [state],
            );
            (compared.views_checked, compared.mismatches.len())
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
        let wrong_with = |processes: &mut [CacheReplay<'_>]| {
            let (mut compared, blocks) = (ViewComparison::default(), cached.clone());
            let state = CacheView {
                gateway: 0,
                generation: 0,
                position,
                is_complete: true,
                blocks,
            };
            compare_view(&mut compared, "w0", processes, &mut [state]);
            compared.mismatches.len()
        };
        assert_eq!(wrong_with(&mut [CacheReplay::new(&other)]), 1);
        assert_eq!(
            wrong_with(&mut [CacheReplay::new(&other), CacheReplay::new(&events)]),
            0,
            "the engine has restarted"
        );
    }
}
