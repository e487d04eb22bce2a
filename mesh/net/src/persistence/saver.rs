//! Persists the replica (this gateway's copy of the replicated state) for warm restarts.
//!
//! [`Saver`] writes the state file periodically and during a graceful shutdown, and [`restore`] loads it at startup.
//! The file consists of small *sections*, which the mesh thread encodes or merges one at a time. Disk I/O runs on a
//! separate thread, so a slow disk cannot stall the mesh (I11: a mesh fault never fails a request).

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use covey_crdt::change::Change;
use covey_crdt::id::WorkerId;
use covey_mesh::input::MonoTime;
use covey_mesh::node::{Node, Restore, Save};
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use tracing::{debug, info, warn};

use crate::config::StateConfig;
use crate::persistence::state_file::{Header, NAME, SectionReader, SectionWriter, damaged};
use crate::shared::Shared;
use crate::statistics::saved_state::SavedState;

/// Capacity of the channel between the mesh thread and the I/O thread, in sections.
const QUEUED_MAX: usize = 4;
/// The pause between sections of a periodic save, which keeps the mesh thread mostly free for replication.
const SECTION_PAUSE: Duration = Duration::from_millis(5);
/// The shortened save interval after an operator changes a worker.
const URGENT_INTERVAL: Duration = Duration::from_secs(1);
/// The shortened save interval after a failure, since the failed save may have contained an operator's change.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Loading is abandoned if the disk makes no progress for this long.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// A save is reported as failed if the disk makes no progress for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// How often the mesh thread checks on the I/O thread while it waits.
const POLL: Duration = Duration::from_millis(100);

/// Updates the published statistics about the state file.
fn update_stats(shared: &Shared, change: impl Fn(&mut SavedState)) {
    shared.saved.rcu(|before| {
        let mut state = SavedState::clone(before);
        change(&mut state);
        state
    });
}

/// An encoded section on its way to the writer thread.
struct QueuedSection {
    bytes: Vec<u8>,
    is_last: bool,
}

/// Schedules saves, and feeds encoded sections to the writer thread.
pub(crate) struct Saver {
    config: StateConfig,
    shared: Arc<Shared>,
    /// When the last save started.
    started_at: MonoTime,
    /// When the writer last accepted a section or was idle.
    progress_at: MonoTime,
    /// Nothing is encoded before this time.
    paused_until: MonoTime,
    /// The current labels of each worker that has any.
    labels: BTreeMap<WorkerId, Vec<Arc<str>>>,
    /// Whether labels have changed since the last save started.
    is_urgent: bool,
    /// While a save is being encoded: its cursor, and the channel to the writer.
    open: Option<(Save, Sender<QueuedSection>)>,
    writer: Option<JoinHandle<()>>,
}

impl Saver {
    pub(crate) fn new(config: StateConfig, shared: Arc<Shared>) -> Self {
        let now = shared.platform.mono();
        Self {
            config,
            shared,
            started_at: now,
            progress_at: now,
            paused_until: now,
            labels: BTreeMap::new(),
            is_urgent: false,
            open: None,
            writer: None,
        }
    }

    /// Brings the next save forward if a worker's labels changed.
    ///
    /// Labels record that an operator drained or added the worker. Unlike cache coverage, they cannot be relearned from
    /// traffic.
    pub(crate) fn record_change(&mut self, change: &Change) {
        let Change::Worker(record) = change else {
            return;
        };

        let previous_labels = self.labels.remove(&record.worker).unwrap_or_default();
        self.is_urgent |= previous_labels != record.labels;
        if !record.labels.is_empty() {
            self.labels
                .insert(record.worker.clone(), record.labels.clone());
        }
    }

    /// Returns when [`Self::poll`] next has work to do.
    pub(crate) fn next_at(&self) -> MonoTime {
        let configured = self.config.interval;
        let interval = match self.open {
            Some(_) => Duration::ZERO,
            // All sections are queued, but the writer could still hang. Detect that before the next save is due.
            None if self.is_writing() => WRITE_TIMEOUT.min(configured),
            None if self.is_urgent => URGENT_INTERVAL.min(configured),
            None if self.shared.saved.load().error.is_some() => RETRY_INTERVAL.min(configured),
            None => configured,
        };
        self.paused_until.max(self.started_at + interval)
    }

