//! [`Shutdown`]: the progress of a gateway's graceful shutdown, and of the restart that has to wait for it.
//!
//! As in the real gateway's `Running::stop`, a gateway first becomes unready, then finishes its requests as a full
//! member of the mesh, and only then says goodbye to its peers. There is no `drain_delay`, because the simulated load
//! balancer reacts at once.
//!
//! A plan's restart can come due while the old process is still shutting down. The restart is then *late*, and happens
//! when that process exits. Like a rolling update in Kubernetes, the plan shuts down no further gateway until the new
//! process is ready.

/// The default of the gateway's `limits.drain_timeout`.
const DRAIN_TIMEOUT_US: u64 = 3_600_000_000;
/// How long a real gateway waits for its last frames to reach its peers.
const LEAVE_TIMEOUT_US: u64 = 2_000_000;

/// The progress of a gateway's graceful shutdown.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shutdown {
    pub(crate) stage: Stage,
    /// When the current stage began.
    pub(crate) since_us: u64,
    pub(crate) is_restart_late: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The gateway serves normally, and waits for another gateway's late restart.
    Queued,
    /// The gateway gets no new requests, and finishes those that it has.
    Draining,
    /// The gateway has said goodbye, and its links are closing.
    Leaving,
    /// The new process of a late restart is running, but is not ready yet.
    Starting,
}

impl Shutdown {
    /// Returns whether the `queued` shutdown has to wait for this one.
    pub(crate) fn goes_before(self, queued: Self) -> bool {
        if self.stage == Stage::Queued {
            self.since_us < queued.since_us
        } else {
            self.is_restart_late
        }
    }

    /// Returns whether the current stage has to end, even though its work is not done.
    pub(crate) const fn has_timed_out(self, now_us: u64) -> bool {
        match self.stage {
            Stage::Draining => now_us - self.since_us >= DRAIN_TIMEOUT_US,
            Stage::Leaving => now_us - self.since_us >= LEAVE_TIMEOUT_US,
            Stage::Queued | Stage::Starting => false,
        }
    }
}
