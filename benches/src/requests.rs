//! Benchmarks the work done on a request's thread: hashing the prompt, routing it, and reporting the request's end.

use std::sync::Arc;

use covey_crdt::change::Coverage;
use covey_crdt::hash::{BlockHash, BlockHasher, HashKey};
use covey_crdt::keyspace::Unit;
use covey_crdt::scope::Scope;
use covey_prompt::{Request, RequestKey};
use covey_router::End;
use xxhash_rust::xxh3::xxh3_64_with_seed;
use zerocopy::IntoBytes;

use crate::gateway::{Gateway, keyspace};
use crate::prompt::{BLOCK_TOKENS, Prompt};
use crate::report::Report;
use crate::timing::{compare, median, timed};
use crate::workload::{LONG_BLOCKS, WORKERS, Workload};

const CALLS: usize = 2_000;
/// Block size for prompts that are hashed as text.
const BLOCK_BYTES: usize = 256;

/// Hashes a prompt like NVIDIA Dynamo's router: first each block separately, then a second pass to chain the hashes.
fn hash_like_dynamo(tokens: &[u32]) -> Vec<u64> {
    const SEED: u64 = 1337;

    // Dynamo's block size is also a runtime setting, so keep the compiler from specializing on it.
    let blocks = tokens.chunks_exact(std::hint::black_box(BLOCK_TOKENS));
    let mut hashes: Vec<u64> = blocks
        .map(|block| xxh3_64_with_seed(block.as_bytes(), SEED))
        .collect();

    let mut parent = hashes[0];
    for hash in &mut hashes[1..] {
        parent = xxh3_64_with_seed([parent, *hash].as_bytes(), SEED);
        *hash = parent;
    }
    hashes
}

/// A gateway whose index holds the workload under real prompt hashes, so that incoming requests find cache hits.
pub(crate) struct Requests {
    gateway: Gateway,
}

impl Requests {
    /// Loads the workload, hashing its prompts in blocks of `block_units` tokens or bytes.
    pub(crate) fn new(workload: &Workload, unit: Unit, block_units: usize) -> Self {
        let mut gateway = Gateway::new(Coverage::Placed, WORKERS);
        gateway.keyspace = keyspace(unit, block_units);
        // Discard the index updates that requests cause. Another thread applies them, and `writes` measures that.
        gateway.router.link().connect(|_| true);
        let mut requests = Self { gateway };

        let shared_prefixes = (0..WORKERS).map(|worker| (worker, &workload.shared));
        for (worker, prompt) in shared_prefixes.chain(workload.assignments()) {
            let key = requests.key(&prompt.tokens(0..prompt.blocks.len()));
            requests.gateway.place(worker, key.chain());
        }
        requests
    }

    /// Hashes a prompt. For byte blocks, the tokens' raw bytes stand in for text.
    fn key(&self, tokens: &[u32]) -> RequestKey {
        let keyspace = &self.gateway.keyspace;
        match keyspace.unit {
            Unit::Tokens => {
                RequestKey::from_tokens(keyspace, &HashKey::ZERO, Scope::default(), tokens)
            }
            Unit::Bytes => RequestKey::from_bytes(keyspace, &HashKey::ZERO, b"", tokens.as_bytes()),
        }
    }

    /// Hashes and routes one request, then reports its first token and its completion.
    pub(crate) fn serve(&self, tokens: &[u32]) {
        let request = Arc::new(Request::hashed(self.key(tokens)));
        let mut lease = self
            .gateway
            .router
            .route(&request)
            .expect("all workers should be eligible");
        assert!(
            lease.decision().chosen.predicted_tokens > 0,
            "the request should find a cached prefix"
        );

        lease.first_token();
        lease.finish(End::Completed);
    }
}

/// Reports the time to hash a 20,000-token prompt, and to serve it both as token IDs and as 80 kB of text.
pub(crate) fn measure(report: &mut Report) {
    measure_hashing(report);

    let workload = Workload::new();
    let mut gateways = [
        Requests::new(&workload, Unit::Tokens, BLOCK_TOKENS),
        Requests::new(&workload, Unit::Bytes, BLOCK_BYTES),
    ];
    let times = compare(&mut gateways, |requests| {
        median(workload.long.iter().cycle().take(CALLS).map(|prompt| {
            let tokens = prompt.tokens(0..LONG_BLOCKS);
            timed(|| requests.serve(&tokens))
        }))
    });

    report.add("request_20k", "ns", times[0], None);
    report.add("request_80kb", "ns", times[1], None);
}

/// Compares Covey's block hashing with Dynamo's.
fn measure_hashing(report: &mut Report) {
    let tokens = Prompt::new(1, LONG_BLOCKS).tokens(0..LONG_BLOCKS);
    let hasher = BlockHasher::new(&keyspace(Unit::Tokens, BLOCK_TOKENS), &HashKey::ZERO, b"");

    let time_covey = || timed(|| hash_like_covey(hasher.clone(), &tokens));
    let time_dynamo = || timed(|| hash_like_dynamo(&tokens));
    let mut timers: [&dyn Fn() -> f64; 2] = [&time_covey, &time_dynamo];
    let times = compare(&mut timers, |timer| median((0..CALLS).map(|_| timer())));

    let baseline = Some(("Dynamo's method", times[1]));
    report.add_against("hash_20k", "ns", times[0], baseline);
}

fn hash_like_covey(mut hasher: BlockHasher, tokens: &[u32]) -> Vec<BlockHash> {
    let mut hashes = Vec::new();
    hasher.tokens(tokens, &mut hashes);
    hashes
}
