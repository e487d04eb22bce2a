//! Simulates warm restarts. A gateway periodically saves its replica to disk while it keeps running, and merges the
//! saved state when it next starts.
//!
//! A save first writes the operators' commands. The replica is then written one section at a time, and replaces the
//! previous file only when complete. A replica that is damaged, or was written with another hash key, counts as lost.

use covey_crdt::timestamp::WallMs;
use covey_mesh::input::MonoTime;
use covey_mesh::node::{MalformedSection, Node, Restore, Save};

use crate::check::invariants::i23_commands::Drains;

/// A gateway's persistent storage.
#[derive(Default)]
pub(crate) struct Disk {
    /// The sections of the last complete save.
    pub(crate) file: Vec<Vec<u8>>,
    /// The commands of the last save that was started, and the drains that the replica had at that time.
    pub(crate) commands: Option<(Vec<u8>, Drains)>,
    /// The save in progress, and its sections so far.
    in_progress: Option<(Save, Vec<Vec<u8>>)>,
}

impl Disk {
    /// Ends the save in progress, which lives in the memory of the process that started it. A process that is resumed
    /// from an older snapshot must not finish that save, or the file would count ops that its later sections lack.
    pub(crate) fn abandon_save(&mut self) {
        self.in_progress = None;
    }

    /// Writes one section, starting a new save if none is in progress. Returns whether more sections follow.
    pub(crate) fn save_section(&mut self, node: &Node) -> bool {
        let in_progress = self.in_progress.take();
        let Some((mut save, mut sections)) =
            in_progress.or_else(|| Some((node.start_save()?, Vec::new())))
        else {
            return false;
        };
        if sections.is_empty() {
            self.commands = Some((node.save_commands(), Drains::new(node.replica())));
        }

        let Some(section) = node.save_section(&mut save) else {
            return false;
        };
        sections.push(section);

        if save.is_complete() {
            self.file = sections;
        } else {
            self.in_progress = Some((save, sections));
        }
        self.in_progress.is_some()
    }

    /// Loads the files into a node that has just started.
    pub(crate) fn restore(
        &self,
        node: &mut Node,
        now: MonoTime,
        wall: WallMs,
    ) -> Result<(), MalformedSection> {
        if let Some((commands, _)) = &self.commands {
            node.restore_commands(now, wall, commands)?;
        }

        let mut restore = Restore::default();
        for section in &self.file {
            node.restore_section(now, wall, &mut restore, section)?;
        }
        Ok(())
    }
}
