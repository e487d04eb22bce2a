//! [`Lockstep`]: engines whose time stands still while the gateways owe them requests. Bursts are measured in steps of the engines, so a
//! busy machine makes a test slower and does not change its result.

use std::time::{Duration, Instant};

use covey_engine::Stats;
use covey_engine::http::ManualClock;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::kit::*;

/// Number of requests that have waited in a gateway.
pub(crate) const WAITED: &str = "covey_gateway_waited_seconds_count";
/// Requests that must wait in each engine while gateways hold others. They fill a free slot before a gateway can react.
const WAITING_MIN: usize = 2;
/// Longest wait for them. Gateways would eject an engine that computes nothing for a second, so it takes a step that is not measured.
const PAUSE_MAX: Duration = Duration::from_millis(300);
/// Number of such steps in one burst. Gateways that hold too many requests cause one for each step.
const UNSUPPLIED_MAX: u32 = 40;

/// Equal engines with one clock.
pub(crate) struct Lockstep {
    pub(crate) engines: Vec<Served>,
    clocks: Vec<ManualClock>,
    /// Requests that all engines together run at once.
    slots: u64,
    step: Duration,
}

/// Durations of a burst, in steps of the engines.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Steps {
    /// Until the last request is complete.
    pub(crate) total: f64,
    /// Mean until the first token.
    pub(crate) first_token: f64,
}

/// The result of a burst.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Burst {
    pub(crate) measured: Steps,
    /// With round robin, and without any delay between two requests in a slot.
    pub(crate) ideal: Steps,
}

impl Lockstep {
    /// Starts the engines w0, w1, …
    pub(crate) async fn start(count: usize, running_max: u32, step_ms: u64) -> Self {
        let (mut engines, mut clocks) = (Vec::new(), Vec::new());
        for nth in 0..count {
            let flags =
                format!("--id=w{nth}\n--running-max={running_max}\n--decode-step-ms={step_ms}");
            engines.push(Served::prepared(&[&flags], |it| clocks.push(it.manual_clock())).await);
        }
        Self {
            engines,
            clocks,
            slots: count as u64 * u64::from(running_max),
            step: Duration::from_millis(step_ms),
        }
    }

    /// Sends `count` requests at once, and runs the engines until all are complete. Their responses must be equally long.
    pub(crate) async fn burst(&self, count: usize, send: impl AsyncFn(usize)) -> Burst {
        let generated = self.sum(|stats| stats.generated_tokens);
        let requests = join_all((0..count).map(|number| send(number)));
        let count = count as u64;
        let (_, measured) = tokio::join!(requests, self.run(count));
        // A request generates one token in each step.
        let request_steps = (self.sum(|stats| stats.generated_tokens) - generated) / count;
        let rounds_before: u64 = (0..count).map(|number| number / self.slots).sum();
        let ideal = Steps {
            total: (count.div_ceil(self.slots) * request_steps) as f64,
            first_token: (rounds_before * request_steps) as f64 / count as f64 + 1.0,
        };
        Burst { measured, ideal }
    }

    async fn run(&self, count: u64) -> Steps {
        let last = self.sum(|stats| stats.finished) + count;
        let (mut total, mut waited, mut unsupplied) = (0_u32, 0, 0);
        while self.sum(|stats| stats.finished) < last {
            // Gateways measure the engines in real time, so these are never faster than their settings.
            sleep(self.step).await;
            if self.until_supplied(last).await {
                waited += last - self.sum(|stats| stats.finished + stats.running as u64);
                total += 1;
            } else {
                unsupplied += 1;
                assert!(
                    unsupplied <= UNSUPPLIED_MAX,
                    "gateways hold requests that an engine needs: {:?}",
                    Vec::from_iter(self.clocks.iter().map(ManualClock::stats))
                );
            }
            self.clocks.iter().for_each(ManualClock::step);
        }
        Steps {
            total: f64::from(total),
            first_token: waited as f64 / count as f64 + 1.0,
        }
    }

    /// Waits until requests wait in every engine, or until the engines have received `last` requests since their start. Returns
    /// whether that happened within [`PAUSE_MAX`].
    async fn until_supplied(&self, last: u64) -> bool {
        let started = Instant::now();
        let has_queue = |clock: &ManualClock| clock.stats().waiting >= WAITING_MIN;
        let received = |stats: Stats| stats.finished + (stats.running + stats.waiting) as u64;
        while self.sum(received) < last && !self.clocks.iter().all(has_queue) {
            if started.elapsed() > PAUSE_MAX {
                return false;
            }
            sleep(Duration::from_millis(1)).await;
        }
        true
    }

    fn sum(&self, value: impl Fn(Stats) -> u64) -> u64 {
        self.clocks.iter().map(|clock| value(clock.stats())).sum()
    }
}
