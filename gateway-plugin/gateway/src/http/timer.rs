//! [`Timer`]: a lazy timer for a deadline that every token postpones, or that a task checks for every token.
//!
//! Resetting or even polling a tokio timer touches memory that is no longer in the CPU cache when a stream's next token
//! arrives. This timer leaves its [`Sleep`] alone until that expires, and only then moves it to the current deadline.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use tokio::task::coop;
use tokio::time::{Instant, Sleep, sleep_until};

/// Wakes a task no later than its deadline.
#[derive(Default)]
pub(crate) struct Timer {
    sleep: Option<Pin<Box<Sleep>>>,
    /// When the sleep expires, and the task that it then wakes.
    alarm: Option<(Instant, Waker)>,
}

impl Timer {
    /// Completes once `deadline` has passed. The deadline may change from one call to the next.
    pub(crate) fn poll_until(&mut self, deadline: Instant, cx: &mut Context<'_>) -> Poll<()> {
        if let Some((wakes_at, waker)) = &self.alarm
            && *wakes_at <= deadline
            && waker.will_wake(cx.waker())
            && Instant::now() < *wakes_at
        {
            return Poll::Pending;
        }

        let sleep = self
            .sleep
            .get_or_insert_with(|| Box::pin(sleep_until(deadline)));
        if sleep.deadline() != deadline {
            sleep.as_mut().reset(deadline);
        }

        // Without scheduling budget, the sleep does not register the waker, and has to be polled again.
        self.alarm = coop::has_budget_remaining().then(|| (deadline, cx.waker().clone()));
        sleep.as_mut().poll(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Polls `timer` once, and checks that it has not expired.
    async fn arm(timer: &mut Timer, deadline: Instant) {
        let poll = poll_fn(|cx| Poll::Ready(timer.poll_until(deadline, cx))).await;
        assert!(poll.is_pending());
    }

    /// Waits for `timer`, and checks that it expires exactly at `deadline`.
    async fn assert_expires(timer: &mut Timer, deadline: Instant) {
        let expired = poll_fn(|cx| timer.poll_until(deadline, cx));
        timeout(SECOND * 100, expired).await.expect("a wakeup");
        assert_eq!(Instant::now(), deadline);
    }

    #[tokio::test(start_paused = true)]
    async fn the_latest_deadline_applies_whether_it_is_earlier_or_later() {
        for seconds in [1, 5, 9] {
            let mut timer = Timer::default();
            let start = Instant::now();
            arm(&mut timer, start + SECOND * 5).await;
            assert_expires(&mut timer, start + SECOND * seconds).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn postponing_the_deadline_does_not_reset_the_sleep() {
        let mut timer = Timer::default();
        let start = Instant::now();
        arm(&mut timer, start + SECOND).await;
        arm(&mut timer, start + SECOND * 2).await;

        assert_eq!(timer.sleep.expect("a sleep").deadline(), start + SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn a_timer_that_moves_to_another_task_wakes_that_task() {
        let mut timer = Timer::default();
        let deadline = Instant::now() + SECOND;
        let _ = timer.poll_until(deadline, &mut Context::from_waker(Waker::noop()));

        assert_expires(&mut timer, deadline).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_timer_that_is_first_polled_without_budget_still_expires() {
        let mut timer = Timer::default();
        let deadline = Instant::now() + SECOND;
        while coop::has_budget_remaining() {
            coop::consume_budget().await;
        }

        assert_expires(&mut timer, deadline).await;
    }
}
