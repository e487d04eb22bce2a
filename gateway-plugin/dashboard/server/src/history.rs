//! Stores recent mesh snapshots and streams them to a bounded number of readers as server-sent events (SSE).
//!
//! Each snapshot is encoded as JSON at most once, and [`covey_status::archive`] decides how long it is retained.
//! Encoding and compression cost more than building a snapshot, so most snapshots are not archived while the mesh is
//! idle and nobody is watching.

use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use covey_status::archive::{Archive, Encoded};
use covey_status::{FoundWorkers, MeshSnapshot, Verdict, WorkerIndex, WorkerOrder};
use futures_util::Stream;
use futures_util::stream::unfold;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::timeout;

/// The maximum number of concurrent readers.
pub const CLIENTS_MAX: usize = 64;
/// How often an idle stream sends an SSE comment to show that the connection is alive.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// A sentinel sequence number that tells all streams to end.
const CLOSED: u64 = u64::MAX;
/// The maximum number of consecutive idle snapshots to skip. The archive would mistake a gap of over 10 s for a clock
/// jump.
const SKIPPED_MAX: u64 = 8;
/// A page counts as open for this many snapshots after it has polled.
const POLLED_SNAPSHOTS: u32 = 4;

#[derive(Debug, Default)]
struct Snapshots {
    archive: Archive,
    latest: Option<Arc<MeshSnapshot>>,
    /// All workers at the time of `latest`; `None` for a recording.
    workers: Option<Arc<WorkerIndex>>,
    /// Whether `latest` has not been archived yet.
    is_pending: bool,
    /// The number of idle snapshots skipped between the archive's last entry and `latest`.
    skipped: u64,
    /// For how many more snapshots the last poll counts.
    polled_for: u32,
}

impl Snapshots {
    /// Archives the latest snapshot if it is still pending, and returns the archive.
    fn complete_archive(&mut self) -> &Archive {
        if take(&mut self.is_pending)
            && let Some(latest) = &mut self.latest
        {
            let encoded = Encoded::new(Arc::make_mut(latest));
            self.store(encoded);
        }
        &self.archive
    }

    fn store(&mut self, encoded: Encoded) {
        self.archive
            .push(encoded.after_skipped(take(&mut self.skipped)));
    }
}

/// The recent snapshots from a gateway or recording.
#[derive(Debug)]
pub struct History {
    snapshots: Mutex<Snapshots>,
    /// Wakes readers with the latest sequence number, or with [`CLOSED`].
    newest: watch::Sender<u64>,
    clients: AtomicUsize,
}

impl Default for History {
    fn default() -> Self {
        Self {
            snapshots: Mutex::default(),
            newest: watch::Sender::new(0),
            clients: AtomicUsize::new(0),
        }
    }
}

