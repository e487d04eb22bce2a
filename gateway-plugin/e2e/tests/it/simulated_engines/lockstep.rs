//! [`Lockstep`]: engines whose time stands still while the gateways owe them requests. Bursts are measured in steps of the engines, so a
//! busy machine makes a test slower and does not change its result.

use std::time::Duration;

use covey_engine::Stats;
use covey_worker::http::ManualClock;
use futures_util::future::join_all;

use crate::kit::*;

/// Number of requests that have waited in a gateway.
pub(crate) const WAITED: &str = "covey_gateway_queue_time_seconds_count";
/// Requests that must wait in each engine while gateways hold others. They fill a free slot before a gateway can react.
const WAITING_MIN: usize = 2;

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

    /// Sends `count` requests at once, and runs the engines until all are complete. Their responses must be equally
    /// long.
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
        let (mut total, mut waited) = (0_u32, 0);
        while self.sum(|stats| stats.finished) < last {
            // Gateways measure the engines in real time, so these are never faster than their settings.
            pace(self.step).await;
            self.until_supplied(last).await;
            waited += last - self.sum(|stats| stats.finished + stats.running as u64);
            total += 1;
            self.clocks.iter().for_each(ManualClock::step);
        }
        Steps {
            total: f64::from(total),
            first_token: waited as f64 / count as f64 + 1.0,
        }
    }

    /// Waits until requests wait in every engine, or until the engines have received `last` requests since their start.
    /// No step is taken before, so a gateway that holds a request that an engine needs fails the test.
    async fn until_supplied(&self, last: u64) {
        let received = |stats: &Stats| stats.finished + (stats.running + stats.waiting) as u64;
        let read = async || Vec::from_iter(self.clocks.iter().map(ManualClock::stats));
        until_read("each engine has requests", read, |all| {
            all.iter().map(received).sum::<u64>() >= last
                || all.iter().all(|stats| stats.waiting >= WAITING_MIN)
        })
        .await;
    }

    fn sum(&self, value: impl Fn(Stats) -> u64) -> u64 {
        self.clocks.iter().map(|clock| value(clock.stats())).sum()
    }
}
