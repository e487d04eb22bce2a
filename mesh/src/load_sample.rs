//! [`LoadSample`]: turns samples of a gateway's own load into inputs of the node. The driver and the simulator both use it.

use std::collections::BTreeMap;

use covey_crdt::id::WorkerId;

use crate::input::{Load, Local, PendingHashes};

/// The last sample of the load registers and the pending prompts.
#[derive(Debug, Default)]
pub struct LoadSample {
    /// Registers that are not zero.
    registers: BTreeMap<WorkerId, Load>,
    pending: Vec<(WorkerId, PendingHashes)>,
}

impl LoadSample {
    /// Records a new sample and returns its changes. Workers that `loads` does not contain keep their registers.
    pub fn update(
        &mut self,
        loads: impl IntoIterator<Item = (WorkerId, Load)>,
        pending: Vec<(WorkerId, PendingHashes)>,
    ) -> Vec<Local> {
        let mut changed = Vec::new();
        for (worker, load) in loads {
            if self.registers.get(&worker).copied().unwrap_or_default() == load {
                continue;
            }
            if load == Load::default() {
                self.registers.remove(&worker);
            } else {
                self.registers.insert(worker.clone(), load);
            }
            changed.push(Local::Load { worker, load });
        }
        if pending != self.pending {
            self.pending.clone_from(&pending);
            changed.push(Local::Pending(pending));
        }
        changed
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
            .collect()
    }
}