impl History {
    fn lock(&self) -> MutexGuard<'_, Snapshots> {
        self.snapshots.lock()
    }

    /// Adds a snapshot and wakes the readers. `workers` is the index for [`Self::search`].
    pub fn push(&self, mut snapshot: MeshSnapshot, workers: Option<WorkerIndex>) {
        let seq = snapshot.seq;
        let should_archive =
            !is_idle(&snapshot) || self.is_watched() || self.lock().skipped + 1 >= SKIPPED_MAX;

        // Encoding is slow in a large mesh, so do it outside the lock.
        let encoded = should_archive.then(|| Encoded::new(&mut snapshot));

        let mut snapshots = self.lock();
        snapshots.latest = Some(Arc::new(snapshot));
        snapshots.skipped += u64::from(snapshots.is_pending);
        snapshots.is_pending = !should_archive;
        snapshots.polled_for = snapshots.polled_for.saturating_sub(1);
        if let Some(encoded) = encoded {
            snapshots.store(encoded);
        }
        snapshots.workers = workers.map(Arc::new);
        drop(snapshots);

        self.newest.send_replace(seq);
    }

    /// Returns the archive's size in bytes and the time span that it covers.
    #[must_use]
    pub fn size(&self) -> (usize, Duration) {
        let archive = &self.lock().archive;
        (archive.bytes(), Duration::from_millis(archive.covered_ms()))
    }

    /// Searches all workers at the time of the last snapshot. Returns `None` without a snapshot, and for a recording.
    #[must_use]
    pub fn search(&self, text: &str, order: Option<WorkerOrder>) -> Option<FoundWorkers> {
        let snapshots = self.lock();
        let latest = snapshots.latest.clone()?;
        let workers = snapshots.workers.clone()?;
        drop(snapshots);
        Some(workers.search(&latest.gateways, text, order))
    }

    /// Returns the workers that have not started in time, as of the last snapshot.
    #[must_use]
    pub fn overdue_workers(&self) -> Vec<covey_crdt::id::WorkerId> {
        let workers = self.lock().workers.clone();
        workers.map_or_else(Vec::new, |index| index.overdue.clone())
    }

    /// Returns the last snapshot.
    #[must_use]
    pub fn latest(&self) -> Option<Arc<MeshSnapshot>> {
        self.lock().latest.clone()
    }

    /// Returns the last snapshot as JSON.
    #[must_use]
    pub fn latest_json(&self) -> Option<Bytes> {
        let last = self.lock().complete_archive().last().cloned()?;
        Some(last.json("", ""))
    }

    /// Returns the stored snapshots after sequence number `seq` as JSON lines. Each is decompressed when it is read.
    pub fn recording(&self, seq: u64) -> impl Iterator<Item = Bytes> + use<> {
        let all: Vec<_> = self.lock().complete_archive().all().cloned().collect();
        all.into_iter()
            .filter(move |snapshot| snapshot.seq > seq)
            .map(|snapshot| snapshot.json("", "\n"))
    }

    /// Returns the oldest stored snapshot after `seq`.
    fn after(&self, seq: u64) -> Option<Arc<Encoded>> {
        self.lock().archive.after(seq).cloned()
    }

    /// Returns an SSE stream of the stored snapshots after sequence number `seq`, followed by new ones. Without `seq`,
    /// the stream starts at the latest snapshot. A slow reader may miss snapshots.
    ///
    /// Returns `None` if there are too many readers.
    #[must_use]
    pub fn events(
        self: &Arc<Self>,
        seq: Option<u64>,
    ) -> Option<impl Stream<Item = Result<Bytes, std::convert::Infallible>> + Send + 'static> {
        let mut reader = Reader::admit(self)?;

        let newest_seq = self
            .lock()
            .complete_archive()
            .last()
            .map_or(0, |snapshot| snapshot.seq);
        reader.last_seq = match seq {
            None => newest_seq.saturating_sub(1),
            // The sequence number predates a server restart, so the reader needs every snapshot.
            Some(seq) if seq > newest_seq => 0,
            Some(seq) => seq,
        };

        Some(unfold(reader, |mut reader| async move {
            let event = reader.next_event().await?;
            Some((Ok(event), reader))
        }))
    }

    /// Ends all streams.
    pub fn close(&self) {
        self.newest.send_replace(CLOSED);
    }

    /// Records that a page has asked for the latest snapshot, and will keep doing so.
    pub(crate) fn record_poll(&self) {
        self.lock().polled_for = POLLED_SNAPSHOTS;
    }

    /// Returns whether a page is open, or a stream is being read.
    #[must_use]
    pub fn is_watched(&self) -> bool {
        self.clients() > 0 || self.lock().polled_for > 0
    }

    /// Returns the number of readers.
    #[must_use]
    pub fn clients(&self) -> usize {
        self.clients.load(Ordering::Relaxed)
    }
}

/// Returns whether a snapshot shows no requests, no problem and no change.
fn is_idle(snapshot: &MeshSnapshot) -> bool {
    snapshot.verdict.state == Verdict::Converged
        && snapshot.incidents.is_empty()
        && snapshot.events.is_empty()
        && snapshot.results.requests_per_s == 0.0
        && snapshot.workers.iter().all(|row| row.view.requests == 0)
}

/// The state of one SSE stream. A reader counts toward [`CLIENTS_MAX`] until it is dropped.
struct Reader {
    history: Arc<History>,
    newest: watch::Receiver<u64>,
    /// The sequence number of the last snapshot that the client has.
    last_seq: u64,
}

impl Reader {
    /// Registers a reader, or returns `None` if the limit is reached.
    fn admit(history: &Arc<History>) -> Option<Self> {
        history
            .clients
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |clients| {
                (clients < CLIENTS_MAX).then_some(clients + 1)
            })
            .ok()?;

