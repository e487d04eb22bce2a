//! Samples the short-lived state that this gateway shares with its peers: its load on each worker, the prompts of its
//! requests in flight (*pending prompts*), and application-defined values (*registers*).
//!
//! Samples are taken every 10 ms while the state keeps changing, and once a second while it is quiet. The first change
//! after a quiet period triggers a sample immediately.

use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::time::Duration;

use covey_crdt::id::WorkerId;
use covey_mesh::host::Host;
use covey_mesh::input::{Load, Local, MonoTime};
use covey_mesh::load_sample::LoadSample;

/// The minimum interval between samples.
const ACTIVE_INTERVAL: Duration = Duration::from_millis(10);
/// The interval while nothing changes. Sampling never stops, because callers are not required to signal changes.
const QUIET_INTERVAL: Duration = Duration::from_secs(1);

/// Lets request threads signal a load change. The flag is set while the load is quiet, and the first change clears it.
#[derive(Debug, Default)]
pub(crate) struct LoadSignal(AtomicBool);

impl LoadSignal {
    /// Reports a change. Returns `true` if the load was quiet, so the mesh thread must be woken.
    pub(crate) fn raise(&self) -> bool {
        // The fences guarantee that at least one side sees the other's write: the sample contains the change, or this
        // thread sees that the load is quiet.
        fence(Ordering::SeqCst);
        self.0.load(Ordering::Relaxed) && self.0.swap(false, Ordering::AcqRel)
    }

    fn set_quiet(&self) {
        self.0.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    fn set_active(&self) {
        self.0.store(false, Ordering::Relaxed);
    }

    fn is_quiet(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// The times at which the load is sampled.
#[derive(Debug)]
struct Schedule {
    last: Option<MonoTime>,
    next: MonoTime,
    /// Whether the last sample found no change.
    was_quiet: bool,
}

impl Schedule {
    const fn new(now: MonoTime) -> Self {
        Self {
            last: None,
            next: now,
            was_quiet: false,
        }
    }

    /// Returns when the next sample is due. A signalled change cuts a quiet interval short.
    fn next(&self, signal: &LoadSignal) -> MonoTime {
        let was_signalled = self.was_quiet && !signal.is_quiet();
        match self.last {
            Some(last) if was_signalled => self.next.min(last + ACTIVE_INTERVAL),
            _ => self.next,
        }
    }

    /// Returns whether a sample is due, and arms the signal if so. Arming it first ensures that a concurrent change is
    /// either included in the sample or signalled.
    fn begin(&mut self, now: MonoTime, signal: &LoadSignal) -> bool {
        if now < self.next(signal) {
            return false;
        }
        signal.set_quiet();
        true
    }

    /// Records a finished sample and schedules the next one.
    fn end(&mut self, now: MonoTime, has_changed: bool, signal: &LoadSignal) {
        self.was_quiet = !has_changed;
        self.last = Some(now);
        if has_changed {
            signal.set_active();
        }

        let interval = if has_changed {
            ACTIVE_INTERVAL
        } else {
            QUIET_INTERVAL
        };
        self.next = now + interval;
    }
}

/// Samples the load registers and the pending prompts, and reports changes.
#[derive(Debug)]
pub(crate) struct LoadSampler {
    schedule: Schedule,
    last: LoadSample,
    buffer: Vec<(WorkerId, Load)>,
}

impl LoadSampler {
    pub(crate) fn new(now: MonoTime) -> Self {
        Self {
            schedule: Schedule::new(now),
            last: LoadSample::default(),
            buffer: Vec::new(),
        }
    }

    /// Returns the time of the next sample.
    pub(crate) fn next(&self, signal: &LoadSignal) -> MonoTime {
        self.schedule.next(signal)
    }

    /// Returns the whole last sample as inputs for the node, so that it can be reported again.
    pub(crate) fn last(&self) -> Vec<Local> {
        self.last.inputs()
    }

    /// Samples the application (`host`) if a sample is due, and returns what changed since the previous one.
    pub(crate) fn sample(
        &mut self,
        now: MonoTime,
        signal: &LoadSignal,
        host: &dyn Host,
    ) -> Vec<Local> {
        if !self.schedule.begin(now, signal) {
            return Vec::new();
        }

        host.sample_load(&mut self.buffer);
        let pending = host.sample_pending();
        let mut changed = self.last.update(self.buffer.drain(..), pending);
        changed.extend(self.last.update_registers(host.sample_registers()));

        self.schedule.end(now, !changed.is_empty(), signal);
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(schedule: &mut Schedule, ms: u64, has_changed: bool, signal: &LoadSignal) -> bool {
        let now = MonoTime::from_ms(ms);
        let is_due = schedule.begin(now, signal);
        if is_due {
            schedule.end(now, has_changed, signal);
        }
        is_due
    }

    #[test]
    fn a_change_after_a_quiet_period_is_sampled_immediately_and_wakes_the_thread_once() {
        let (signal, mut schedule) = (LoadSignal::default(), Schedule::new(MonoTime::default()));
        assert!(
            !signal.raise(),
            "there was no sample yet, so no wake-up is needed"
        );
        assert!(samples(&mut schedule, 0, false, &signal));
        assert!(!samples(&mut schedule, 50, false, &signal), "quiet");
        assert!(signal.raise());
        assert!(!signal.raise(), "the thread is already awake");
        assert_eq!(schedule.next(&signal), MonoTime::from_ms(10));
        assert!(samples(&mut schedule, 51, true, &signal));
        assert!(
            !signal.raise(),
            "while the load changes, it is sampled anyway"
        );
        assert!(
            !samples(&mut schedule, 60, true, &signal) && samples(&mut schedule, 61, true, &signal)
        );
    }

    /// Hazard: a caller that reports a change for each boot ID keeps the mesh thread busy.
    #[test]
    fn reported_changes_cause_at_most_one_sample_per_10_ms() {
        let (signal, mut schedule) = (LoadSignal::default(), Schedule::new(MonoTime::default()));
        let mut count = 0;
        for ms in 0..1_000 {
            (0..5).for_each(|_| {
                signal.raise();
            });
            count += usize::from(samples(&mut schedule, ms, false, &signal));
        }
        assert_eq!(count, 100);
    }

    #[test]
    fn load_is_sampled_without_reported_changes() {
        let (signal, mut schedule) = (LoadSignal::default(), Schedule::new(MonoTime::default()));
        let times: Vec<u64> = (0..3_500)
            .filter(|ms| samples(&mut schedule, *ms, false, &signal))
            .collect();
        assert_eq!(times, [0, 1_000, 2_000, 3_000]);
    }

    #[test]
    fn a_change_during_a_sample_is_not_lost() {
        let (signal, mut schedule) = (LoadSignal::default(), Schedule::new(MonoTime::default()));
        let now = MonoTime::default();
        assert!(schedule.begin(now, &signal));
        assert!(signal.raise(), "after the register was read");
        schedule.end(now, false, &signal);
        assert_eq!(schedule.next(&signal), MonoTime::from_ms(10));
    }
}
