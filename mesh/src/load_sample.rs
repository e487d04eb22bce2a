//! [`LoadSample`]: turns samples of a gateway's own load into inputs of the node. The driver and the simulator both use it.

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;

use crate::input::{Load, Local, PendingHashes, Register};
use crate::registers::Registers;

/// The last sample of the load registers and the pending prompts.
#[derive(Debug, Default)]
pub struct LoadSample {
    /// Registers that are not zero.
    registers: BTreeMap<WorkerId, Load>,
    pending: Vec<(WorkerId, PendingHashes)>,
    named: Registers,
}

impl LoadSample {
    /// Records a new sample and returns its changes. Workers that `loads` does not contain have no load:
    /// the host can forget a removed worker between the end of its last request and the next sample.
    pub fn update(
        &mut self,
        loads: impl IntoIterator<Item = (WorkerId, Load)>,
        pending: Vec<(WorkerId, PendingHashes)>,
    ) -> Vec<Local> {
        let has_load = |(_, load): &(WorkerId, Load)| *load != Load::default();
        let mut before = std::mem::take(&mut self.registers);
        let mut changed = Vec::new();
        for (worker, load) in loads.into_iter().filter(has_load) {
            if before.remove(&worker) != Some(load) {
                let worker = worker.clone();
                changed.push(Local::Load { worker, load });
            }
            self.registers.insert(worker, load);
        }
        changed.extend(before.into_keys().map(|worker| Local::Load {
            worker,
            load: Load::default(),
        }));
        if pending != self.pending {
            self.pending.clone_from(&pending);
            changed.push(Local::Pending(pending));
        }
        changed
    }

    /// Records the named registers that have changed, and returns them as inputs.
    pub fn update_registers(&mut self, mut changed: Vec<Register>) -> Vec<Local> {
        changed.retain(|register| self.named.receive(register.clone()));
        changed.into_iter().map(Local::Register).collect()
    }

    /// Returns the whole sample as inputs: the registers that are not zero, and the pending prompts.
    #[must_use]
    pub fn inputs(&self) -> Vec<Local> {
        let loads = self.registers.iter().map(|(worker, load)| Local::Load {
            worker: worker.clone(),
            load: *load,
        });
        loads
            .chain([Local::Pending(self.pending.clone())])
            .chain(self.named.iter().map(Local::Register))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_register_of_a_forgotten_worker_is_cleared_once() {
        let worker = WorkerId::new("w", 0).expect("a name");
        let load = Load {
            requests: 1,
            queued_tokens: 20,
            ..Load::default()
        };
        let mut sample = LoadSample::default();
        let mut changes = |loads: &[Load]| -> Vec<Load> {
            let loads = loads.iter().map(|load| (worker.clone(), *load));
            let changed = sample.update(loads, Vec::new()).into_iter();
            let load_of = |local| {
                let Local::Load { load, .. } = local else {
                    return None;
                };
                Some(load)
            };
            changed.filter_map(load_of).collect()
        };
        assert_eq!(changes(&[load]), [load]);
        assert_eq!(changes(&[load]), []);
        assert_eq!(changes(&[]), [Load::default()]);
        assert_eq!(changes(&[Load::default()]), []);
    }
}
