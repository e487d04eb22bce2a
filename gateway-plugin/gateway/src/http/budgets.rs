//! [`Budgets`]: all resources that clients can use up, with their limits from the configuration and the system.

use covey_router::Limit;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::warn;

use super::budget::Budget;
use crate::config::Config;

/// Maximum number of connections at the admin port, and at the health port of a picker.
const OPERATOR_CONNECTIONS_MAX: u64 = 128;
/// Open files for the mesh, logs, probes and operators: at least this many, and at most a quarter of all.
const RESERVED_FILES_MIN: u64 = 32;
const RESERVED_FILES_MAX: u64 = 8_192;
/// Part of `limits.body_memory` that permits one more unread body. Its connection buffers at most a sixteenth of that.
const BYTES_PER_UNREAD_BODY: u64 = 8 << 20;
const UNREAD_BODIES_MIN: u64 = 16;
/// Memory for the gateway's own responses. A connection with a short error on each of its streams needs 1 MiB.
const OWN_RESPONSES: Limit = Limit {
    amount: 16 << 20,
    is_shared: true,
};

/// The bounded resources of a gateway.
#[derive(Debug)]
pub(crate) struct Budgets {
    /// Connections of clients, of Envoy or of routers.
    pub(crate) connections: Budget,
    /// Requests in flight.
    pub(crate) requests: Budget,
    /// Bytes of request bodies, and of responses that are being read or wait for their client.
    pub(crate) memory: Budget,
    /// Bodies that are forwarded while they arrive, because there is no memory for them.
    pub(crate) unread_bodies: Budget,
    /// Bytes of the gateway's own responses that wait for HTTP/2 clients. They are no part of `memory`, because
    /// strangers must not take that from the keys.
    pub(crate) own_responses: Budget,
    /// The limit of open files of the process.
    files: u64,
}

impl Budgets {
    /// Creates the budgets. It raises the soft limit of open files to the hard one.
    pub(crate) fn new(config: &Config) -> Self {
        let files = raise_open_files();
        let [connections, requests, memory, unread_bodies] = limits(config, files).map(Budget::new);
        Self {
            connections,
            requests,
            memory,
            unread_bodies,
            own_responses: Budget::new(OWN_RESPONSES),
            files,
        }
    }

    pub(crate) fn configure(&self, config: &Config) {
        let budgets = [
            &self.connections,
            &self.requests,
            &self.memory,
            &self.unread_bodies,
        ];
        for (budget, limit) in budgets.into_iter().zip(limits(config, self.files)) {
            budget.set_limit(limit);
        }
    }

    /// Returns a new budget for the connections of a port that operators and probes use.
    pub(crate) fn operator_connections(&self) -> Budget {
        Budget::new(Limit {
            amount: (self.files / 16).clamp(4, OPERATOR_CONNECTIONS_MAX),
            is_shared: true,
        })
    }
}

/// Returns the limits in the order of the fields. It warns if the process cannot open enough files for them.
fn limits(config: &Config, files: u64) -> [Limit; 4] {
    let given = &config.limits;
    let reserved = (files / 4).clamp(RESERVED_FILES_MIN, RESERVED_FILES_MAX);
    // A connection needs one file, and a request one more for its worker.
    let (connections, requests) = (given.connections as u64, given.requests);
    let usable = files.saturating_sub(reserved).max(2);
    let connections_max = usable - requests.min(usable / 2);
    let fitting = (
        connections.min(connections_max),
        requests.min(usable - connections.min(connections_max)),
    );
    if fitting != (connections, requests) {
        let (connections, requests) = fitting;
        warn!(
            "the process can open only {files} files, so it accepts {connections} connections and {requests} requests; \
             raise the hard limit (ulimit -Hn, LimitNOFILE), or lower limits.connections and limits.requests"
        );
    }
    let unread_bodies = (given.body_memory / BYTES_PER_UNREAD_BODY).max(UNREAD_BODIES_MIN);
    [fitting.0, fitting.1, given.body_memory, unread_bodies].map(|amount| Limit {
        amount,
        is_shared: config.keys.len() > 1,
    })
}

/// Returns the limit that applies afterwards.
fn raise_open_files() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // macOS reports no hard limit, but can refuse more than its `OPEN_MAX`, which would leave the default of 256.
    let wanted = maximum.or(current.map(|files| files.max(10_240)));
    // If the system refuses, the old limit is returned.
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: wanted,
            maximum,
        },
    );
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}