        Some(Self {
            history: Arc::clone(history),
            newest: history.newest.subscribe(),
            last_seq: 0,
        })
    }

    /// Waits for the next snapshot or keep-alive. Returns `None` once the history is closed and fully sent.
    async fn next_event(&mut self) -> Option<Bytes> {
        loop {
            // Mark the notification as seen before reading the archive, so that a concurrent push is not missed.
            let is_closed = *self.newest.borrow_and_update() == CLOSED;
            if let Some(snapshot) = self.history.after(self.last_seq) {
                self.last_seq = snapshot.seq;
                let prefix = format!("event: snapshot\nid: {}\ndata: ", snapshot.seq);
                return Some(snapshot.json(&prefix, "\n\n"));
            }
            if is_closed {
                return None;
            }

            match timeout(KEEP_ALIVE, self.newest.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_sender_dropped)) => return None,
                Err(_elapsed) => return Some(Bytes::from_static(b": keep-alive\n\n")),
            }
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.history.clients.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;

    use super::*;
    use covey_status::archive::{AGE_MS_MAX, BYTES_MAX};

    fn snapshot(seq: u64) -> MeshSnapshot {
        MeshSnapshot {
            seq,
            ..MeshSnapshot::default()
        }
    }

    async fn next(
        stream: &mut (impl Stream<Item = Result<Bytes, std::convert::Infallible>> + Unpin),
    ) -> Option<u64> {
        let Ok(event) = stream.next().await?;
        let text = std::str::from_utf8(&event).expect("text").to_owned();
        let json = text
            .lines()
            .find_map(|line| line.strip_prefix("data: "))
            .expect("data");
        let snapshot: MeshSnapshot = serde_json::from_str(json).expect("a snapshot");
        assert!(
            text.starts_with(&format!("event: snapshot\nid: {}\n", snapshot.seq))
                && text.ends_with("\n\n")
        );
        Some(snapshot.seq)
    }

    #[tokio::test]
    async fn idle_snapshots_are_skipped_without_losing_an_event_or_the_last_one() {
        let history = Arc::new(History::default());
        let push = |seq| {
            let mut snapshot = snapshot(seq);
            snapshot.verdict.state = Verdict::Converged;
            snapshot
                .events
                .extend((seq == 12).then(covey_status::EventView::default));
            history.push(snapshot, None);
        };
        (1..=23).for_each(push);
        assert_eq!(history.latest().map(|it| it.seq), Some(23));
        let parse = |line: Bytes| serde_json::from_slice(&line).expect("a snapshot");
        let stored: Vec<MeshSnapshot> = history.recording(0).map(parse).collect();
        assert!(stored.iter().map(|it| it.seq).eq([9, 12, 21, 23]));
        assert_eq!(stored[1].events.len(), 1);
        // Without this field, the page would show a gap.
        assert!(
            history
                .latest_json()
                .is_some_and(|it| it.starts_with(b"{\"merged\":1,"))
        );

        push(24);
        let mut reader = Box::pin(history.events(None).expect("room"));
        (25..=26).for_each(push);
        for seq in 24..=26 {
            assert_eq!(next(&mut reader).await, Some(seq));
        }
    }

    #[test]
    fn an_open_page_gets_every_idle_snapshot_and_can_fetch_those_that_it_missed() {
        let history = History::default();
        history.record_poll();
        for seq in 1..=6 {
            let mut snapshot = snapshot(seq);
            snapshot.verdict.state = Verdict::Converged;
            history.push(snapshot, None);
        }
        assert!(!history.is_watched());

        let parse = |line: Bytes| serde_json::from_slice::<MeshSnapshot>(&line).expect("JSON");
        let seqs = history.recording(1).map(|line| parse(line).seq);
        assert_eq!(Vec::from_iter(seqs), [2, 3, 4, 6]);
    }

    #[tokio::test]
    async fn a_reader_gets_each_stored_and_new_snapshot_once() {
        let history = Arc::new(History::default());
        (1..=3).for_each(|seq| history.push(snapshot(seq), None));
        let mut all = Box::pin(history.events(Some(0)).expect("room"));
        let mut latest = Box::pin(history.events(None).expect("room"));
        let mut resumed = Box::pin(history.events(Some(3)).expect("room"));
        assert_eq!(
            [
                next(&mut all).await,
                next(&mut all).await,
                next(&mut all).await
            ],
            [Some(1), Some(2), Some(3)]
        );
        assert_eq!(next(&mut latest).await, Some(3));
        let pushing = Arc::clone(&history);
        let later = tokio::spawn(async move {
            tokio::task::yield_now().await;
            pushing.push(snapshot(4), None);
        });
        let got = tokio::join!(next(&mut all), next(&mut latest), next(&mut resumed));
        assert_eq!(got, (Some(4), Some(4), Some(4)));
        later.await.expect("pushed");
        history.close();
        assert_eq!(next(&mut all).await, None);
    }

    #[tokio::test]
    async fn storage_is_bounded_and_a_slow_reader_continues_with_the_oldest_snapshot() {
        let history = Arc::new(History::default());
        let mut slow = Box::pin(history.events(Some(0)).expect("room"));
        for seq in 1..=AGE_MS_MAX / 10_000 + 11 {
            let t_ms = seq * 10_000;
            history.push(
                MeshSnapshot {
                    t_ms,
                    ..snapshot(seq)
                },
                None,
            );
        }
        assert_eq!(next(&mut slow).await, Some(11));
        let text = "x".repeat(BYTES_MAX / 4);
        for seq in 0..6 {
            let source = covey_status::Source {
                cluster: text.clone(),
                ..Default::default()
            };
            history.push(
                MeshSnapshot {
                    seq: 10_000 + seq,
                    source,
                    ..MeshSnapshot::default()
                },
                None,
            );
        }
        assert!(history.size().0 <= BYTES_MAX);
    }

    #[tokio::test]
    async fn a_reader_from_before_a_restart_gets_all_snapshots() {
        let history = Arc::new(History::default());
        (1..=2).for_each(|seq| history.push(snapshot(seq), None));
        let mut from_before_a_restart = Box::pin(history.events(Some(500)).expect("room"));
        assert_eq!(
            [
                next(&mut from_before_a_restart).await,
                next(&mut from_before_a_restart).await
            ],
            [Some(1), Some(2)]
        );
    }

    #[tokio::test]
    async fn readers_above_the_limit_are_refused_until_others_leave() {
        let history = Arc::new(History::default());
        let readers: Vec<_> = (0..CLIENTS_MAX)
            .map(|_| history.events(None).expect("room"))
            .collect();
        assert!(history.events(None).is_none());
        drop(readers);
        assert!(history.events(None).is_some() && history.clients() == 0);
    }
}