    /// Advances the periodic save by at most one section, starting a new save if one is due. Also reports a writer that
    /// has stopped making progress.
    pub(crate) fn poll(&mut self, node: &Node) {
        if self.shared.platform.mono() < self.next_at() {
            return;
        }

        if self.open.is_none() && !self.is_writing() {
            self.start(node);
        }
        let is_open = self.open.is_some();
        let is_sent = self.send_section(node);

        let now = self.shared.platform.mono();
        if is_sent || !self.is_writing() {
            self.progress_at = now;
        } else if now.since(self.progress_at) >= WRITE_TIMEOUT {
            self.progress_at = now;
            let error = io::Error::other(
                "the disk, or the gateway that has locked the directory, is not responding",
            );
            report(&self.shared, &self.config.dir, Err(error));
        }

        let pause = if is_open { SECTION_PAUSE } else { POLL };
        self.paused_until = now + pause;
    }

    /// Saves the replica as fast as possible for a shutdown. Blocks until the save ends or `should_continue` returns
    /// `false`.
    pub(crate) fn finish(&mut self, node: &Node, should_continue: impl Fn() -> bool) {
        // Abandon any periodic save, because the sections that it has already written are out of date.
        self.open = None;

        let mut has_started = false;
        while should_continue() {
            if self.send_section(node) {
                continue;
            }
            if self.is_writing() {
                #[expect(
                    clippy::disallowed_methods,
                    reason = "the network is closed, so this thread only waits for the disk"
                )]
                thread::sleep(Duration::from_millis(1));
                continue;
            }

            // No writer is running, so the final save has either ended or can start now.
            if has_started || !self.start(node) {
                return;
            }
            has_started = true;
        }
        warn!(dir = %self.config.dir.display(), "could not save the replica before shutdown; keeping the previous file");
    }

    fn is_writing(&self) -> bool {
        self.writer
            .as_ref()
            .is_some_and(|writer| !writer.is_finished())
    }

    /// Starts a save and spawns its writer thread. Returns `false` if the node cannot save yet or the spawn fails.
    fn start(&mut self, node: &Node) -> bool {
        let Some(save) = node.start_save() else {
            return false;
        };

        let (sender, sections) = bounded(QUEUED_MAX);
        let dir = self.config.dir.clone();
        let shared = Arc::clone(&self.shared);
        let header = Header::new(node.config(), shared.platform.wall());
        let write_and_report = move || report(&shared, &dir, write(&dir, &header, &sections));
        match thread::Builder::new()
            .name("covey-save".into())
            .spawn(write_and_report)
        {
            Ok(writer) => {
                debug!(dir = %self.config.dir.display(), is_urgent = self.is_urgent, "saving the replica");
                self.open = Some((save, sender));
                self.writer = Some(writer);
            }
            Err(error) => report(&self.shared, &self.config.dir, Err(error)),
        }

        self.started_at = self.shared.platform.mono();
        self.is_urgent = false;
        self.open.is_some()
    }

    /// Encodes one section and queues it for the writer. Returns whether a section was queued.
    fn send_section(&mut self, node: &Node) -> bool {
        // A writer only exits early after an error, which ends the save.
        if !self.is_writing() {
            self.open = None;
        }
        let Some((save, sender)) = &mut self.open else {
            return false;
        };
        if sender.is_full() {
            return false;
        }

        let Some(bytes) = node.save_section(save) else {
            self.open = None;
            return false;
        };
        let is_last = save.is_complete();
        let is_sent = sender.try_send(QueuedSection { bytes, is_last }).is_ok();
        if !is_sent || is_last {
            self.open = None;
        }
        is_sent
    }
}

/// Runs on the writer thread. Returns the file size in bytes, or `None` if the mesh thread abandoned the save.
fn write(
    dir: &Path,
    header: &Header,
    sections: &Receiver<QueuedSection>,
) -> io::Result<Option<u64>> {
    let mut writer = SectionWriter::create(dir, header)?;
    for section in sections {
        writer.add(&section.bytes)?;
        if section.is_last {
            return writer.finish().map(Some);
        }
    }
    Ok(None)
}

