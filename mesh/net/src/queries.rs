//! Queue of queries for the replica. The mesh thread answers one query per turn, so a turn is extended by at most one
//! page.
//!
//! Upholds I9: the queue is bounded.

use std::time::Duration;

use covey_mesh::inspection::{Page, Query};
use covey_mesh::node::Node;
use crossbeam::queue::ArrayQueue;
use tokio::sync::oneshot;

/// Longest time that a reader waits for the mesh thread. Usually, the reply takes a few milliseconds.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Waiting queries.
const WAITING_MAX: usize = 8;

/// Reason for a query without a reply. The node is unchanged.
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
pub(crate) struct Queries(ArrayQueue<Job>);

impl Default for Queries {
    fn default() -> Self {
        Self(ArrayQueue::new(WAITING_MAX))
    }
}

impl Queries {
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

    /// Answers the next query that still has a waiting reader.
    pub(crate) fn answer_one(&self, node: &mut Node) {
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
