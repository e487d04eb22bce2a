//! [`Readers`]: the threads that read and edit large bodies, so that these do not delay other requests.
//!
//! Upholds I14: an API key uses at most half of the threads, and its work counts until it ends, also after its client
//! has left.

use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use covey_crdt::table::Table;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use super::in_flight::InFlight;

/// Size up to which any body is read in a fraction of [`SLOW`].
const TINY_BYTES_MAX: usize = 8 << 10;
/// Time from which the reading of a small body counts as slow. Conversations take a tenth of it.
const SLOW: Duration = Duration::from_millis(2);
/// After a slow body, those of its client are read by the threads for this multiple of its time.
const PENALTY: u32 = 50;

/// Limits the bodies that are read at the same time.
#[derive(Debug)]
pub(crate) struct Readers {
    threads: usize,
    permits: Arc<Semaphore>,
    /// Has an entry for each API key that has used the threads.
    clients: Mutex<Table<u64, ClientState>>,
}

/// A body that has to be read.
pub(super) struct Job<'a> {
    pub(super) in_flight: &'a Arc<InFlight>,
    pub(super) body_bytes: usize,
    pub(super) is_slow: bool,
    pub(super) has_several_keys: bool,
}

#[derive(Debug)]
struct ClientState {
    permits: Arc<Semaphore>,
    slow_until: Instant,
}

impl Default for Readers {
    fn default() -> Self {
        // With two, one key cannot make another one wait.
        let threads = available_parallelism().map_or(2, usize::from).max(2);
        Self {
            threads,
            permits: Arc::new(Semaphore::new(threads)),
            clients: Mutex::default(),
        }
    }
}

impl Readers {
    /// Runs the work on a body: at once, unless it is slow or its client has just sent a slow one.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        job: Job<'_>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if job.body_bytes <= TINY_BYTES_MAX && !job.is_slow {
            return work();
        }
        let (client, start) = (job.in_flight.client.id, Instant::now());
        let is_penalized = |client: &ClientState| start < client.slow_until;
        if !job.is_slow && !self.clients.lock().get(&client).is_some_and(is_penalized) {
            let (result, time) = (work(), start.elapsed());
            if time >= SLOW {
                self.with(client, |client| client.slow_until = start + time * PENALTY);
            }
            return result;
        }
        // Its own permit comes first, so that a client has few places in the queue for the threads.
        let own = job
            .has_several_keys
            .then(|| self.with(client, |it| Arc::clone(&it.permits)));
        let own = match own {
            Some(own) => own.acquire_owned().await.ok(),
            None => None,
        };
        let held = (
            own,
            Arc::clone(&self.permits).acquire_owned().await,
            Arc::clone(job.in_flight),
        );
        let done = spawn_blocking(move || {
            let _held = held;
            work()
        });
        match done.await.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(result) => result,
            Err(Ok(panic)) => resume_unwind(panic),
            // The runtime is shutting down.
            Err(Err(_)) => std::future::pending().await,
        }
    }

    fn with<T>(&self, client: u64, act: impl FnOnce(&mut ClientState) -> T) -> T {
        act(self
            .clients
            .lock()
            .entry(client)
            .or_insert_with(|| ClientState {
                permits: Arc::new(Semaphore::new(self.threads / 2)),
                slow_until: Instant::now(),
            }))
    }
}
