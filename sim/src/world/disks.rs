//! Simulates warm restarts. A gateway periodically saves its replica to disk while it keeps running, and merges the
//! saved state when it next starts.
//!
//! A save first writes the operators' commands. The replica is then written one section at a time, and replaces the
//! previous file only when complete. A replica that is damaged, or was written with another hash key, counts as lost.

use covey_mesh::node::{MalformedSection, Restore, Save};
use covey_mesh::status::Phase;

use super::World;
use super::event::Event;
use crate::check::invariants::i23_commands::Drains;
use crate::scenario::has_node;

/// A gateway's persistent storage.
#[derive(Default)]
pub(super) struct Disk {
    /// The sections of the last complete save.
    file: Vec<Vec<u8>>,
    /// The commands of the last save that was started, and the drains that the replica had at that time.
    commands: Option<(Vec<u8>, Drains)>,
    /// The drains that the running process must have once it has joined.
    expected_drains: Option<Drains>,
    /// The save in progress, and its sections so far.
    in_progress: Option<(Save, Vec<Vec<u8>>)>,
}

impl Disk {
    /// Ends the save in progress, which lives in the memory of the process that started it. A process that is resumed
    /// from an older snapshot must not finish that save, or the file would count ops that its later sections lack.
    pub(super) fn abandon_save(&mut self) {
        self.in_progress = None;
        self.expected_drains = None;
    }
}

impl World {
    /// Schedules a gateway's first save. Saves are staggered evenly across gateways.
    pub(super) fn schedule_saves(&mut self, node: usize) {
        if let Some(saves) = self.plan.saves {
            let delay_ms =
                saves.interval_ms + saves.interval_ms * node as u64 / self.plan.nodes as u64;
            self.schedule_after(delay_ms * 1_000, Event::Save { node });
        }
    }

    /// Writes the next section of a periodic save, and schedules the following section or the next save.
    pub(super) fn continue_save(&mut self, node: usize) {
        let Some(saves) = self.plan.saves else { return };
        let has_more = self.slots[node].is_paused() || self.save_section(node);
        let delay_ms = if has_more {
            saves.section_ms
        } else {
            saves.interval_ms
        };
        self.schedule_after(delay_ms * 1_000, Event::Save { node });
    }

    /// Saves the whole replica at a graceful shutdown.
    pub(super) fn save_at_shutdown(&mut self, node: usize) {
        self.slots[node].disk.abandon_save();
        while self.plan.saves.is_some() && self.save_section(node) {}
    }

    /// Writes one section, starting a new save if none is in progress. Returns whether more sections follow.
    fn save_section(&mut self, slot_index: usize) -> bool {
        let slot = &mut self.slots[slot_index];
        let in_progress = slot.disk.in_progress.take();
        let Some(node) = &slot.node else {
            return false;
        };
        let Some((mut save, mut sections)) =
            in_progress.or_else(|| Some((node.start_save()?, Vec::new())))
        else {
            return false;
        };
        if sections.is_empty() {
            slot.disk.commands = Some((node.save_commands(), Drains::new(node.replica())));
        }

        let Some(section) = node.save_section(&mut save) else {
            return false;
        };
        sections.push(section);

        if save.is_complete() {
            slot.disk.file = sections;
        } else {
            slot.disk.in_progress = Some((save, sections));
        }
        slot.disk.in_progress.is_some()
    }

    /// Loads a gateway's files into its newly started node, except those that the plan says were lost.
    pub(super) fn restore_from_disk(&mut self, slot_index: usize) {
        let now = self.mono_time(slot_index);
        let wall = self.wall_time(slot_index);
        let slot = &mut self.slots[slot_index];
        let (Some(saves), Some(node), Some((commands, drains))) =
            (self.plan.saves, &mut slot.node, &slot.disk.commands)
        else {
            return;
        };
        if has_node(saves.lost_disks, slot_index) {
            return;
        }

        let mut result = node.restore_commands(now, wall, commands);
        slot.disk.expected_drains = Some(drains.clone());

        if has_node(saves.lost_replicas, slot_index) {
            slot.disk.file.clear();
        }
        let mut restore = Restore::default();
        for section in &slot.disk.file {
            result = result.and_then(|()| node.restore_section(now, wall, &mut restore, section));
        }

        // Tell the reference model if old replica IDs were pruned from the restored version vector.
        if node.vector().watermark() > covey_crdt::id::ReplicaId(0) {
            self.oracle.cut_vector(node);
        }

        match result {
            Ok(()) if slot.disk.file.is_empty() => self.increment_counter("restart-with-commands"),
            Ok(()) if slot.disk.file.len() > 1 => {
                self.increment_counter("warm-restart-in-sections")
            }
            Ok(()) => self.increment_counter("warm-restart"),
            Err(MalformedSection) => self.report_violation(
                "codec",
                format!("gw-{slot_index} cannot read its saved replica"),
            ),
        }
    }

    /// Checks a restarted gateway's drains, after the turn in which it has joined.
    pub(super) fn check_restored_drains(&mut self, slot_index: usize) {
        let slot = &mut self.slots[slot_index];
        let Some(node) = &slot.node else { return };
        let is_halted = node.next_deadline().is_none();
        if node.phase() == Phase::Joining || is_halted {
            return;
        }

        if let Some(drains) = slot.disk.expected_drains.take() {
            let violations = drains.check(slot.name.as_str(), node.replica());
            self.outcome.violations.extend(violations);
        }
    }
}