/// Records the result of [`write()`] in the statistics and the log. A recurring error is logged only once.
fn report(shared: &Shared, dir: &Path, result: io::Result<Option<u64>>) {
    let dir = dir.display();
    let previous_error = shared.saved.load().error.clone();

    match result {
        Ok(None) => debug!(%dir, "the save was abandoned"),
        Ok(Some(bytes)) => {
            // This is a new file, so earlier attempts to load the old one no longer count against it.
            shared.restores.store(0, Ordering::Release);
            debug!(%dir, bytes, "the replica was saved");
            update_stats(shared, |state| {
                state.saves += 1;
                state.bytes = bytes;
                state.error = None;
            });
        }
        Err(error) => {
            let error = Some(error.to_string());
            if error != previous_error {
                warn!(%dir, error, "cannot save the replica; check the free space and permissions of state_dir");
            }
            update_stats(shared, |state| {
                state.failures += 1;
                state.error = error.clone();
            });
        }
    }
}

/// A message from the reader thread.
enum ReaderMessage {
    /// The reader is still verifying the checksum, and has read another record.
    Progress,
    Section(Vec<u8>),
    /// The size of the file in bytes, or the reason for ignoring it.
    End(io::Result<u64>),
}

/// Loads the state file into a newly created node, and logs the result. A missing or unusable file is skipped.
///
/// `should_continue` is called at least ten times per second and must drain the node's outputs. If it returns `false`,
/// the rest of the file is skipped.
pub(crate) fn restore(
    config: &StateConfig,
    shared: &Shared,
    node: &mut Node,
    should_continue: impl FnMut(&mut Node) -> bool,
) {
    let path = config.dir.join(NAME);
    let start = shared.platform.mono();
    let result = merge(path.clone(), shared, node, should_continue);

    let file = path.display();
    let counts = node.replica().counts();
    match result {
        Ok(bytes) => {
            let ms = shared.platform.mono().since(start).as_millis();
            info!(%file, workers = counts.workers, blocks = counts.blocks, bytes, ms, "the saved replica was merged");
            update_stats(shared, |state| state.bytes = bytes);
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            info!(%file, "there is no saved replica yet")
        }
        Err(error) => {
            warn!(%file, "ignoring the saved replica: {error}. The next save will replace the file");
            update_stats(shared, |state| state.ignored = Some(error.to_string()));
        }
    }
}

/// Spawns the reader thread and merges its sections into the node. Returns the file size in bytes.
fn merge(
    path: PathBuf,
    shared: &Shared,
    node: &mut Node,
    mut should_continue: impl FnMut(&mut Node) -> bool,
) -> io::Result<u64> {
    let platform = &*shared.platform;
    let (sender, messages) = bounded(QUEUED_MAX);
    let expected = Header::new(node.config(), platform.wall());
    thread::Builder::new()
        .name("covey-restore".into())
        .spawn(move || {
            let result = read(&path, &expected, &sender);
            let _ = sender.send(ReaderMessage::End(result));
        })?;

    let mut restore = Restore::default();
    let mut progress_at = platform.mono();
    while should_continue(node) {
        let now = platform.mono();
        match messages.recv_timeout(POLL) {
            Ok(ReaderMessage::Progress) => {}
            Ok(ReaderMessage::Section(bytes)) => {
                let merged =
                    node.restore_section(platform.mono(), platform.wall(), &mut restore, &bytes);
                merged.map_err(|_| damaged())?;
            }
            Ok(ReaderMessage::End(result)) => return result,
            Err(RecvTimeoutError::Timeout) if now.since(progress_at) < READ_TIMEOUT => continue,
            Err(_) => return Err(io::Error::other("the disk is not responding")),
        }
        progress_at = platform.mono();
    }
    Err(io::Error::other(
        "the mesh stopped while the file was loading",
    ))
}

/// Runs on the reader thread. Verifies the file, sends its sections, and returns its size in bytes.
fn read(path: &Path, expected: &Header, sender: &Sender<ReaderMessage>) -> io::Result<u64> {
    let mut reader = SectionReader::open(path, expected, || {
        drop(sender.try_send(ReaderMessage::Progress))
    })?;
    while let Some(section) = reader.next()? {
        if sender.send(ReaderMessage::Section(section)).is_err() {
            break;
        }
    }
    Ok(reader.bytes)
}
