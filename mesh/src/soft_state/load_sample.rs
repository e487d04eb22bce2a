//! [`LoadSample`]: compares successive samples of a gateway's load, and turns the differences into node inputs.
//!
//! Both the network driver and the simulator use this type.

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;

use crate::input::{Load, Local, PendingHashes, Register};
use crate::soft_state::registers::Registers;

/// The latest sample of a gateway's load, pending (in-flight) prompts and named registers.
#[derive(Debug, Default)]
pub struct LoadSample {
    /// The load on each worker. Zero loads are not stored.
    loads: BTreeMap<WorkerId, Load>,
    pending: Vec<(WorkerId, PendingHashes)>,
    named_registers: Registers,
}

impl LoadSample {
    /// Records a new sample, and returns an input for everything that changed.
    ///
    /// Workers that are missing from `loads` are treated as idle, because the host may forget a removed worker between
    /// its last request and the next sample.
    pub fn update(
        &mut self,
        loads: impl IntoIterator<Item = (WorkerId, Load)>,
        pending: Vec<(WorkerId, PendingHashes)>,
    ) -> Vec<Local> {
        let mut previous = std::mem::take(&mut self.loads);
        let mut inputs = Vec::new();

        for (worker, load) in loads {
            if load == Load::default() {
                continue;
            }
            if previous.remove(&worker) != Some(load) {
                inputs.push(Local::Load {
                    worker: worker.clone(),
                    load,
                });
            }
            self.loads.insert(worker, load);
        }

        // The workers left over from the previous sample have become idle.
        inputs.extend(previous.into_keys().map(|worker| Local::Load {
            worker,
            load: Load::default(),
        }));

        if pending != self.pending {
            self.pending.clone_from(&pending);
            inputs.push(Local::Pending(pending));
        }
        inputs
    }

    /// Records updates to named registers, and returns an input for each one that changed a value.
    pub fn update_registers(&mut self, mut updates: Vec<Register>) -> Vec<Local> {
        updates.retain(|register| self.named_registers.set_or_remove(register.clone()));
        updates.into_iter().map(Local::Register).collect()
    }

    /// Returns the entire sample as inputs: all nonzero loads, the pending prompts and the named registers.
    #[must_use]
    pub fn inputs(&self) -> Vec<Local> {
        let loads = self.loads.iter().map(|(worker, load)| Local::Load {
            worker: worker.clone(),
            load: *load,
        });
        loads
            .chain([Local::Pending(self.pending.clone())])
            .chain(self.named_registers.iter().map(Local::Register))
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
