//! Local numbers of workers, and the workers that this gateway can select.
//!
//! Readers load an immutable [`Table`] without a lock. Changes copy it under a lock. A number is reused only if no table,
//! index or ticket contains its cell, so that the numbers stay small (I9). Not here: the load of a worker (`cell`).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use covey_crdt::id::WorkerId;
use covey_mesh::input::Load;

use super::cell::{WorkerCell, WorkerNo};
use super::external_load::Averages;
use super::progress::Pace;
use crate::bits::Bits;

/// Time for which a request occupies a slot of an engine, before one has ended.
const SERVICE_FIRST_US: u64 = 2_000_000;
/// Weight of the newest request in the mean.
const SERVICE_SHARE_NEW: f64 = 0.05;

type Cells = covey_crdt::table::Table<WorkerId, Arc<WorkerCell>>;

/// An immutable list of workers.
#[derive(Clone, Debug, Default)]
pub struct Table {
    by_no: Vec<Option<Arc<WorkerCell>>>,
    routable: Vec<WorkerNo>,
    routable_bits: Bits,
}

impl Table {
    /// Returns the cell of a number.
    #[must_use]
    pub fn cell(&self, no: WorkerNo) -> Option<&Arc<WorkerCell>> {
        self.by_no.get(no.0 as usize)?.as_ref()
    }

    /// Returns the workers that this gateway can select, in ascending order.
    #[must_use]
    pub fn routable(&self) -> &[WorkerNo] {
        &self.routable
    }

    /// Returns whether this gateway can select the worker.
    #[must_use]
    pub fn is_routable(&self, no: WorkerNo) -> bool {
        self.routable_bits.contains(no.0)
    }
}

/// All workers with a number.
#[derive(Debug, Default)]
pub struct Workers {
    table: ArcSwap<Table>,
    cells: Mutex<Cells>,
    /// Speed of all workers together.
    pace: Arc<Pace>,
    /// Averages over all workers.
    averages: Averages,
    /// Mean time for which a request occupies a slot of an engine, in microseconds; 0 if none has ended yet.
    service_us: AtomicU64,
}

impl Workers {
    /// Returns the current table.
    #[must_use]
    pub fn table(&self) -> Guard<Arc<Table>> {
        self.table.load()
    }

    /// Returns the cell of a worker.
    #[must_use]
    pub fn find(&self, id: &WorkerId) -> Option<Arc<WorkerCell>> {
        self.lock().get(id).cloned()
    }

    /// Returns the cell of a worker. A new worker gets a number.
    #[must_use]
    pub fn intern(&self, id: &WorkerId) -> Arc<WorkerCell> {
        let mut cells = self.lock();
        self.intern_locked(&mut cells, id)
    }

    /// Adds a worker that this gateway can select.
    pub fn add_routable(&self, id: &WorkerId) -> Arc<WorkerCell> {
        let mut cells = self.lock();
        let cell = self.intern_locked(&mut cells, id);
        let mut table = Table::clone(&self.table.load());
        if let Err(at) = table.routable.binary_search(&cell.no()) {
            table.routable.insert(at, cell.no());
            table.routable_bits.insert(cell.no().0);
            self.table.store(Arc::new(table));
        }
        cell
    }

    /// Removes a worker from those that this gateway can select. Returns `false` if it was not one of them.
    pub fn remove_routable(&self, id: &WorkerId) -> bool {
        let cells = self.lock();
        let Some(no) = cells.get(id).map(|cell| cell.no()) else {
            return false;
        };
        let mut table = Table::clone(&self.table.load());
        let Ok(at) = table.routable.binary_search(&no) else {
            return false;
        };
        table.routable.remove(at);
        table.routable_bits.remove(no.0);
        self.table.store(Arc::new(table));
        true
    }

    /// Records an engine's report of its requests.
    pub(crate) fn reported(&self, cell: &WorkerCell, running: u32, waiting: u32) {
        cell.slots().reported(running, waiting);
    }

    /// Records the duration of a request. `excess` is that of the worker when the request was sent, because the request
    /// waited for the others.
    pub(crate) fn served(&self, us: u64, excess: f64) {
        let new = us as f64 / (1.0 + excess);
        let old = self.service_us() as f64;
        self.service_us.store(
            (old + (new - old) * SERVICE_SHARE_NEW) as u64,
            Ordering::Relaxed,
        );
    }

    /// Returns the mean time for which a request occupies a slot, in microseconds.
    pub(crate) fn service_us(&self) -> u64 {
        match self.service_us.load(Ordering::Relaxed) {
            0 => SERVICE_FIRST_US,
            us => us,
        }
    }

    /// Records the result of a request. A worker that fails request after request is ejected for some seconds, unless most
    /// workers fail. Returns the duration of a new ejection.
    pub(crate) fn record(
        &self,
        cell: &WorkerCell,
        is_failure: bool,
        now_us: u64,
    ) -> Option<Duration> {
        if !is_failure {
            cell.ejection().succeeded(now_us);
            return None;
        }
        if !cell.ejection().failed(now_us) {
            return None;
        }
        let table = self.table.load();
        let cells = || table.routable().iter().filter_map(|no| table.cell(*no));
        let failing = cells()
            .filter(|cell| cell.ejection().is_failing(now_us))
            .count();
        if 2 * failing > table.routable().len() {
            // The requests are at fault, or there is no better worker.
            cells().for_each(|cell| cell.ejection().clear());
            return None;
        }
        Some(Duration::from_micros(cell.ejection().eject(now_us)))
    }

