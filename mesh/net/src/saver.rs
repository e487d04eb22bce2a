//! [`Saver`]: saves the replica periodically and at a graceful shutdown. [`restore`] merges the file at the start.
//!
//! The mesh thread encodes one section in each turn. Another thread writes it, so a slow disk delays only the file.
//! Upholds I11.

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
use covey_mesh::node::{Node, Restore, RestoreError, Save};
use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use tracing::{debug, info, warn};

use crate::config::StateConfig;
use crate::metrics::SavedState;
use crate::shared::Shared;
use crate::state_file::{Header, NAME, SectionReader, SectionWriter, damaged};

/// Sections between the mesh thread and the disk.
const QUEUED_MAX: usize = 4;
/// Pause between two sections of a periodic save, in milliseconds. It leaves the mesh thread free for most of the time.
const PAUSE_MS: u64 = 5;
/// After an operator has changed a worker, the next save starts this long after the previous one, in milliseconds.
const URGENT_MS: u64 = 1_000;
/// A save that has failed is repeated this long after its start, in milliseconds. It may have contained a drain.
const RETRY_MS: u64 = 5_000;
/// A file is ignored if the disk returns nothing for this time, in milliseconds.
const READ_MS_MAX: u64 = 10_000;
/// A save counts as failed while the disk accepts nothing for this time, in milliseconds.
const WRITE_MS_MAX: u64 = 20_000;
/// Longest wait of the mesh thread between two heartbeats.
const POLL: Duration = Duration::from_millis(100);

fn record(shared: &Shared, change: impl Fn(&mut SavedState)) {
    shared.saved.rcu(|before| {
        let mut state = SavedState::clone(before);
        change(&mut state);
        state
    });
}

/// An encoded section, and whether it is the last one.
type QueuedSection = (Vec<u8>, bool);

/// Saves the replica of one mesh thread.
pub(crate) struct Saver {
    config: StateConfig,
    shared: Arc<Shared>,
    /// Start of the last save.
    started_at: MonoTime,
    /// Time at which the writer last had room for a section.
    progress_at: MonoTime,
    /// Nothing is encoded before this time.
    paused_until: MonoTime,
    /// The workers that have labels.
    labels: BTreeMap<WorkerId, Vec<Arc<str>>>,
    /// Whether labels have changed since the last save started.
    is_urgent: bool,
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

    /// Records a change of the replica. The labels of a worker say whether an operator has drained or added it. Traffic
    /// restores lost coverage, but nothing restores labels, so they are saved early.
    pub(crate) fn record_change(&mut self, change: &Change) {
        let Change::Worker(record) = change else {
            return;
        };
        let before = self.labels.remove(&record.worker).unwrap_or_default();
        self.is_urgent |= before != record.labels;
        if !record.labels.is_empty() {
            self.labels
                .insert(record.worker.clone(), record.labels.clone());
        }
    }

    /// Returns the time of the next section.
    pub(crate) fn next_at(&self) -> MonoTime {
        let configured_ms =
            u64::from(u32::try_from(self.config.interval.as_millis()).unwrap_or(u32::MAX));
        let interval_ms = match self.open {
            Some(_) => 0,
            // A small replica is passed to the writer at once. Its hang must be seen before the next save is due.
            None if self.is_writing() => WRITE_MS_MAX.min(configured_ms),
            None if self.is_urgent => URGENT_MS.min(configured_ms),
            None if self.shared.saved.load().error.is_some() => RETRY_MS.min(configured_ms),
            None => configured_ms,
        };
        self.paused_until.max(self.started_at.plus_ms(interval_ms))
    }

    /// Encodes the next section if it is due and the writer has room.
    pub(crate) fn poll(&mut self, node: &Node) {
        if self.shared.platform.mono() < self.next_at() {
            return;
        }
        let is_open = self.open.is_some() || (!self.is_writing() && self.start(node));
        let is_sent = self.send_section(node);
        let now = self.shared.platform.mono();
        if is_sent || !self.is_writing() {
            self.progress_at = now;
        } else if now.since_ms(self.progress_at) >= WRITE_MS_MAX {
            self.progress_at = now;
            let error = io::Error::other(
                "the disk, or the gateway that has locked the directory, does not respond",
            );
            report(&self.shared, &self.config.dir, Err(error));
        }
        let pause_ms = if is_open {
            PAUSE_MS
        } else {
            POLL.as_millis() as u64
        };
        self.paused_until = now.plus_ms(pause_ms);
    }

