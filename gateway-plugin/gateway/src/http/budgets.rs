//! [`Budgets`] holds every resource that clients could exhaust, sized from the configuration and the process's file
//! descriptor limit.

use covey_router::Limit;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::warn;

use super::budget::Budget;
use crate::config::{ClientProtocol, Config};

/// Connection limit of the admin port and of a picker's health port.
const OPERATOR_CONNECTIONS_MAX: u64 = 128;
/// A quarter of the file descriptors, within these bounds, is reserved for the mesh, logs, probes and operators.
const RESERVED_FILES_MIN: u64 = 32;
const RESERVED_FILES_MAX: u64 = 8_192;
/// One streamed body is allowed per this many bytes of `limits.body_memory`. Its connection buffers at most a sixteenth
/// of this amount.
const BYTES_PER_STREAMED_BODY: u64 = 8 << 20;
const STREAMED_BODIES_MIN: u64 = 16;
/// Memory for responses that the gateway generates itself. A connection with a short error on every stream needs 1 MiB.
const LOCAL_RESPONSES: Limit = Limit {
    amount: 16 << 20,
    is_multi_tenant: true,
};

/// The bounded resources of a gateway.
#[derive(Debug)]
pub(crate) struct Budgets {
    /// Connections from clients or Envoy.
    pub(crate) connections: Budget,
    /// Requests in flight.
    pub(crate) requests: Budget,
    /// Bytes of request bodies, and of responses that are being parsed or are buffered for a slow client.
    pub(crate) memory: Budget,
    /// Request bodies that are streamed to a worker because there is no memory to buffer them.
    pub(crate) streamed_bodies: Budget,
    /// Bytes of locally generated responses that HTTP/2 clients have not read yet. Separate from `memory`, so that
    /// unauthenticated clients cannot take memory from tenants.
    pub(crate) local_responses: Budget,
    /// The process's file descriptor limit.
    files: u64,
}

impl Budgets {
    /// Creates the budgets, after raising the soft file descriptor limit to the hard limit.
    pub(crate) fn new(config: &Config) -> Self {
        // An embedding gateway owns the process's limits and the connections.
        let files = if config.protocol == ClientProtocol::Embedded {
            u64::MAX
        } else {
            raise_open_files()
        };
        let limits = budget_limits(config, files);

        Self {
            connections: Budget::new(limits.connections),
            requests: Budget::new(limits.requests),
            memory: Budget::new(limits.memory),
            streamed_bodies: Budget::new(limits.streamed_bodies),
            local_responses: Budget::new(LOCAL_RESPONSES),
            files,
        }
    }

    /// Applies the limits of a reloaded configuration.
    pub(crate) fn configure(&self, config: &Config) {
        let limits = budget_limits(config, self.files);
        self.connections.set_limit(limits.connections);
        self.requests.set_limit(limits.requests);
        self.memory.set_limit(limits.memory);
        self.streamed_bodies.set_limit(limits.streamed_bodies);
    }

    /// Creates a separate connection budget for an admin or health port.
    pub(crate) fn operator_connections(&self) -> Budget {
        Budget::new(Limit {
            amount: (self.files / 16).clamp(4, OPERATOR_CONNECTIONS_MAX),
            is_multi_tenant: true,
        })
    }
}

/// The limits that depend on the configuration.
struct BudgetLimits {
    connections: Limit,
    requests: Limit,
    memory: Limit,
    streamed_bodies: Limit,
}

/// Returns the configured limits. If they need more than `files` file descriptors, lowers them with a warning.
fn budget_limits(config: &Config, files: u64) -> BudgetLimits {
    let wanted = &config.limits;
    let wanted_connections = wanted.connections as u64;
    let reserved = (files / 4).clamp(RESERVED_FILES_MIN, RESERVED_FILES_MAX);
    let usable = files.saturating_sub(reserved).max(2);

    // Each client connection needs a descriptor, and each request needs another one for its worker connection. Requests
    // are guaranteed up to half of the descriptors.
    let guaranteed_requests = wanted.requests.min(usable / 2);
    let connections = wanted_connections.min(usable - guaranteed_requests);
    let requests = wanted.requests.min(usable - connections);
    if connections < wanted_connections || requests < wanted.requests {
        warn!(
            "the process can open only {files} files, so it accepts {connections} connections and {requests} requests; \
            raise the hard limit (ulimit -Hn, LimitNOFILE), or lower limits.connections and limits.requests"
        );
    }

    let streamed_bodies = (wanted.body_memory / BYTES_PER_STREAMED_BODY).max(STREAMED_BODIES_MIN);
    let limit = |amount| Limit {
        amount,
        is_multi_tenant: config.keys.len() > 1,
    };
    // A proxy sends the requests of all its tenants over the same connections, so those are not divided.
    let divided = |amount| Limit {
        amount,
        is_multi_tenant: config.keys.len() > 1 || config.tenant_header.is_some(),
    };
    BudgetLimits {
        connections: limit(connections),
        requests: divided(requests),
        memory: divided(wanted.body_memory),
        streamed_bodies: limit(streamed_bodies),
    }
}

/// Tries to raise the soft file descriptor limit to the hard limit, and returns the limit now in effect.
fn raise_open_files() -> u64 {
    /// macOS reports no hard limit, but may reject anything above this, which would leave the default of 256.
    const MACOS_OPEN_MAX: u64 = 10_240;

    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: maximum.or(current.map(|files| files.max(MACOS_OPEN_MAX))),
        maximum,
    };

    // On failure, the old limit stays in effect.
    let _ = setrlimit(Resource::Nofile, raised);
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}
