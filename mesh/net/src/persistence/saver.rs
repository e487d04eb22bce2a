//! [`Saver`] writes the state files periodically and during a graceful shutdown.
//!
//! The replica's file consists of small *sections*, which the mesh thread encodes one at a time. Disk I/O runs on a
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
use covey_mesh::node::{Node, Save};
use crossbeam::channel::{Receiver, Sender, bounded};
use tracing::{debug, warn};

use crate::config::StateConfig;
use crate::persistence::state_dir::{Kind, LockedDir};
use crate::persistence::state_file::{Header, SectionWriter};
use crate::shared::Shared;
use crate::statistics::saved_state::{SeenFile, UnusedFile};

/// Capacity of the channel between the mesh thread and the I/O thread, in sections.
pub(super) const QUEUED_MAX: usize = 4;
/// The pause between sections of a periodic save, which keeps the mesh thread mostly free for replication.
const SECTION_PAUSE: Duration = Duration::from_millis(5);
/// The shortened save interval after an operator changes a worker.
const URGENT_INTERVAL: Duration = Duration::from_secs(1);
/// The shortened save interval after a failure, since the failed save may have contained an operator's change.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A save is reported as failed if the disk makes no progress for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// How often the mesh thread checks on the I/O thread while it waits.
pub(super) const POLL: Duration = Duration::from_millis(100);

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
    /// The files that had been set aside and were loaded at startup. A successful save deletes them.
    pub(crate) loaded: Vec<SeenFile>,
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
            loaded: Vec::new(),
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
        let saved = self.shared.saved.load();
        let interval = match self.open {
            Some(_) => Duration::ZERO,
            // All sections are queued, but the writer could still hang. Detect that before the next save is due.
            None if self.is_writing() => WRITE_TIMEOUT.min(configured),
            None if self.is_urgent => URGENT_INTERVAL.min(configured),
            None if saved.error.is_some() => RETRY_INTERVAL.min(configured),
            // A save also notices that an operator has deleted such a file, which ends the incident.
            None if saved.needs_attention().next().is_some() => {
                StateConfig::INTERVAL.min(configured)
            }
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
        let job = WriteJob {
            dir: self.config.dir.clone(),
            header: Header::new(node.config(), self.shared.platform.wall()),
            commands: node.save_commands(),
            sections,
            loaded: self.loaded.clone(),
        };
        let shared = Arc::clone(&self.shared);
        match thread::Builder::new()
            .name("covey-save".into())
            .spawn(move || job.run(&shared))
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

/// One save, as the writer thread sees it.
struct WriteJob {
    dir: PathBuf,
    header: Header,
    commands: Vec<u8>,
    sections: Receiver<QueuedSection>,
    loaded: Vec<SeenFile>,
}

impl WriteJob {
    fn run(self, shared: &Shared) {
        let mut unused = shared.saved.load().unused.clone();
        let result = self.write(&mut unused);
        shared.update_saved(|state| state.unused.clone_from(&unused));
        report(shared, &self.dir, result);
    }

    /// Writes both files. Returns the replica's size in bytes, or `None` if the mesh thread abandoned the save.
    fn write(&self, unused: &mut Vec<UnusedFile>) -> io::Result<Option<u64>> {
        let dir = LockedDir::new(&self.dir)?;
        dir.refresh(unused);
        let mut create = |kind: Kind| {
            dir.make_room(kind, &self.header, unused)?;
            SectionWriter::create(&self.dir.join(kind.name()), &self.header)
        };

        // The commands go first, because they may have come from a replica that is about to be set aside.
        let mut commands = create(Kind::Commands)?;
        commands.add(&self.commands)?;
        commands.finish()?;

        let mut replica = create(Kind::Replica)?;
        for section in &self.sections {
            replica.add(&section.bytes)?;
            if section.is_last {
                let bytes = replica.finish()?;
                dir.delete_loaded(&self.loaded);
                return Ok(Some(bytes));
            }
        }
        Ok(None)
    }
}

/// Records the result of a save in the statistics and the log. A recurring error is logged only once.
fn report(shared: &Shared, dir: &Path, result: io::Result<Option<u64>>) {
    let dir = dir.display();
    let previous_error = shared.saved.load().error.clone();

    match result {
        Ok(None) => debug!(%dir, "the save was abandoned"),
        Ok(Some(bytes)) => {
            // This is a new file, so earlier attempts to load the old one no longer count against it.
            shared.restores.store(0, Ordering::Release);
            debug!(%dir, bytes, "the replica was saved");
            shared.update_saved(|state| {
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
            shared.update_saved(|state| {
                state.failures += 1;
                state.error = error.clone();
            });
        }
    }
}
