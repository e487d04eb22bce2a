//! Measures the dashboard's CPU and memory cost for one gateway in a mesh of 64 gateways, 2,000 workers and 5,000
//! tenants. See `docs/index-cost.md` for how to run it.
//!
//! Gateways send each other reports, which each gateway combines into one status *snapshot* per second. This benchmark
//! builds 25 minutes of snapshots, with one dashboard read and one search per second. A real mesh node supplies the
//! local view. The reports are synthetic, and differ slightly as if updates were in flight. Network I/O is not
//! measured.

#![expect(clippy::print_stdout, reason = "the output is the result")]

use std::collections::BTreeMap;
use std::hint::black_box;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use covey_crdt::id::{BootId, GatewayName, Incarnation, ReplicaId, WorkerId};
use covey_crdt::timestamp::WallMs;
use covey_dashboard::History;
use covey_mesh::feed::Role;
use covey_mesh::input::{Input, Local, MonoTime, RoutingStats};
use covey_mesh::limits::SUMMARY_WORKERS;
use covey_mesh::node::{Node, NodeConfig};
use covey_mesh::status::Phase;
use covey_mesh::summary::{
    FeedSummary, GatewayReport, PeerSummary, Reported, Summary, WorkerSummary,
};
use covey_router::{Clock, Config, Router, mix};
use covey_status::own::{FinishedRequest, LocalResults};
use covey_status::{SnapshotBuilder, SnapshotInput, Source, WorkerIndex, WorkerView};
use xxhash_rust::xxh3::xxh3_64;

const GATEWAYS: u64 = 64;
const WORKERS: u64 = 2_000;
const TENANTS: u64 = 5_000;
/// The request rate per gateway.
const REQUESTS_PER_S: u64 = 100;
const SECONDS: u64 = 25 * 60;
const START_MS: u64 = 1_800_000_000_000;

/// Matches the allocator that the gateway uses.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
/// The simulated clock, in microseconds.
static NOW_US: AtomicU64 = AtomicU64::new(0);

/// The total time spent in each stage.
#[derive(Default)]
struct Timings {
    /// Collecting the mesh and worker state.
    view: Duration,
    /// Building snapshots.
    snapshot: Duration,
    /// Storing snapshots in the history.
    history: Duration,
    /// Serving the latest snapshot.
    reader: Duration,
    /// Searching for workers.
    search: Duration,
    /// Recording request statistics.
    counting: Duration,
}

/// Simulates the mesh second by second, timing each stage, and prints the results.
fn main() {
    let clock = Clock::new(|| covey_router::Instant::from_micros(NOW_US.load(Ordering::Relaxed)));
    let router = Router::new(Config::new(Vec::new()), 0, clock).expect("the defaults");
    let mut results: Vec<_> = (0..GATEWAYS).map(|_| LocalResults::default()).collect();
    let node = node();
    let history = History::default();
    let mut builder = SnapshotBuilder::default();
    let mut reports: Vec<GatewayReport> = (0..GATEWAYS).map(report).collect();
    let mut timings = Timings::default();

    for second in 0..SECONDS {
        if second % 60 == 0 {
            eprintln!("minute {} of {}", second / 60 + 1, SECONDS / 60);
        }
        NOW_US.store(second * 1_000_000, Ordering::Relaxed);

        // Every gateway serves a second of traffic and updates its report.
        for ((index, report), results) in (0..).zip(&mut reports).zip(&mut results) {
            let seed = second * GATEWAYS + index;
            let routing = Some(timed(&mut timings.counting, || {
                simulate_traffic(results, &router, seed)
            }));
            report.summary = Arc::new(Summary {
                routing,
                ..summary(index, second)
            });
        }

        // The measured gateway combines the reports into a snapshot.
        let (view, local) = timed(&mut timings.view, || {
            let mut view = node.view(MonoTime::from_ms(0));
            // The node has no real peers, so substitute the synthetic reports after paying for the real view.
            black_box(&view);
            view.gateways.clone_from(&reports);
            let local = (0..WORKERS).map(|index| (worker(index), worker_view(index)));
            (Arc::new(view), local.collect::<BTreeMap<_, _>>())
        });
        let input = SnapshotInput {
            t_ms: START_MS + second * 1_000,
            source: Source::default(),
            viewer: None,
            view: &view,
            stopped: &[],
            workers: &local,
            pools: &[],
            faults: Vec::new(),
        };
        let snapshot = timed(&mut timings.snapshot, || builder.snapshot(input));

        // The dashboard stores the snapshot and serves one user.
        let workers = WorkerIndex {
            results: builder.worker_results(),
            view,
            local,
            overdue: Vec::new(),
            silent_ms: 0,
        };
        timed(&mut timings.history, || {
            history.push(snapshot, Some(workers))
        });
        timed(&mut timings.reader, || history.latest_json());
        timed(&mut timings.search, || {
            serde_json::to_vec(&history.search("worker-1", None)).expect("plain data serializes")
        });
    }

    // The loop counted requests for all gateways, but the result is the cost for one.
    timings.counting /= GATEWAYS as u32;
    print_results(&timings, &history);
}

