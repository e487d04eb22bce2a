//! Request bodies of each API, from reading to the end of their lease. The first byte selects the API.

#![no_main]

use std::sync::Arc;

use covey_crdt::id::ModelName;
use covey_fuzz::{MEMORY_BYTES_MAX, requests, seed, with_case, within};
use covey_prompt::Api;
use covey_router::{Clock, Config, End, Router, WorkerSpec};
use libfuzzer_sys::fuzz_target;

fuzz_target!(
    init: seed(requests().into_iter().map(|(api, body)| with_case(api, body))),
    |input: &[u8]| check(input)
);

fn check(input: &[u8]) {
    let [case, body @ ..] = input else { return };
    // One more case: all other APIs.
    let api = Api::ALL.get(usize::from(*case) % (Api::ALL.len() + 1));
    let router = router();
    within(MEMORY_BYTES_MAX, || {
        let request = Arc::new(router.read(api.copied(), body));
        if let Ok(mut lease) = router.route(&request) {
            lease.responded(200);
            lease.first_token();
            lease.finish(End::Completed);
        }
    });
}

/// Returns a new router, so that no input depends on earlier ones.
fn router() -> Arc<Router> {
    let name = |name| ModelName::new(name).expect("a name");
    let mut spec = WorkerSpec::parse("http://127.0.0.1:8000").expect("a URL");
    spec.models = vec![name("m")];
    spec.adapters = vec![name("a")];
    spec.context_tokens = Some(1_000);
    let mut config = Config::new(vec![spec]);
    // Short inputs have several blocks then.
    (config.mesh.block_bytes, config.tokens.block_tokens) = (16, Some(4));
    Router::new(config, 1, Clock::new(|| 1)).expect("valid settings")
}
