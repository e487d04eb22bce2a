//! [`CheckActivity`]: for what part of a run the queueing checks could judge the gateways.
//!
//! Both checks are suspended during faults. A run without a violation therefore means little unless they were active.

use std::fmt;
use std::iter::Sum;
use std::ops::AddAssign;

use serde::Serialize;

/// The times from which the activity of the waiting time check and the fair share check follows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct CheckActivity {
    /// The time that requests waited at the gateways, summed over all requests.
    pub waiting_us: u64,
    /// The part of `waiting_us` that was checked: the mesh was connected, and the request had a healthy worker.
    pub waiting_checked_us: u64,
    /// The part of `waiting_us` that was checked, and in which a slot was free but its engine had no clear room.
    pub waiting_excused_us: u64,
    /// The time in which several tenants had requests waiting for the same model.
    pub contention_us: u64,
    /// The part of `contention_us` in which the shares of at least two tenants were compared.
    pub contention_checked_us: u64,
}

impl AddAssign for CheckActivity {
    fn add_assign(&mut self, other: Self) {
        self.waiting_us += other.waiting_us;
        self.waiting_checked_us += other.waiting_checked_us;
        self.waiting_excused_us += other.waiting_excused_us;
        self.contention_us += other.contention_us;
        self.contention_checked_us += other.contention_checked_us;
    }
}

impl Sum for CheckActivity {
    fn sum<I: Iterator<Item = Self>>(runs: I) -> Self {
        let mut total = Self::default();
        for run in runs {
            total += run;
        }
        total
    }
}

impl fmt::Display for CheckActivity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = |part_us: u64, whole_us: u64| 100.0 * part_us as f64 / whole_us as f64;

        if self.waiting_us == 0 {
            return write!(f, "Queue checks: no request waited.");
        }
        write!(
            f,
            "Queue checks: waits were checked for {:.0} % of the queueing time (busy caches or GPUs excused {:.0} %)",
            percent(self.waiting_checked_us, self.waiting_us),
            percent(self.waiting_excused_us, self.waiting_us)
        )?;

        if self.contention_us == 0 {
            return write!(f, ", and no tenants competed.");
        }
        write!(
            f,
            ", and fair shares for {:.0} % of the {:.0} s in which tenants competed.",
            percent(self.contention_checked_us, self.contention_us),
            self.contention_us as f64 / 1e6
        )
    }
}
