//! The cache curve, from placements that pass through a real node, against an exact LRU cache.

use covey_crdt::hash::BlockHash;
use covey_crdt::table::mix;

use super::*;
use crate::prediction::{CURVE_SIZES, Curve};

const WORKERS: [&str; 4] = ["a", "b", "c", "d"];
/// Capacity of a worker. A block has 4 tokens, so one in four blocks is sampled.
const WORKER_TOKENS: u64 = 32_768;
const SYSTEM_BLOCKS: u64 = 40;
const QUESTION_BLOCKS: u64 = 60;
const ANSWER_BLOCKS: u64 = 20;
const TURNS: u64 = 10;

/// Streaming conversations with one system prompt, and their exact LRU order.
struct Traffic {
    rig: Rig,
    random: u64,
    /// The current conversation of each user.
    users: Vec<u64>,
    /// Conversations with their blocks after the system prompt, the most recent first.
    recent: Vec<(u64, u64)>,
    /// For each request: the blocks before those that it reuses in the LRU order, and the number of the latter.
    reuses: Vec<(u64, u64)>,
}

impl Traffic {
    fn new(worker_tokens: Option<u64>) -> Self {
        let mut traffic = Self {
            rig: Rig::with_workers(Policy::CacheAware, &WORKERS),
            random: 0,
            users: (1..=120).collect(),
            recent: Vec::new(),
            reuses: Vec::new(),
        };
        traffic.set_capacity(worker_tokens);
        traffic
    }

    fn set_capacity(&mut self, tokens: Option<u64>) {
        let router = &self.rig.router;
        for name in WORKERS {
            let started_at = router.link().incarnation(&id(name));
            let boot_id = started_at.boot_id.clone();
            let probes = router.probes();
            probes.publish_boot_id(&worker(router, name), started_at, boot_id, tokens);
        }
        self.rig.pump();
    }

    fn below(&mut self, end: u64) -> u64 {
        self.random += 1;
        mix(mix(self.random)) % end
    }

    /// Sends 50 requests per second.
    fn run(&mut self, requests: usize) {
        for _ in 0..requests {
            let user = self.below(self.users.len() as u64) as usize;
            let conversation = self.users[user];
            let nth = self.recent.iter().position(|(it, _)| *it == conversation);
            let newer = &self.recent[..nth.unwrap_or(0)];
            let above: u64 = newer.iter().map(|(_, blocks)| blocks).sum();
            let reused = nth.map_or(0, |nth| self.recent.remove(nth).1);
            let blocks = reused + QUESTION_BLOCKS + ANSWER_BLOCKS;
            self.reuses.push((SYSTEM_BLOCKS + above, reused));
            self.recent.insert(0, (conversation, blocks));
            if blocks == TURNS * (QUESTION_BLOCKS + ANSWER_BLOCKS) {
                self.users[user] += 1_000;
            }
            // One in four requests goes to the wrong worker.
            let worker = (conversation + u64::from(self.below(4) == 0)) % 4;
            self.place(WORKERS[worker as usize], conversation, blocks);
            self.rig.wait_ms(20);
        }
    }

    /// Places the prompt, and then the prompt with the answer.
    fn place(&self, worker: &str, conversation: u64, blocks: u64) {
        let hash = |depth| {
            let owner = conversation * u64::from(depth >= SYSTEM_BLOCKS);
            BlockHash(mix(mix(owner << 32 | depth)))
        };
        let chain: Arc<[_]> = (0..SYSTEM_BLOCKS + blocks).map(hash).collect();
        let prompt: Arc<[_]> = chain[..chain.len() - ANSWER_BLOCKS as usize].into();
        let (link, worker) = (self.rig.router.link(), id(worker));
        let (incarnation, prompt_blocks) = (link.incarnation(&worker), prompt.len() as u32);
        link.place(&worker, &incarnation, &keyspace(16), prompt, prompt_blocks);
        link.place(&worker, &incarnation, &keyspace(16), chain, 0);
    }

