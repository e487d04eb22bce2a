//! The work of a request thread: hashing, and a whole request from its tokens or text to the report of its end.

use std::sync::Arc;

use covey_crdt::change::Coverage;
use covey_crdt::hash::{BlockHasher, HashKey};
use covey_crdt::keyspace::Unit;
use covey_crdt::scope::Scope;
use covey_prompt::{Request, RequestKey};
use covey_router::End;
use xxhash_rust::xxh3::xxh3_64_with_seed;
use zerocopy::IntoBytes;

use crate::gateway::{Gateway, keyspace};
use crate::prompt::{BLOCK_TOKENS, Prompt};
use crate::report::Report;
use crate::timing::{alternate, median, timed};
use crate::workload::{LONG, WORKERS, Workload};

/// Hashes as Dynamo's router does: each block, then the sequence of these hashes.
fn hash_as_dynamo(tokens: &[u32]) -> Vec<u64> {
    const SEED: u64 = 1337;
    // The size of a block is a setting there, too.
    let blocks = tokens.chunks_exact(std::hint::black_box(BLOCK_TOKENS));
    let mut hashes: Vec<u64> = blocks
        .map(|block| xxh3_64_with_seed(block.as_bytes(), SEED))
        .collect();
    let mut last = hashes[0];
    for hash in &mut hashes[1..] {
        last = xxh3_64_with_seed([last, *hash].as_bytes(), SEED);
        *hash = last;
    }
    hashes
}

/// A gateway that has the workload with the hashes of real prompts.
pub(crate) struct Requests(Gateway);

impl Requests {
    pub(crate) fn new(workload: &Workload, unit: Unit, block_units: usize) -> Self {
        let mut requests = Self(Gateway::new(Coverage::Placed, WORKERS));
        requests.0.keyspace = keyspace(unit, block_units);
        // The mesh thread applies placements. Its time is in the rows of stores.
        requests.0.router.link().connect(|_| true);
        for (worker, prompt) in (0..WORKERS)
            .map(|worker| (worker, &workload.shared))
            .chain(workload.held())
        {
            let key = requests.key(&prompt.tokens(0..prompt.blocks.len()));
            requests.0.place(worker, key.chain());
        }
        requests
    }

    fn key(&self, tokens: &[u32]) -> RequestKey {
        match self.0.keyspace.unit {
            Unit::Tokens => {
                RequestKey::of_tokens(&self.0.keyspace, &HashKey::ZERO, Scope::default(), tokens)
            }
            Unit::Bytes => {
                RequestKey::of_bytes(&self.0.keyspace, &HashKey::ZERO, b"", tokens.as_bytes())
            }
        }
    }

    pub(crate) fn serve(&self, tokens: &[u32]) {
        let request = Arc::new(Request::hashed(self.key(tokens)));
        let mut lease = self
            .0
            .router
            .route(&request)
            .expect("all workers are eligible");
        assert!(
            lease.decision().chosen.predicted_tokens > 0,
            "the request is routed by coverage"
        );
        lease.first_token();
        lease.finish(End::Completed);
    }
}

pub(crate) fn measure(report: &mut Report) {
    let tokens = Prompt::new(1, LONG).tokens(0..LONG);
    let root = BlockHasher::new(&keyspace(Unit::Tokens, BLOCK_TOKENS), &HashKey::ZERO, b"");
    let ours = || {
        let mut hashes = Vec::new();
        root.clone().tokens(&tokens, &mut hashes);
        hashes
    };
    let mut methods: [&dyn Fn() -> f64; 2] =
        [&|| timed(ours), &|| timed(|| hash_as_dynamo(&tokens))];
    let ns = alternate(&mut methods, |method| {
        [median((0..2_000).map(|_| method()))]
    });
    report.add_against(
        "hash_20k",
        "ns",
        ns[0][0],
        Some(("Dynamo's method", ns[1][0])),
    );

    let workload = Workload::new();
    let kinds = [(Unit::Tokens, BLOCK_TOKENS), (Unit::Bytes, 256)];
    let ns = alternate(
        &mut kinds.map(|(unit, size)| Requests::new(&workload, unit, size)),
        |requests| {
            let prompts = workload
                .long
                .iter()
                .cycle()
                .take(2_000)
                .map(|prompt| prompt.tokens(0..LONG));
            [median(
                prompts.map(|tokens| timed(|| requests.serve(&tokens))),
            )]
        },
    );
    report.add("request_20k", "ns", ns[0][0], None);
    report.add("request_80kb", "ns", ns[1][0], None);
}