/// Records one second of pseudo-random requests in a gateway's `results`, and returns the statistics that it would send
/// to its peers.
fn simulate_traffic(results: &mut LocalResults, router: &Router, seed: u64) -> RoutingStats {
    for random in (0..REQUESTS_PER_S).map(|index| mix(seed * REQUESTS_PER_S + index)) {
        let key = format!("key-{}", random % TENANTS);
        // The shifts yield a time to first token below 1,024 ms and fewer than 16,384 cached tokens.
        let ended = FinishedRequest {
            tenant: Some(&key),
            first_token: Some(Duration::from_millis(random >> 54)),
            duration: Duration::from_secs(3),
            prompt_tokens: Some(20_000),
            cached_tokens: Some(random >> 50),
            output_tokens: Some(200),
            ..FinishedRequest::default()
        };
        results.count(None, &ended);
        results.count_attempt(&worker(mix(random) % WORKERS), &ended);
    }

    RoutingStats {
        batches: results.batches(router),
        ..RoutingStats::default()
    }
}

/// Converts a total over the whole run to milliseconds per simulated second.
fn ms_per_second(total: Duration) -> f64 {
    total.as_secs_f64() * 1e3 / SECONDS as f64
}

/// Prints each stage's cost and the history size, then measures the initial download of a newly opened dashboard.
fn print_results(timings: &Timings, history: &History) {
    let stages = [
        ("view", timings.view),
        ("snapshot", timings.snapshot),
        ("history", timings.history),
        ("reader", timings.reader),
        ("search", timings.search),
        ("counting", timings.counting),
    ];
    let mut total = Duration::ZERO;
    for (name, time) in stages {
        println!("{name:10}{:6.2} ms per second", ms_per_second(time));
        total += time;
    }
    // 10 ms per second is 1 % of a core.
    let percent = ms_per_second(total) / 10.0;
    println!("{:10}{percent:6.2} % of a core", "total");

    let (bytes, covered) = history.size();
    println!(
        "the history has {:.1} MB and covers {:.1} minutes",
        bytes as f64 / 1e6,
        covered.as_secs_f64() / 60.0
    );

    let mut time = Duration::ZERO;
    let sizes: Vec<usize> = timed(&mut time, || {
        history.recording().map(|line| line.len()).collect()
    });
    println!(
        "opening the dashboard reads {} snapshots ({:.1} MB) in {} ms",
        sizes.len(),
        sizes.iter().sum::<usize>() as f64 / 1e6,
        time.as_millis()
    );
}

/// Runs `work` and adds its duration to `total`.
fn timed<T>(total: &mut Duration, work: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let result = black_box(work());
    *total += start.elapsed();
    result
}

/// Hashes the inputs into a reproducible pseudo-random number.
fn pseudo_random(numbers: [u64; 3]) -> u64 {
    xxh3_64(numbers.map(u64::to_le_bytes).as_flattened())
}

fn worker(index: u64) -> WorkerId {
    WorkerId::new(&format!("worker-{index:04}"), 0).expect("a name")
}

fn gateway(index: u64) -> GatewayName {
    GatewayName::new(&format!("gw-{index}")).expect("a name")
}

