//! The cache curve of a pool behind a real node: its time for each placement, its memory, and its error on a trace.
//!
//! The time is that of the estimator. The report of a placement by the replica is part of the other rows of writes.

use std::iter::successors;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use covey_crdt::change::Change;
use covey_crdt::hash::BlockHash;
use covey_crdt::id::{BootId, Incarnation, WorkerId};
use covey_crdt::table::{Table, mix};
use covey_mesh::host::Host;
use covey_mesh::input::{Input, Local, MonoTime};
use covey_mesh::output::Output;
use covey_router::fleet::{CURVE_SIZES, Curve};
use covey_router::{Clock, Config, MeshHost, Router, WorkerSpec};
use serde_json::Value;

use crate::gateway::{Gateway, wall};
use crate::prompt::{BLOCK_TOKENS, SHARED};
use crate::report::Report;
use crate::timing::{median, timed};
use crate::workload::{EVENT, LONG, Random};

/// Capacity of each worker.
const WORKER_TOKENS: u64 = 400_000;
/// The half-life of the estimator. The exact computation has the same weights.
const HALF_LIFE_MS: f64 = 1_200_000.0;

/// A pool with known capacity, in virtual time.
pub(crate) struct Pool {
    gateway: Gateway,
    pub(crate) host: MeshHost,
    now_ms: Arc<AtomicU64>,
    workers: Vec<WorkerId>,
    boot_id: BootId,
    turn: usize,
}

impl Pool {
    pub(crate) fn new(workers: usize) -> Self {
        let (mut gateway, now_ms) = (
            Gateway::start("first", 0, false),
            Arc::new(AtomicU64::new(0)),
        );
        let id = |nth| WorkerId::new(&format!("http://worker-{nth}"), 0).expect("a name");
        let spec = |nth| {
            let mut spec = WorkerSpec::new(id(nth));
            spec.models = vec![gateway.keyspace.model.clone()];
            spec
        };
        let (config, ms) = (
            Config::new((0..workers).map(spec).collect()),
            Arc::clone(&now_ms),
        );
        let clock = Clock::new(move || ms.load(Ordering::Relaxed) * 1_000);
        gateway.router = Router::new(config, 0, clock).expect("valid settings");
        let mut pool = Self {
            host: gateway.router.mesh_host(gateway.node.replica_id(), None),
            gateway,
            now_ms,
            workers: (0..workers).map(id).collect(),
            boot_id: BootId::new("boot").expect("a boot ID"),
            turn: 0,
        };
        for worker in pool.workers.clone() {
            pool.handle(Input::Local(Local::Probed {
                worker,
                started_at: Incarnation::unknown(),
                boot_id: pool.boot_id.clone(),
                capacity_tokens: Some(WORKER_TOKENS),
            }));
        }
        pool
    }

    /// Passes an input to the node. Returns the report of a placement, and applies all other changes.
    fn handle(&mut self, input: Input) -> Option<Change> {
        let (node, now_ms) = (&mut self.gateway.node, self.now_ms.load(Ordering::Relaxed));
        node.handle(MonoTime::from_ms(now_ms), wall(now_ms), input);
        let mut touched = None;
        while let Some(output) = node.poll_output() {
            if let Output::Changed(change) = output {
                if matches!(change, Change::Touched(_)) {
                    touched = Some(change);
                } else {
                    self.host.on(Output::Changed(change));
                }
            }
        }
        self.host.publish();
        touched
    }

    /// Places a prompt at a worker that has more than half of it, or at the next one. Returns the report for the host.
    fn place(&mut self, at_ms: u64, chain: &[BlockHash]) -> Option<Change> {
        self.now_ms.fetch_max(at_ms, Ordering::Relaxed);
        self.handle(Input::Elapsed);
        let keyspace = Arc::clone(&self.gateway.keyspace);
        let reading = self.gateway.router.link().reading();
        let overlap = reading.lookup(&keyspace, chain);
        let deepest = overlap.steps().first();
        let holder = deepest
            .filter(|step| 2 * step.depth as usize > chain.len())
            .and_then(|step| reading.id(step.iter().next()?).cloned());
        drop(reading);
        self.turn = (self.turn + usize::from(holder.is_none())) % self.workers.len();
        self.handle(Input::Local(Local::Place {
            worker: holder.unwrap_or_else(|| self.workers[self.turn].clone()),
            keyspace,
            incarnation: Incarnation::unknown().next(self.boot_id.clone()),
            chain: chain.into(),
            prompt_blocks: chain.len() as u32,
        }))
    }

    /// Places turns of 400 conversations. They start with 20,000 tokens, and each turn adds 1,024.
    pub(crate) fn converse(&mut self, turns: u64, mut report: impl FnMut(&mut MeshHost, Change)) {
        let (mut random, mut done) = (Random(1), [0; 400]);
        for turn in 0..turns {
            let user = random.below(done.len());
            let conversation = 1 + user + done[user] / 16 * done.len();
            let hash = |depth: usize| {
                let owner = conversation * usize::from(depth >= SHARED);
                BlockHash(mix(mix((owner << 32 | depth) as u64)))
            };
            let chain: Vec<_> = (0..LONG + done[user] % 16 * EVENT).map(hash).collect();
            done[user] += 1;
            let touched = self.place(turn * 5, &chain).expect("a new placement");
            report(&mut self.host, touched);
        }
    }

    fn curve(&self) -> Option<Curve> {
        let router = &self.gateway.router;
        let roster = router.roster();
        let pool = roster.models().pool(&self.gateway.keyspace.model)?;
        pool.curve(router.clock().now_us())
    }
}