    /// Returns the curve after some seconds without requests.
    fn curve_after(&self, seconds: u64) -> Option<Curve> {
        let (roster, clock) = (self.rig.router.fleet_snapshot(), self.rig.router.clock());
        roster
            .models()
            .pool(&model("m"))?
            .curve(clock.now() + Duration::from_secs(seconds))
    }

    fn assert_exact(&self, worker_tokens: u64) {
        let curve = self.curve_after(0).expect("enough requests");
        assert_eq!(curve.capacity_tokens, 4 * worker_tokens);
        for (size, sampled) in CURVE_SIZES.into_iter().zip(curve.hit_ratios) {
            let capacity_blocks = (size * worker_tokens as f64) as u64;
            let (mut hits, mut all) = (0, 0);
            for (above, reused) in &self.reuses {
                hits += SYSTEM_BLOCKS + capacity_blocks.saturating_sub(*above).min(*reused);
                all += SYSTEM_BLOCKS + reused + QUESTION_BLOCKS;
            }
            let exact = hits as f64 / all as f64;
            assert!((sampled - exact).abs() < 0.02, "{size}: {exact}, {curve:?}");
        }
    }
}

#[test]
fn the_curve_is_within_two_points_of_an_exact_cache_also_for_a_new_capacity() {
    let mut traffic = Traffic::new(Some(WORKER_TOKENS));
    // The sample is compacted several times in this time.
    traffic.run(5_500);
    traffic.assert_exact(WORKER_TOKENS);
    let curve = traffic.curve_after(0).expect("enough requests");
    assert!(curve.actual < curve.hit_ratios[2], "{curve:?}");
    assert!(curve.memory_bytes < 5_000_000, "{curve:?}");
    traffic.set_capacity(Some(WORKER_TOKENS * 3 / 4));
    traffic.run(60);
    traffic.assert_exact(WORKER_TOKENS * 3 / 4);
}

#[test]
fn the_curve_is_unknown_without_a_capacity_at_first_and_after_hours_without_requests() {
    let mut traffic = Traffic::new(None);
    traffic.run(200);
    assert_eq!(traffic.curve_after(60), None);
    traffic.set_capacity(Some(WORKER_TOKENS));
    traffic.run(200);
    assert_eq!(traffic.curve_after(0), None);
    assert!(traffic.curve_after(60).is_some());
    assert_eq!(traffic.curve_after(4 * 3_600), None);
}

/// Hazard: a gateway that starts has not seen the blocks that the workers have, and counts them as misses of a pooled
/// cache.
#[test]
fn a_curve_that_starts_late_is_not_below_the_actual_ratio() {
    let mut traffic = Traffic::new(Some(WORKER_TOKENS));
    traffic.run(300);
    let roster = traffic.rig.router.fleet_snapshot();
    let pool = roster.models().pool(&model("m")).expect("a pool");
    *pool.state.curve.lock() = Default::default();
    traffic.run(60);
    let curve = traffic.curve_after(60).expect("enough requests");
    assert!(curve.actual > 0.2, "{curve:?}");
    assert!(curve.hit_ratios[2] > curve.actual - 0.005, "{curve:?}");
}

/// Hazard: the second placement of a stream counts as a request with a hit.
#[test]
fn only_the_first_placement_of_a_request_has_prompt_blocks() {
    let rig = Rig::with_workers(Policy::CacheAware, &["a"]);
    let mut stream = rig.route(&key(&prompt(1)));
    stream.first_token();
    stream.finish(End::Completed);
    rig.route(&key(&prompt(2))).finish(End::Completed);
    let mut counts = Vec::new();
    for local in rig.submitted.lock().expect("no test panicked").iter() {
        if let Local::Placement { prompt_blocks, .. } = local {
            counts.push(*prompt_blocks);
        }
    }
    assert_eq!(counts, [100, 0, 100]);
}