    /// Records a number of requests that a worker reports. `external_load` of them do not belong to connected gateways.
    pub(crate) fn report_external_load(
        &self,
        cell: &WorkerCell,
        reported: u32,
        external_load: u32,
        now_us: u64,
    ) {
        cell.report_external_load(reported, external_load, self.averages.tokens(), now_us);
        if !self.averages.is_due(now_us) {
            return;
        }
        let table = self.table.load();
        let (mut own, mut all) = (Load::default(), (0_u32, 0_u32));
        for cell in table.by_no.iter().flatten() {
            let (load, (reported, external_load)) = (cell.load(), cell.external_counts(now_us));
            let queued = load.queued_tokens
                - cell
                    .computed_of(load.queued_tokens, now_us)
                    .min(load.queued_tokens);
            own.requests = own.requests.saturating_add(load.requests);
            own.queued_tokens = own.queued_tokens.saturating_add(queued);
            all = (
                all.0.saturating_add(reported),
                all.1.saturating_add(external_load),
            );
        }
        self.averages.sample(own, all.0, all.1);
    }

    /// Returns the share of reported requests that do not belong to connected gateways.
    pub(crate) fn external_share(&self) -> f64 {
        self.averages.external_load()
    }

    /// Appends the load of this gateway at all workers, also if it is zero.
    pub fn sample(&self, out: &mut Vec<(WorkerId, Load)>) {
        let table = self.table.load();
        out.extend(
            table
                .by_no
                .iter()
                .flatten()
                .map(|cell| (cell.id().clone(), cell.load())),
        );
    }

    fn lock(&self) -> MutexGuard<'_, Cells> {
        self.cells.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn intern_locked(&self, cells: &mut Cells, id: &WorkerId) -> Arc<WorkerCell> {
        if let Some(cell) = cells.get(id) {
            return Arc::clone(cell);
        }
        let mut table = Table::clone(&self.table.load());
        Self::free_unused(&mut table, cells);
        let free = table
            .by_no
            .iter()
            .position(Option::is_none)
            .unwrap_or(table.by_no.len());
        let no = WorkerNo(u32::try_from(free).expect("fewer than 2^32 workers fit into memory"));
        let cell = Arc::new(WorkerCell::new(id.clone(), no, Arc::clone(&self.pace)));
        if free == table.by_no.len() {
            table.by_no.push(None);
        }
        table.by_no[free] = Some(Arc::clone(&cell));
        cells.insert(id.clone(), Arc::clone(&cell));
        self.table.store(Arc::new(table));
        cell
    }

    /// Frees the numbers of workers that only `cells`, the current table and its copy `table` contain.
    fn free_unused(table: &mut Table, cells: &mut Cells) {
        const OWNERS: usize = 3;
        for slot in &mut table.by_no {
            let unused = slot.as_ref().filter(|cell| {
                Arc::strong_count(cell) == OWNERS && !table.routable_bits.contains(cell.no().0)
            });
            if let Some(cell) = unused {
                cells.remove(cell.id());
                *slot = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(name: &str) -> WorkerId {
        WorkerId::new(name, 0).expect("a name")
    }

    #[test]
    fn numbers_of_workers_in_use_are_not_reused() {
        let workers = Workers::default();
        let a = workers.add_routable(&id("a"));
        let b = workers.intern(&id("b"));
        assert_eq!((a.no(), b.no()), (WorkerNo(0), WorkerNo(1)));
        assert_eq!(
            workers.intern(&id("c")).no(),
            WorkerNo(2),
            "b is in use, c is new"
        );
        assert_eq!(
            workers.intern(&id("d")).no(),
            WorkerNo(2),
            "c is not in use"
        );
        drop(b);
        assert!(workers.remove_routable(&id("a")));
        drop(a);
        assert_eq!(workers.intern(&id("e")).no(), WorkerNo(0));
        assert!(workers.find(&id("b")).is_none());
    }

    #[test]
    fn errors_eject_at_most_half_of_the_workers_and_none_if_most_fail() {
        let workers = Workers::default();
        let cells = ["a", "b", "c", "d"].map(|name| workers.add_routable(&id(name)));
        let fail = |cell: &WorkerCell| (0..3).filter_map(|_| workers.record(cell, true, 1)).count();
        let ejected = || cells.iter().filter(|cell| !cell.admits(1, 7)).count();
        assert_eq!((fail(&cells[0]), fail(&cells[1]), ejected()), (1, 1, 2));
        assert_eq!((fail(&cells[2]), ejected()), (0, 0));
    }

    #[test]
    fn only_listed_workers_can_be_selected() {
        let workers = Workers::default();
        let _recorded = workers.intern(&id("a"));
        let b = workers.add_routable(&id("b"));
        assert_eq!(workers.table().routable(), [b.no()]);
        assert!(!workers.remove_routable(&id("a")));
        assert!(workers.table().is_routable(b.no()));
    }
}
