//! Measures the cost of the dashboard for a gateway in a mesh of 64 gateways, 2,000 workers and 5,000 keys.
//!
//! `docs/index-cost.md` has its command. It builds the snapshots of 25 minutes, with one reader and
//! one search each second. The report of the gateway itself comes from a real node. Those of its peers are generated,
//! with differences in flight, and the mesh is partitioned for one minute of every five. Sockets are not included.

#![expect(clippy::print_stdout, reason = "the output is the result")]

use std::collections::BTreeMap;
use std::hint::black_box;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use covey_crdt::id::{BootId, GatewayName, Incarnation, ReplicaId, WorkerId};
use covey_crdt::timestamp::WallMs;
use covey_gateway::dashboard::History;
use covey_mesh::feed::Role;
use covey_mesh::input::{Input, Local, MonoTime, RoutingStats};
use covey_mesh::limits::SUMMARY_WORKERS;
use covey_mesh::node::{Node, NodeConfig};
use covey_mesh::status::Phase;
use covey_mesh::summary::{FeedSeen, GatewayReport, PeerSeen, Reported, Summary, WorkerSeen};
use covey_router::{Clock, Config, Router, mix};
use covey_status::own::{Ended, OwnResults};
use covey_status::{SnapshotBuilder, SnapshotInput, Source, WorkerIndex, WorkerView};
use xxhash_rust::xxh3::xxh3_64;

const GATEWAYS: u64 = 64;
const WORKERS: u64 = 2_000;
const KEYS: u64 = 5_000;
/// Of each gateway.
const REQUESTS_PER_S: u64 = 100;
const SECONDS: u64 = 25 * 60;
const START_MS: u64 = 1_800_000_000_000;

/// The allocator of the gateway.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
static NOW_US: AtomicU64 = AtomicU64::new(0);

fn main() {
    let clock = Clock::new(|| NOW_US.load(Ordering::Relaxed));
    let router = Router::new(Config::new(Vec::new()), 0, clock).expect("the defaults");
    let mut results: Vec<_> = (0..GATEWAYS).map(|_| OwnResults::default()).collect();
    let (node, history) = (node(), History::default());
    let mut builder = SnapshotBuilder::default();
    let mut reports: Vec<GatewayReport> = (0..GATEWAYS).map(report).collect();
    let mut times = [Duration::ZERO; 6];
    for second in 0..SECONDS {
        if second % 60 == 0 {
            eprintln!("minute {} of {}", second / 60 + 1, SECONDS / 60);
        }
        NOW_US.store(second * 1_000_000, Ordering::Relaxed);
        for ((nth, report), results) in (0..).zip(&mut reports).zip(&mut results) {
            let seed = second * GATEWAYS + nth;
            let routing = Some(timed(&mut times[5], || traffic(results, &router, seed)));
            report.summary = Arc::new(Summary {
                routing,
                ..summary(nth, second)
            });
        }
        let (view, local) = timed(&mut times[0], || {
            let mut view = node.view(MonoTime::from_ms(0));
            black_box(&view);
            view.gateways.clone_from(&reports);
            let local = (0..WORKERS).map(|nth| (worker(nth), local(nth)));
            (Arc::new(view), local.collect::<BTreeMap<_, _>>())
        });
        let input = SnapshotInput {
            t_ms: START_MS + second * 1_000,
            source: Source::default(),
            viewer: None,
            view: &view,
            gone: &[],
            workers: &local,
            pools: &[],
            faults: Vec::new(),
        };
        let snapshot = timed(&mut times[1], || builder.snapshot(input));
        let workers = WorkerIndex {
            results: builder.worker_results(),
            view,
            local,
            overdue: Vec::new(),
            silent_ms: 0,
        };
        timed(&mut times[2], || history.push(snapshot, Some(workers)));
        timed(&mut times[3], || history.latest_json());
        timed(&mut times[4], || {
            serde_json::to_vec(&history.search("worker-1", None)).expect("plain data serializes")
        });
    }
    // Each gateway counts only its own requests.
    times[5] /= GATEWAYS as u32;
    print(&times, &history);
}

/// Returns the report of a gateway after a second of requests.
fn traffic(results: &mut OwnResults, router: &Router, seed: u64) -> RoutingStats {
    for random in (0..REQUESTS_PER_S).map(|nth| mix(seed * REQUESTS_PER_S + nth)) {
        let key = format!("key-{}", random % KEYS);
        let ended = Ended {
            key: Some(&key),
            first_token: Some(Duration::from_millis(random >> 54)),
            duration: Duration::from_secs(3),
            prompt_tokens: Some(20_000),
            cached_tokens: Some(random >> 50),
            output_tokens: Some(200),
            ..Ended::default()
        };
        results.count(None, &ended);
        results.count_attempt(&worker(mix(random) % WORKERS), &ended);
    }
    RoutingStats {
        batches: results.batches(router),
        ..RoutingStats::default()
    }
}

