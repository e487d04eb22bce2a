//! Warm restarts: gateways save their replicas while they apply ops, and merge them at their next start.
//!
//! A file is the list of its sections. Damaged files are ignored as a whole, so they are the same as a lost disk.

use covey_mesh::node::{Restore, RestoreError, Save};

use super::World;
use super::event::Event;

/// The saved replica of a gateway.
#[derive(Default)]
pub(super) struct Disk {
    file: Vec<Vec<u8>>,
    /// The save in progress, and its sections so far.
    open: Option<(Save, Vec<Vec<u8>>)>,
}

impl World {
    /// Schedules the first save of a gateway. Gateways start at different times, so they do not save together.
    pub(super) fn schedule_saves(&mut self, node: usize) {
        if let Some(saves) = self.plan.saves {
            let ms = saves.interval_ms + saves.interval_ms * node as u64 / self.plan.nodes as u64;
            self.after(ms * 1_000, Event::Save { node });
        }
    }

    /// Continues the periodic save of a gateway.
    pub(super) fn continue_save(&mut self, node: usize) {
        let Some(saves) = self.plan.saves else { return };
        let is_open = self.slots[node].is_paused() || self.save_section(node);
        let ms = if is_open {
            saves.section_ms
        } else {
            saves.interval_ms
        };
        self.after(ms * 1_000, Event::Save { node });
    }

    /// Saves the whole replica at a graceful shutdown.
    pub(super) fn save_at_shutdown(&mut self, node: usize) {
        self.slots[node].disk.open = None;
        while self.plan.saves.is_some() && self.save_section(node) {}
    }

    /// Writes one section. Returns whether more follow.
    fn save_section(&mut self, nth: usize) -> bool {
        let slot = &mut self.slots[nth];
        let (open, Some(node)) = (slot.disk.open.take(), &slot.node) else {
            return false;
        };
        let Some((mut save, mut sections)) =
            open.or_else(|| Some((node.start_save()?, Vec::new())))
        else {
            return false;
        };
        let Some(section) = node.save_section(&mut save) else {
            return false;
        };
        sections.push(section);
        if save.is_complete() {
            slot.disk.file = sections;
        } else {
            slot.disk.open = Some((save, sections));
        }
        slot.disk.open.is_some()
    }

    /// Merges the file of a gateway into its new node.
    pub(super) fn restore_from_disk(&mut self, nth: usize) {
        let (now, wall) = (self.mono(nth), self.wall(nth));
        let keeps_disk = self
            .plan
            .saves
            .is_some_and(|saves| !crate::scenario::has_node(saves.lost_disks, nth));
        let slot = &mut self.slots[nth];
        slot.disk.open = None;
        let Some(node) = slot
            .node
            .as_mut()
            .filter(|_| keeps_disk && !slot.disk.file.is_empty())
        else {
            return;
        };
        let mut restore = Restore::default();
        let mut sections = slot.disk.file.iter();
        let result =
            sections.try_for_each(|section| node.restore_section(now, wall, &mut restore, section));
        if node.vector().watermark() > covey_crdt::id::ReplicaId(0) {
            self.oracle.cut_vector(node);
        }
        match result {
            Ok(()) if slot.disk.file.len() > 1 => {
                self.increment_counter("warm-restart-in-sections")
            }
            Ok(()) => self.increment_counter("warm-restart"),
            Err(RestoreError::FutureTimestamp) => self.increment_counter("warm-restart-future"),
            Err(RestoreError::Malformed) => {
                self.violation("codec", format!("gw-{nth} cannot read its saved replica"))
            }
        }
    }
}