pub(crate) fn measure(report: &mut Report) {
    for workers in [32, 2_000] {
        let (mut pool, mut ns) = (Pool::new(workers), Vec::new());
        pool.converse(40_000, |host, change| {
            ns.push(timed(|| host.on(Output::Changed(change))))
        });
        let name = |what| format!("curve_{workers}_workers_{what}");
        report.add(&name("mean"), "ns", mean(&ns), None);
        report.add(&name("median"), "ns", median(ns), None);
        let bytes = pool.curve().expect("enough requests").memory_bytes;
        report.add(&name("memory"), "MB", bytes as f64 / 1e6, None);
    }
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

/// A request of a trace: its time in milliseconds, and the IDs of its whole blocks.
type Request = (u64, Vec<u64>);

/// Compares the curve with an exact computation on an uncompressed trace in Mooncake's format.
pub(crate) fn compare(path: &str) -> Result<(), String> {
    let text =
        std::fs::read_to_string(path).map_err(|error| format!("cannot read {path}: {error}"))?;
    let (block_tokens, requests) = parse(&text).ok_or(format!("{path} has another format"))?;
    // A block of the trace becomes several of the usual size.
    let parts = (block_tokens / BLOCK_TOKENS as u64).max(1);
    let split = |id: &u64| {
        let first = mix(*id);
        (0..parts).map(move |part| BlockHash(mix(mix(first ^ part))))
    };
    let mut error_max = 0.0_f64;
    for workers in [8, 32, 128] {
        let (mut pool, mut ns) = (Pool::new(workers), Vec::new());
        for (at_ms, ids) in &requests {
            let chain: Vec<_> = ids.iter().flat_map(split).collect();
            let touched = pool.place(*at_ms, &chain);
            ns.extend(touched.map(|change| timed(|| pool.host.on(Output::Changed(change)))));
        }
        let curve = pool.curve().ok_or("the trace is too short")?;
        let exact = exact(
            &requests,
            curve.capacity_tokens as f64 / block_tokens as f64,
        );
        println!("{workers} workers of {WORKER_TOKENS} tokens, sizes {CURVE_SIZES:?}");
        println!("  exact   {exact:.3?}");
        println!(
            "  sampled {:.3?}, actual {:.3}",
            curve.hit_ratios, curve.actual
        );
        let (mb, mean_ns) = (curve.memory_bytes as f64 / 1e6, mean(&ns));
        println!(
            "  {mb:.1} MB; ns per placement: mean {mean_ns:.0}, median {:.0}",
            median(ns)
        );
        let errors = exact.iter().zip(curve.hit_ratios);
        error_max = errors.fold(error_max, |max, (exact, it)| max.max((exact - it).abs()));
    }
    println!("largest error: {:.1} points", 100.0 * error_max);
    if error_max > 0.02 {
        return Err("the error exceeds 2 points".to_owned());
    }
    Ok(())
}

/// Returns the tokens in a block, and the requests in the order of their times.
fn parse(text: &str) -> Option<(u64, Vec<Request>)> {
    let line = |line: &str| {
        let line: Value = serde_json::from_str(line).ok()?;
        let ids = line["hash_ids"].as_array()?.iter().map(Value::as_u64);
        let request = (
            line["timestamp"].as_f64()? as u64,
            ids.collect::<Option<_>>()?,
        );
        Some((line["input_length"].as_u64()?, request))
    };
    let mut lines: Vec<(u64, Request)> = text.lines().map(line).collect::<Option<_>>()?;
    lines.sort_by_key(|(_, (at_ms, _))| *at_ms);
    let (tokens, (_, ids)) = lines.iter().max_by_key(|(tokens, _)| *tokens)?;
    let block_tokens = 1 << (*tokens as f64 / ids.len().max(1) as f64).log2().round() as u32;
    let whole = |(tokens, (at_ms, mut ids)): (u64, Request)| {
        ids.truncate((tokens / block_tokens) as usize);
        (at_ms, ids)
    };
    Some((block_tokens, lines.into_iter().map(whole).collect()))
}

/// Returns the hit ratios of LRU caches that see every block. A Fenwick tree counts the blocks that were used after
/// another one.
fn exact(requests: &[Request], capacity_blocks: f64) -> [f64; CURVE_SIZES.len()] {
    let uses: usize = requests.iter().map(|(_, ids)| ids.len()).sum();
    let (mut sums, mut last_use, mut now) =
        (vec![0_i64; uses + 1], Table::<u64, usize>::default(), 0);
    let (mut hits, mut all) = ([0.0; CURVE_SIZES.len()], 0.0);
    let down = |at: &usize| Some(at & (at - 1)).filter(|next| *next > 0);
    let up = |at: &usize| Some(at + (at & at.wrapping_neg())).filter(|next| *next <= uses);
    let start_ms = requests.first().map_or(0, |(at_ms, _)| *at_ms);
    for (at_ms, ids) in requests {
        let weight = ((at_ms - start_ms) as f64 / HALF_LIFE_MS).exp2();
        all += weight * ids.len() as f64;
        for used in ids.iter().filter_map(|id| last_use.get(id)) {
            let older: i64 = successors(Some(*used), down).map(|at| sums[at]).sum();
            let newer = last_use.len() as f64 - older as f64;
            for (hits, size) in hits.iter_mut().zip(CURVE_SIZES) {
                *hits += weight * f64::from(newer < size * capacity_blocks);
            }
        }
        // Engines evict the end of a prompt first.
        for id in ids.iter().rev() {
            now += 1;
            successors(last_use.insert(*id, now), up).for_each(|at| sums[at] -= 1);
            successors(Some(now), up).for_each(|at| sums[at] += 1);
        }
    }
    hits.map(|hits| hits / all)
}
