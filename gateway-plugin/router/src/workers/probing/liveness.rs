//! [`Liveness`] decides when a worker that has gone silent seems unreachable, so that its requests are hedged.
//!
//! A plain read timeout would not work, because a healthy worker can leave a request silent for minutes during a long
//! prefill. Health checks are not enough either: a worker that shuts down gracefully fails them, or is no longer
//! checked, while it finishes its requests. So the gateway *pings* a worker from which nothing at all has arrived for a
//! while. All requests on a worker share the same pings.
//!
//! Failed pings never end a request, because a busy server may answer nothing while it generates (I20). Only TCP
//! keep-alives can tell such a server from a dead host.

use std::time::Duration;

use crate::clock::Instant;

/// The path of a ping. Any status will do. Unlike `/health`, this endpoint does not wait for a busy engine's scheduler.
pub const PING_PATH: &str = "/v1/models";
/// The timeout of one ping, and also how long pings must keep failing before the worker seems unreachable.
pub const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest silence that causes a ping. Younger requests do not need to be checked.
pub const SILENCE_CHECK_DELAY: Duration = Duration::from_secs(2);

/// Each gateway in the mesh adds this much to the silence before a ping, so that a worker with long non-streaming
/// requests from all gateways gets about two pings per second.
const QUIET_PER_GATEWAY: Duration = Duration::from_millis(500);
/// The longest silence before a ping.
const QUIET_MAX: Duration = Duration::from_secs(20);
/// How often requests look for the result of a ping. This is also the shortest interval between pings.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// What to do about a request that is waiting for its worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Silence {
    /// Keep waiting.
    Wait {
        /// When to check again.
        until: Instant,
    },
    /// Request [`PING_PATH`] in the background, pass the result to [`Probes::record_ping`](crate::Probes::record_ping),
    /// and meanwhile check again.
    Ping,
}

/// The result of a ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ping {
    /// A response arrived, with any status, or the connection was refused. A refusal is a sign of life, because a server
    /// closes its port first when it shuts down. Had the server crashed, its host would have reset the request's connection.
    Answered,
    /// The ping timed out, there is no route to the host, or a proxy closed the connection without a response.
    Unanswered,
    /// The gateway ran out of resources, such as file descriptors.
    NotSent,
}

/// The circumstances of one waiting request.
#[derive(Clone, Copy)]
pub(crate) struct SilentRequest {
    /// When the request was sent or the worker was last seen, whichever is later.
    pub(crate) since: Instant,
    /// How many gateways may be pinging the worker routinely.
    pub(crate) gateways: u64,
}

/// The state of the pings to one worker.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// The last sign of life, including error responses and refused connections.
    alive_at: Instant,
    /// When the ping in flight was started.
    ping_started_at: Option<Instant>,
    next_ping_at: Instant,
    failures: Option<FailedPings>,
}

/// An unbroken series of failed pings.
#[derive(Clone, Copy, Debug)]
struct FailedPings {
    started_at: Instant,
    ended_at: Instant,
}

impl Liveness {
    pub(crate) const fn record_alive(&mut self, now: Instant) {
        self.alive_at = now;
        self.failures = None;
    }

    pub(crate) fn record_ping(&mut self, ping: Ping, now: Instant) {
        let started_at = self.ping_started_at.take().unwrap_or(now);
        self.next_ping_at = started_at + RECHECK_INTERVAL;

        match ping {
            Ping::Answered => self.record_alive(now),
            Ping::NotSent => {}
            Ping::Unanswered => {
                // The worker may have recovered while nobody was pinging it.
                self.failures
                    .take_if(|series| series.ended_at + SILENCE_CHECK_DELAY < started_at);

                let series = self.failures.get_or_insert(FailedPings {
                    started_at,
                    ended_at: now,
                });
                series.ended_at = now;
            }
        }
    }

    /// Returns whether the ping in flight is taking longer than a responsive worker would need.
    pub(crate) fn is_ping_overdue(&self, now: Instant) -> bool {
        self.ping_started_at
            .is_some_and(|started_at| now >= started_at + RECHECK_INTERVAL)
    }

