//! Fuzzes request bodies through parsing, routing and completion. The input's first byte selects the API.

#![no_main]

use std::sync::Arc;

use covey_crdt::id::ModelName;
use covey_fuzz::{MEMORY_BYTES_MAX, requests, with_case, with_memory_limit, write_seeds};
use covey_prompt::Api;
use covey_router::{Clock, Config, End, Router, WorkerSpec};
use libfuzzer_sys::fuzz_target;

fuzz_target!(
    init: write_seeds(requests().into_iter().map(|(api, body)| with_case(api, body))),
    |input: &[u8]| check(input)
);

/// Parses and routes one request. If the router accepts it, reports a successful response.
fn check(input: &[u8]) {
    let [case, body @ ..] = input else { return };
    // The extra index yields `None`, which stands for an API that the router does not know.
    let api = Api::ALL.get(usize::from(*case) % (Api::ALL.len() + 1));
    let router = router();

    with_memory_limit(MEMORY_BYTES_MAX, || {
        let request = Arc::new(router.read(api.copied(), body));
        if let Ok(mut lease) = router.route(&request) {
            lease.responded(200);
            lease.first_token();
            lease.finish(End::Completed);
        }
    });
}

/// Creates a router with one worker. Every input gets a fresh router, so that failures reproduce on their own.
fn router() -> Arc<Router> {
    let name = |name| ModelName::new(name).expect("the model name should be valid");
    let mut spec =
        WorkerSpec::parse("http://127.0.0.1:8000").expect("the worker URL should be valid");
    spec.models = vec![name("m")];
    spec.adapters = vec![name("a")];
    spec.context_tokens = Some(1_000);

    let mut config = Config::new(vec![spec]);
    // Use small blocks, so that even short inputs span several of them.
    config.mesh.block_bytes = 16;
    config.tokens.block_tokens = Some(4);
    Router::new(config, 1, Clock::new(|| covey_router::Instant::from_micros(1))).expect("the router settings should be valid")
}
