//! Loads the state directory into a newly created node.
//!
//! A replica of this mesh is merged whole, however old it is: its coverage then expires as usual. A file that was written
//! with another hash key supplies only its commands (I23). Every file that cannot be used in full is reported, and
//! [kept](super::state_dir).
//!
//! Another thread reads each file, so that a disk which does not respond cannot stall the mesh thread (I11).

use std::io;
use std::path::Path;
use std::thread;
use std::time::Duration;

use covey_mesh::node::{Node, Restore};
use crossbeam::channel::{RecvTimeoutError, Sender, bounded};
use tracing::{info, warn};

use crate::persistence::saver::{POLL, QUEUED_MAX};
use crate::persistence::state_dir::{Kind, look_at};
use crate::persistence::state_file::{Header, Kinship, SectionReader, damaged};
use crate::shared::Shared;
use crate::statistics::saved_state::{SeenFile, UnusedFile};

/// Loading is abandoned if the disk makes no progress for this long.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// A message from the reader thread.
enum Message {
    /// The file exists.
    Found(SeenFile),
    /// The reader is still verifying the checksum, and has read another record.
    Progress,
    /// A section to merge into the replica.
    Section(Vec<u8>),
    /// A section of which only the commands can be used.
    Commands(Vec<u8>),
    /// The file's header, or the reason why the file could not be read.
    End(io::Result<Header>),
}

/// Loads all state files in `dir`, and records the unused ones in the statistics. Returns the files that had been set
/// aside and are now loaded.
///
/// `should_continue` is called at least ten times per second and must drain the node's outputs. If it returns `false`,
/// the rest is skipped.
pub(crate) fn restore(
    dir: &Path,
    shared: &Shared,
    node: &mut Node,
    mut should_continue: impl FnMut(&mut Node) -> bool,
) -> Vec<SeenFile> {
    let start = shared.platform.mono();
    let ours = Header::new(node.config(), shared.platform.wall());
    let mut loaded = Vec::new();
    let mut unused = Vec::new();

    for (kind, name) in file_names() {
        let mut file = SeenFile {
            name,
            version: None,
        };
        match load(dir, kind, &mut file, shared, node, &mut should_continue) {
            Ok(header) => match kind.objection(&header, &ours) {
                None => loaded.push(file),
                Some(reason) => unused.push(UnusedFile {
                    needs_attention: !header.is_standalone() || ours.is_standalone(),
                    ..UnusedFile::new(file, reason)
                }),
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                unused.push(UnusedFile::new(file, error.to_string()));

                // Each further file would take as long.
                if error.kind() == io::ErrorKind::TimedOut {
                    skip_all_but(&loaded, &error.to_string(), &mut unused);
                    break;
                }
            }
        }
    }

    let is_replica = |file: &&SeenFile| file.name.starts_with(Kind::Replica.name());
    if let Some((bytes, _)) = loaded.iter().find(is_replica).and_then(|file| file.version) {
        let ms = shared.platform.mono().since(start).as_millis();
        let counts = node.replica().counts();
        info!(dir = %dir.display(), workers = counts.workers, blocks = counts.blocks, bytes, ms, "the saved replica was merged");
        shared.update_saved(|state| state.bytes = bytes);
    } else if unused.is_empty() {
        info!(dir = %dir.display(), "there is no saved replica yet");
    }
    report_unused(dir, shared, &unused);

    loaded.retain(|file| Kind::ALL.iter().all(|kind| kind.name() != file.name));
    loaded
}

/// Starts without the state files, and keeps later saves from replacing them.
pub(crate) fn skip(dir: &Path, shared: &Shared, reason: &str) {
    let mut unused = Vec::new();
    skip_all_but(&[], reason, &mut unused);
    report_unused(dir, shared, &unused);
}

/// Returns the names that state files can have, starting with the current files.
fn file_names() -> Vec<(Kind, String)> {
    let mut names = Vec::from(Kind::ALL.map(|kind| (kind, kind.name().to_owned())));
    for kind in Kind::ALL {
        names.extend(kind.aside_names().map(|name| (kind, name)));
    }
    names
}

