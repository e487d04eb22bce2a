//! Benchmarks the work done on a request's thread: hashing the prompt, routing it, and reporting the request's end.

use std::sync::Arc;

use covey_crdt::change::Coverage;
use covey_crdt::hash::HashKey;
use covey_crdt::scope::Scope;
use covey_prompt::{Request, RequestKey};
use covey_router::End;

use crate::gateway::Gateway;
use crate::workload::{WORKERS, Workload};

/// A gateway whose index holds the workload under real prompt hashes, so that incoming requests find cache hits.
pub(crate) struct Requests {
    gateway: Gateway,
}

impl Requests {
    /// Hashes the workload's prompts, and places them on their workers.
    pub(crate) fn new(workload: &Workload) -> Self {
        let gateway = Gateway::new(Coverage::Placed, WORKERS);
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

    /// Hashes a prompt.
    fn key(&self, tokens: &[u32]) -> RequestKey {
        let keyspace = &self.gateway.keyspace;
        RequestKey::from_tokens(keyspace, &HashKey::ZERO, Scope::default(), tokens)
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