fn print(times: &[Duration; 6], history: &History) {
    let ms_per_s = |time: &Duration| time.as_secs_f64() * 1e3 / SECONDS as f64;
    let names = [
        "view", "snapshot", "history", "reader", "search", "counting",
    ];
    for (name, time) in names.iter().zip(times) {
        println!("{name:10}{:6.2} ms per second", ms_per_s(time));
    }
    let percent = ms_per_s(&times.iter().sum()) / 10.0;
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
        "a page that opens reads {} snapshots with {:.1} MB in {} ms",
        sizes.len(),
        sizes.iter().sum::<usize>() as f64 / 1e6,
        time.as_millis()
    );
}

fn timed<T>(total: &mut Duration, work: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let result = black_box(work());
    *total += start.elapsed();
    result
}

fn random(numbers: [u64; 3]) -> u64 {
    xxh3_64(numbers.map(u64::to_le_bytes).as_flattened())
}

fn worker(nth: u64) -> WorkerId {
    WorkerId::new(&format!("worker-{nth:04}"), 0).expect("a name")
}

fn gateway(nth: u64) -> GatewayName {
    GatewayName::new(&format!("gw-{nth}")).expect("a name")
}

fn local(nth: u64) -> WorkerView {
    WorkerView {
        url: Some(format!("http://10.0.{}.{}:8000", nth / 250, nth % 250)),
        id: worker(nth).to_string(),
        pool: Some("*".to_owned()),
        up: Some(true),
        ..WorkerView::default()
    }
}

/// Returns a node whose replica has all workers.
fn node() -> Node {
    let config = NodeConfig {
        placement_ttl_ms: 900_000,
        ..NodeConfig::new(gateway(0))
    };
    let (now, wall) = (MonoTime::from_ms(0), WallMs(START_MS));
    let mut node = Node::new(config, ReplicaId::new(START_MS, 1), 1, now, wall);
    for nth in 0..WORKERS {
        let probed = Local::Probed {
            worker: worker(nth),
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

/// Returns the rows of a gateway, in the pages in which they arrive.
fn report(nth: u64) -> GatewayReport {
    let seen = |of: u64| WorkerSeen {
        worker: worker(of).name().into(),
        incarnation: 1,
        blocks: 60_000 + random([nth, of, 0]) % 999,
        stored: Some(60_000),
        digest: random([nth, of, 1]),
        watermark_ms: Some(START_MS - random([nth, of, 2]) % 60_000),
        newest_ms: Some(START_MS - random([nth, of, 3]) % 60_000),
        ..WorkerSeen::default()
    };
    let mut workers = Reported::default();
    let all: Vec<WorkerSeen> = (0..WORKERS).map(seen).collect();
    for (second, page) in (0..).zip(all.chunks(SUMMARY_WORKERS)) {
        workers.push(page.to_vec(), 63_000 - second * 1_000);
    }
    let feed = |of: u64| {
        let roles = [Role::Publisher, Role::Standby];
        Some(FeedSeen {
            role: *roles.get(((of + nth) % GATEWAYS) as usize)?,
            worker: worker(of).name().into(),
            ..FeedSeen::default()
        })
    };
    GatewayReport {
        replica_id: ReplicaId::new(START_MS, nth.into()),
        name: gateway(nth),
        summary: Arc::default(),
        age_ms: 0,
        workers,
        feeds: Reported::new((0..WORKERS).filter_map(feed).collect(), 0),
    }
}

fn summary(nth: u64, second: u64) -> Summary {
    let is_partitioned = second / 60 % 5 == 4;
    let peer = |other: u64| {
        let random = random([nth, other, second]);
        PeerSeen {
            name: gateway(other).as_str().into(),
            linked: !is_partitioned || nth % 2 == other % 2,
            left: false,
            last_seen_ms: Some(random % 250),
            lag_ops: Some(random % 7),
            lag_ms: Some(random % 23),
            rtt_us: Some(random % 1_999),
            offset_ms: Some(0),
        }
    };
    let others = (0..GATEWAYS).filter(|other| *other != nth);
    let vector = random([nth, nth, second]);
    Summary {
        phase: Phase::Clean,
        digest: Some(format!("{vector:032x}")),
        vector,
        peers: others.map(peer).collect(),
        ..Summary::default()
    }
}