/// Adds the current files that are neither `loaded` nor `unused` to the latter, without touching the disk.
fn skip_all_but(loaded: &[SeenFile], reason: &str, unused: &mut Vec<UnusedFile>) {
    for name in Kind::ALL.map(Kind::name) {
        let is_loaded = loaded.iter().any(|file| file.name == name);
        let is_unused = unused.iter().any(|file| file.name() == name);
        if is_loaded || is_unused {
            continue;
        }

        let file = SeenFile {
            name: name.to_owned(),
            version: None,
        };
        unused.push(UnusedFile::new(file, reason.to_owned()));
    }
}

fn report_unused(dir: &Path, shared: &Shared, unused: &[UnusedFile]) {
    for file in unused {
        let path = dir.join(file.name());
        if file.needs_attention {
            warn!(file = %path.display(), "cannot use a state file, because {}; the file is kept", file.reason);
        } else {
            info!(file = %path.display(), "mesh mode cannot use a standalone gateway's coverage; the file is kept");
        }
    }
    shared.update_saved(|state| state.unused = unused.to_vec());
}

/// Spawns the reader thread for one file, and passes its sections to the node. Fills in the version of `file`, and
/// returns its header.
fn load(
    dir: &Path,
    kind: Kind,
    file: &mut SeenFile,
    shared: &Shared,
    node: &mut Node,
    mut should_continue: impl FnMut(&mut Node) -> bool,
) -> io::Result<Header> {
    let platform = &*shared.platform;
    let (sender, messages) = bounded(QUEUED_MAX);
    let ours = Header::new(node.config(), platform.wall());
    let dir = dir.to_owned();
    let name = file.name.clone();
    thread::Builder::new()
        .name("covey-restore".into())
        .spawn(move || {
            let result = read(&dir, kind, &name, &ours, &sender);
            let _ = sender.send(Message::End(result));
        })?;

    let abandoned = |reason| Err(io::Error::new(io::ErrorKind::TimedOut, reason));
    let mut restore = Restore::default();
    let mut progress_at = platform.mono();
    while should_continue(node) {
        let now = platform.mono();
        match messages.recv_timeout(POLL) {
            Ok(Message::Found(found)) => *file = found,
            Ok(Message::Progress) => {}
            Ok(Message::Section(bytes)) => node
                .restore_section(platform.mono(), platform.wall(), &mut restore, &bytes)
                .map_err(|_| damaged())?,
            Ok(Message::Commands(bytes)) => node
                .restore_commands(platform.mono(), platform.wall(), &bytes)
                .map_err(|_| damaged())?,
            Ok(Message::End(result)) => return result,
            Err(RecvTimeoutError::Timeout) if now.since(progress_at) < READ_TIMEOUT => continue,
            Err(_) => return abandoned("the disk did not respond"),
        }
        progress_at = platform.mono();
    }
    abandoned("the mesh stopped while it was loading")
}

/// Runs on the reader thread. Verifies a file, sends the sections that this gateway can use, and returns the header.
fn read(
    dir: &Path,
    kind: Kind,
    name: &str,
    ours: &Header,
    sender: &Sender<Message>,
) -> io::Result<Header> {
    let _ = sender.send(Message::Found(look_at(dir, name)?));
    let mut reader = SectionReader::open(&dir.join(name))?;

    let is_set_aside = name != kind.name();
    let message = match (reader.header.kinship(ours), kind) {
        (Kinship::OtherCluster, _) => return Ok(reader.header),
        // The commands of this file were saved again before it was set aside.
        (Kinship::OtherKey, Kind::Replica) if is_set_aside => return Ok(reader.header),
        (Kinship::OtherKey, _) | (Kinship::SameMesh, Kind::Commands) => Message::Commands,
        (Kinship::SameMesh, Kind::Replica) => Message::Section,
    };

    reader.verify(|| drop(sender.try_send(Message::Progress)))?;
    while let Some(section) = reader.next_section()? {
        if sender.send(message(section)).is_err() {
            break;
        }
    }
    Ok(reader.header)
}