/// Generates the measured gateway's view of a healthy worker.
fn worker_view(index: u64) -> WorkerView {
    WorkerView {
        url: Some(format!("http://10.0.{}.{}:8000", index / 250, index % 250)),
        id: worker(index).to_string(),
        pool: Some("*".to_owned()),
        up: Some(true),
        ..WorkerView::default()
    }
}

/// Creates a mesh node and registers every worker with it, as if each had been probed.
fn node() -> Node {
    let config = NodeConfig {
        placement_ttl_ms: 900_000,
        ..NodeConfig::new(gateway(0))
    };
    let now = MonoTime::from_ms(0);
    let wall = WallMs(START_MS);
    let mut node = Node::new(config, ReplicaId::new(START_MS, 1), 1, now, wall);

    for index in 0..WORKERS {
        let probed = Local::Probed {
            worker: worker(index),
            started_at: Incarnation::unknown(),
            boot_id: BootId::new("1764400000.5").expect("a boot ID"),
            capacity_tokens: Some(1_000_000),
        };
        node.handle(now, wall, Input::Local(probed));
        while node.poll_output().is_some() {}
    }

    assert_eq!(node.summary(now).replica.workers, WORKERS);
    node
}

/// Generates one gateway's summary of a worker's cache.
fn worker_seen(gateway_index: u64, worker_index: u64) -> WorkerSummary {
    let random = |field| pseudo_random([gateway_index, worker_index, field]);
    WorkerSummary {
        worker: worker(worker_index).name().into(),
        incarnation: 1,
        blocks: 60_000 + random(0) % 999,
        stored: Some(60_000),
        digest: random(1),
        watermark_ms: Some(START_MS - random(2) % 60_000),
        newest_ms: Some(START_MS - random(3) % 60_000),
        ..WorkerSummary::default()
    }
}

/// Generates a gateway's subscription to a worker's KV events, if it is one of the worker's two subscribers.
fn feed_seen(gateway_index: u64, worker_index: u64) -> Option<FeedSummary> {
    let role = match (worker_index + gateway_index) % GATEWAYS {
        0 => Role::Publisher,
        1 => Role::Standby,
        _ => return None,
    };
    Some(FeedSummary {
        role,
        worker: worker(worker_index).name().into(),
        ..FeedSummary::default()
    })
}

/// Generates the parts of a gateway's report that stay constant during the run.
fn report(index: u64) -> GatewayReport {
    // Worker rows arrive one page per second, so earlier pages are older.
    let rows: Vec<WorkerSummary> = (0..WORKERS)
        .map(|worker| worker_seen(index, worker))
        .collect();
    let mut workers = Reported::default();
    for (second, page) in (0..).zip(rows.chunks(SUMMARY_WORKERS)) {
        let age_ms = 63_000 - second * 1_000;
        workers.push(page.to_vec(), age_ms);
    }

    let feeds = (0..WORKERS).filter_map(|worker| feed_seen(index, worker));
    GatewayReport {
        replica_id: ReplicaId::new(START_MS, index.into()),
        name: gateway(index),
        summary: Arc::default(),
        age_ms: 0,
        workers,
        feeds: Reported::new(feeds.collect(), 0),
    }
}

/// Generates the link state from gateway `index` to gateway `other`. During every fifth minute, a network partition
/// separates the odd and even gateways.
fn peer_seen(index: u64, other: u64, second: u64) -> PeerSummary {
    let is_partitioned = second / 60 % 5 == 4;
    let random = pseudo_random([index, other, second]);

    PeerSummary {
        name: gateway(other).as_str().into(),
        linked: !is_partitioned || index % 2 == other % 2,
        left: false,
        seed_record: None,
        last_seen_ms: Some(random % 250),
        lag_ops: Some(random % 7),
        lag_ms: Some(random % 23),
        rtt_us: Some(random % 1_999),
        loss_permille: Some(0),
        offset_ms: Some(0),
    }
}

/// Generates a gateway's replication summary for the given second.
fn summary(index: u64, second: u64) -> Summary {
    let others = (0..GATEWAYS).filter(|other| *other != index);
    let vector = pseudo_random([index, index, second]);
    Summary {
        phase: Phase::Clean,
        digest: Some(format!("{vector:032x}")),
        vector,
        peers: others
            .map(|other| peer_seen(index, other, second))
            .collect(),
        ..Summary::default()
    }
}
