//! A cached value that the mesh thread rebuilds only when a reader asks for it.
//!
//! Readers never wait for the mesh thread, except in [`OnDemand::newer_than`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use covey_mesh::input::MonoTime;
use tokio::sync::Notify;

/// The most recently built value, and a flag for requesting a new one.
#[derive(Debug)]
pub(crate) struct OnDemand<T> {
    last: ArcSwap<CachedValue<T>>,
    is_requested: AtomicBool,
    built: Notify,
}

#[derive(Debug)]
struct CachedValue<T> {
    value: Arc<T>,
    /// `None` for the initial value.
    at: Option<MonoTime>,
}

impl<T> OnDemand<T> {
    pub(crate) fn new(initial: T) -> Self {
        let initial = CachedValue {
            value: Arc::new(initial),
            at: None,
        };
        Self {
            last: ArcSwap::from_pointee(initial),
            is_requested: AtomicBool::new(false),
            built: Notify::new(),
        }
    }

    /// Returns the last value.
    pub(crate) fn last(&self) -> Arc<T> {
        Arc::clone(&self.last.load().value)
    }

    /// Returns whether the last value was built before `time`.
    fn is_older_than(&self, time: MonoTime) -> bool {
        self.last.load().at.is_none_or(|at| at < time)
    }

    /// Returns whether the last value is more than `age_max` old.
    pub(crate) fn is_stale(&self, age_max: Duration, now: MonoTime) -> bool {
        self.last.load().at.is_none_or(|at| at + age_max < now)
    }

    /// Requests a new value. Returns `true` if the mesh thread must be woken, `false` if a request is already waiting.
    pub(crate) fn request(&self) -> bool {
        !self.is_requested.swap(true, Ordering::AcqRel)
    }

    /// Waits for a value that was built at `time` or later. `wake` wakes the mesh thread.
    pub(crate) async fn newer_than(&self, time: MonoTime, wake: impl Fn()) {
        loop {
            // Register for the notification before checking, so that a concurrent rebuild is not missed.
            let built = self.built.notified();
            tokio::pin!(built);
            built.as_mut().enable();
            if !self.is_older_than(time) {
                return;
            }

            if self.request() {
                wake();
            }
            built.await;
        }
    }

    /// Builds and stores a new value if one is requested. Called by the mesh thread only.
    pub(crate) fn serve(&self, now: MonoTime, build: impl FnOnce() -> T) {
        if self.is_requested.load(Ordering::Relaxed)
            && self.is_requested.swap(false, Ordering::AcqRel)
        {
            self.last.store(Arc::new(CachedValue {
                value: Arc::new(build()),
                at: Some(now),
            }));
            self.built.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_built_once_per_request_and_never_without_one() {
        let value = OnDemand::new(0);
        value.serve(MonoTime::from_ms(1), || unreachable!("not requested"));
        assert!(
            value.is_older_than(MonoTime::default()),
            "the initial value is always outdated"
        );
        assert!(
            value.request() && !value.request(),
            "only the first of several readers wakes the thread"
        );
        value.serve(MonoTime::from_ms(2), || 1);
        value.serve(MonoTime::from_ms(3), || unreachable!("already served"));
        assert_eq!(*value.last(), 1);
        assert!(
            value.is_older_than(MonoTime::from_ms(3)) && !value.is_older_than(MonoTime::from_ms(2))
        );
    }
}
