//! The queue through which other threads inspect the replica, one page of results at a time.
//!
//! The mesh thread serves one query per loop iteration, so inspection cannot hold up replication. The queue has a fixed
//! capacity (I9: memory is bounded).

use std::time::Duration;

use covey_mesh::inspection::{Page, Query};
use covey_mesh::node::Node;
use crossbeam::queue::ArrayQueue;
use tokio::sync::oneshot;

/// How long a caller waits for the mesh thread. A reply usually takes a few milliseconds.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The queue capacity.
const WAITING_MAX: usize = 8;

/// Why a query got no reply. The node is unaffected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// Too many queries are waiting. Retry after a moment.
    #[error("{WAITING_MAX} queries are already waiting; retry after a moment")]
    Busy,
    /// The mesh thread did not reply within [`QUERY_TIMEOUT`]: it has stalled or is restarting. Check its status and
    /// retry.
    #[error("the mesh thread did not reply within {} s: it has stalled or is restarting; see `covey status`",
        QUERY_TIMEOUT.as_secs())]
    TimedOut,
}

enum Job {
    Query(Query, oneshot::Sender<Page>),
    TestHook(Box<dyn FnOnce(&mut Node) + Send>),
}

/// Queries for the mesh thread. If the thread is replaced, the next one answers the remaining queries.
#[derive(Debug)]
pub(crate) struct InspectionQueue(ArrayQueue<Job>);

impl Default for InspectionQueue {
    fn default() -> Self {
        Self(ArrayQueue::new(WAITING_MAX))
    }
}

impl InspectionQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Queues a query. The receiver yields the reply.
    pub(crate) fn submit(&self, query: Query) -> Result<oneshot::Receiver<Page>, QueryError> {
        let (reply, page) = oneshot::channel();
        self.push(Job::Query(query, reply))?;
        Ok(page)
    }

    pub(crate) fn submit_hook(
        &self,
        hook: Box<dyn FnOnce(&mut Node) + Send>,
    ) -> Result<(), QueryError> {
        self.push(Job::TestHook(hook))
    }

    fn push(&self, job: Job) -> Result<(), QueryError> {
        self.0.push(job).map_err(|_| QueryError::Busy)
    }

    /// Runs one job, skipping any queries whose caller has given up.
    pub(crate) fn run_next(&self, node: &mut Node) {
        while let Some(job) = self.0.pop() {
            match job {
                Job::TestHook(hook) => return hook(node),
                Job::Query(_, reply) if reply.is_closed() => {}
                Job::Query(query, reply) => {
                    // This fails if the reader has stopped waiting.
                    let _ = reply.send(node.inspect(&query));
                    return;
                }
            }
        }
    }
}