    pub(crate) fn check(&mut self, request: SilentRequest, now: Instant) -> Silence {
        let since = request.since.max(self.alive_at);
        let gateways = u32::try_from(request.gateways).unwrap_or(u32::MAX);
        let quiet = (QUIET_PER_GATEWAY * gateways).clamp(SILENCE_CHECK_DELAY, QUIET_MAX);
        if now < since + quiet {
            // The request's circumstances can change, so do not sleep through a long quiet period.
            return Silence::Wait {
                until: (since + quiet).min(now + SILENCE_CHECK_DELAY),
            };
        }

        if now < self.next_ping_at {
            return Silence::Wait {
                until: now + RECHECK_INTERVAL,
            };
        }

        self.ping_started_at = Some(now);
        // This deadline applies only if the driver loses the ping.
        self.next_ping_at = now + 2 * PING_TIMEOUT;
        Silence::Ping
    }

    /// Returns whether pings have kept failing after `since`. Elapsed time alone never suffices, because the gateway
    /// itself may have been paused.
    pub(crate) fn is_unreachable(&self, since: Instant) -> bool {
        self.failures
            .is_some_and(|series| series.ended_at >= series.started_at.max(since) + PING_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    /// Runs 50 silent requests for five minutes. Every ping ends with `result` after `ping_s` seconds. Returns the
    /// second in which the worker first seemed unreachable, and the number of pings.
    fn run(gateways: u64, result: Ping, ping_s: u64) -> (Option<u64>, u64) {
        let request = SilentRequest {
            since: Instant::ZERO,
            gateways,
        };
        let mut liveness = Liveness::default();
        let mut ping_ends_at = None;
        let mut pings = 0;

        for step in 0..3_000 {
            let elapsed = Duration::from_millis(100 * step);
            let now = Instant::ZERO + elapsed;
            if ping_ends_at.take_if(|ends_at| *ends_at <= now).is_some() {
                liveness.record_ping(result, now);
            }
            for _ in 0..50 {
                match liveness.check(request, now) {
                    Silence::Wait { until } => assert!(until > now),
                    Silence::Ping => {
                        pings += 1;
                        ping_ends_at = Some(now + Duration::from_secs(ping_s));
                    }
                }
            }
            if liveness.is_unreachable(request.since) {
                return (Some(elapsed.as_secs()), pings);
            }
        }
        (None, pings)
    }

    #[test]
    fn a_worker_seems_unreachable_once_pings_keep_failing() {
        // A missing route fails at once, and a frozen host only at the timeout.
        for ping_s in [0, 5] {
            assert_eq!(run(1, Ping::Unanswered, ping_s).0, Some(7));
        }
    }

    #[test]
    fn a_slow_worker_and_local_errors_do_not_count() {
        for (result, ping_s) in [(Ping::Answered, 4), (Ping::NotSent, 0)] {
            assert_eq!(run(1, result, ping_s).0, None, "{result:?}");
        }
    }

    #[test]
    fn pings_grow_with_neither_requests_nor_gateways() {
        for gateways in [1, 4, 32] {
            let (_, pings) = run(gateways, Ping::Answered, 0);
            assert!(
                pings * gateways <= 2 * 300,
                "{gateways} gateways: {pings} each"
            );
        }
    }

    #[test]
    fn neither_old_failures_nor_a_paused_gateway_count() {
        let mut liveness = Liveness::default();
        let mut request = SilentRequest {
            since: Instant::ZERO,
            gateways: 1,
        };
        assert_eq!(liveness.check(request, at(2)), Silence::Ping);
        liveness.record_ping(Ping::Unanswered, at(7));

        request.since = at(8);
        assert_eq!(liveness.check(request, at(100)), Silence::Ping);
        liveness.record_ping(Ping::Unanswered, at(100));
        assert!(!liveness.is_unreachable(request.since));
    }
}