    /// Saves the replica without pauses, and waits for the disk while `proceeds` returns `true`.
    pub(crate) fn finish(&mut self, node: &Node, proceeds: impl Fn() -> bool) {
        // The sections of a periodic save are older than the replica.
        self.open = None;
        let mut has_started = false;
        while proceeds() {
            if self.send_section(node) {
                continue;
            }
            if self.is_writing() {
                #[expect(
                    clippy::disallowed_methods,
                    reason = "the network is closed, and only a real disk is waited for"
                )]
                thread::sleep(Duration::from_millis(1));
            } else if std::mem::replace(&mut has_started, true) || !self.start(node) {
                return;
            }
        }
        warn!(dir = %self.config.dir.display(), "the replica was not saved at the shutdown; the previous file stays");
    }

    fn is_writing(&self) -> bool {
        self.writer
            .as_ref()
            .is_some_and(|writer| !writer.is_finished())
    }

    /// Starts a save and its writer. Returns `false` if that is not possible now.
    fn start(&mut self, node: &Node) -> bool {
        let Some(save) = node.start_save() else {
            return false;
        };
        let (sender, sections) = bounded(QUEUED_MAX);
        let (dir, shared) = (self.config.dir.clone(), Arc::clone(&self.shared));
        let header = Header::new(node.config(), shared.platform.wall());
        let run = move || report(&shared, &dir, write(&dir, &header, &sections));
        match thread::Builder::new().name("covey-save".into()).spawn(run) {
            Ok(writer) => (self.open, self.writer) = (Some((save, sender)), Some(writer)),
            Err(error) => report(&self.shared, &self.config.dir, Err(error)),
        }
        (self.started_at, self.is_urgent) = (self.shared.platform.mono(), false);
        self.open.is_some()
    }

    /// Passes a section to the writer. Returns `false` if there is no save, or no room.
    fn send_section(&mut self, node: &Node) -> bool {
        let has_failed = !self.is_writing();
        self.open.take_if(|_| has_failed);
        let Some((save, sender)) = self.open.as_mut().filter(|(_, sender)| !sender.is_full())
        else {
            return false;
        };
        let section = node.save_section(save);
        let is_sent =
            section.is_some_and(|bytes| sender.try_send((bytes, save.is_complete())).is_ok());
        if !is_sent || save.is_complete() {
            self.open = None;
        }
        is_sent
    }
}

/// Writes a file. Returns its size in bytes, or `None` if the mesh thread has abandoned it.
fn write(
    dir: &Path,
    header: &Header,
    sections: &Receiver<QueuedSection>,
) -> io::Result<Option<u64>> {
    let mut writer = SectionWriter::create(dir, header)?;
    for (section, is_last) in sections {
        writer.add(&section)?;
        if is_last {
            return writer.finish().map(Some);
        }
    }
    Ok(None)
}

fn report(shared: &Shared, dir: &Path, result: io::Result<Option<u64>>) {
    let (dir, before) = (dir.display(), shared.saved.load().error.clone());
    match result {
        Ok(None) => {}
        Ok(Some(bytes)) => {
            shared.restores.store(0, Ordering::Release);
            debug!(%dir, bytes, "the replica was saved");
            record(shared, |state| {
                (state.saves, state.bytes, state.error) = (state.saves + 1, bytes, None)
            });
        }
        Err(error) => {
            let error = Some(error.to_string());
            if error != before {
                warn!(%dir, error, "the replica cannot be saved; check the space and the permissions of state_dir");
            }
            record(shared, |state| {
                (state.failures, state.error) = (state.failures + 1, error.clone())
            });
        }
    }
}

/// A message of the thread that reads the file.
enum Read {
    /// A record was checked.
    Progress,
    Section(Vec<u8>),
    /// The size of the file in bytes, or the reason for ignoring it.
    End(io::Result<u64>),
}

/// Merges the saved replica into a node that has had no input. `proceeds` takes the outputs of the node, and is called
/// at least ten times per second. If it returns `false`, the rest of the file is skipped.
pub(crate) fn restore(
    config: &StateConfig,
    shared: &Shared,
    node: &mut Node,
    proceeds: impl FnMut(&mut Node) -> bool,
) {
    let (path, start) = (config.dir.join(NAME), shared.platform.mono());
    let result = merge(path.clone(), shared, node, proceeds);
    let (file, counts) = (path.display(), node.replica().counts());
    match result {
        Ok(bytes) => {
            let ms = shared.platform.mono().since_ms(start);
            info!(%file, workers = counts.workers, blocks = counts.blocks, bytes, ms, "the saved replica was merged");
            record(shared, |state| state.bytes = bytes);
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            info!(%file, "there is no saved replica yet")
        }
        Err(error) => {
            warn!(%file, "the saved replica is ignored: {error}. The next save replaces it");
            record(shared, |state| state.ignored = Some(error.to_string()));
        }
    }
}

fn merge(
    path: PathBuf,
    shared: &Shared,
    node: &mut Node,
    mut proceeds: impl FnMut(&mut Node) -> bool,
) -> io::Result<u64> {
    let platform = &*shared.platform;
    let (sender, messages) = bounded(QUEUED_MAX);
    let own = Header::new(node.config(), platform.wall());
    let run = move || drop(sender.send(Read::End(read(&path, &own, &sender))));
    thread::Builder::new()
        .name("covey-restore".into())
        .spawn(run)?;
    let (mut restore, mut progress_at) = (Restore::default(), platform.mono());
    while proceeds(node) {
        let now = platform.mono();
        match messages.recv_timeout(POLL) {
            Ok(Read::Progress) => {}
            Ok(Read::Section(bytes)) => {
                let merged =
                    node.restore_section(platform.mono(), platform.wall(), &mut restore, &bytes);
                merged.map_err(|error| match error {
                    RestoreError::Malformed => damaged(),
                    RestoreError::FutureTimestamp => {
                        io::Error::other("its timestamps are ahead of this machine's clock")
                    }
                })?;
            }
            Ok(Read::End(result)) => return result,
            Err(RecvTimeoutError::Timeout) if now.since_ms(progress_at) < READ_MS_MAX => continue,
            Err(_) => return Err(io::Error::other("the disk does not respond")),
        }
        progress_at = platform.mono();
    }
    Err(io::Error::other("the mesh stopped while it was read"))
}

fn read(path: &Path, own: &Header, sender: &Sender<Read>) -> io::Result<u64> {
    let mut reader = SectionReader::open(path, own, || drop(sender.try_send(Read::Progress)))?;
    while let Some(section) = reader.next()? {
        if sender.send(Read::Section(section)).is_err() {
            break;
        }
    }
    Ok(reader.bytes)
}
