//! [`Liveness`] decides when to give up on a request whose worker has gone silent.
//!
//! A plain read timeout would not work, because a healthy worker can leave a request silent for minutes during a long
//! prefill. Health checks are not enough either: a worker that shuts down gracefully fails them, or is no longer
//! checked, while it finishes its requests. So the gateway *pings* a worker from which nothing at all has arrived for a
//! while, and gives up only if the pings fail too. All requests on a worker share the same pings.

use std::time::Duration;

use crate::clock::micros;

/// The path of a ping. Any status will do. Unlike `/health`, this endpoint does not wait for a busy engine's scheduler.
pub const PING_PATH: &str = "/v1/models";
/// The timeout of one ping, and also how long pings must keep failing before any request is abandoned.
pub const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest silence that causes a ping. Younger requests do not need to be checked.
pub const SILENCE_CHECK_DELAY: Duration = Duration::from_secs(2);

/// Each gateway in the mesh adds this much to the silence before a ping, so that a worker with long non-streaming
/// requests from all gateways gets about two pings per second.
const QUIET_US_PER_GATEWAY: u64 = 500_000;
/// The longest silence before a ping.
const QUIET_US_MAX: u64 = 20_000_000;
/// The silence after which a worker is considered dead.
const DEAD_US: u64 = 30_000_000;
/// How often requests look for the result of a ping. This is also the shortest interval between pings.
const RECHECK_US: u64 = 500_000;

/// How long a request should wait for a silent worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Patience {
    /// Another worker can take the request, so give up as soon as pings go unanswered.
    UntilUnreachable,
    /// Giving up would fail the request, so allow the worker or the network 30 seconds to recover.
    UntilDead,
}

/// What to do about a request that is waiting for its worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Silence {
    /// Keep waiting.
    Wait {
        /// When to check again, on the router's clock.
        until_us: u64,
    },
    /// Request [`PING_PATH`] in the background, pass the result to [`Probes::record_ping`](crate::Probes::record_ping),
    /// and meanwhile check again.
    Ping,
    /// Cancel the attempt, and treat it as broken.
    GiveUp,
}

/// The result of a ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ping {
    /// A response arrived, with any status.
    Answered,
    /// The connection was refused. This is a sign of life, because a server closes its port first when it shuts down.
    /// Had the server crashed, its host would have reset the request's connection.
    Refused,
    /// The connection was closed without a response. A draining worker behind a TCP proxy looks like this.
    Reset,
    /// The ping timed out, or there is no route to the host.
    Unanswered,
    /// The gateway ran out of resources, such as file descriptors.
    NotSent,
}

/// The circumstances of one waiting request. Times are on the router's clock.
#[derive(Clone, Copy)]
pub(crate) struct SilentRequest {
    /// When the request was sent or the worker was last seen, whichever is later.
    pub(crate) since_us: u64,
    pub(crate) patience: Patience,
    /// How many gateways may be pinging the worker routinely.
    pub(crate) gateways: u64,
}

/// The state of the pings to one worker. Times are on the router's clock.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// The last sign of life, including error responses and refused connections.
    alive_us: u64,
    /// When the ping in flight was started.
    ping_started_us: Option<u64>,
    next_ping_us: u64,
    failures: Option<FailedPings>,
}

/// An unbroken series of failed pings.
#[derive(Clone, Copy, Debug)]
struct FailedPings {
    started_us: u64,
    ended_us: u64,
    /// The start of the part of the series in which not even a reset came back.
    unanswered_since_us: u64,
}

impl Liveness {
    pub(crate) const fn record_alive(&mut self, now_us: u64) {
        self.alive_us = now_us;
        self.failures = None;
    }

    pub(crate) fn record_ping(&mut self, ping: Ping, now_us: u64) {
        let started_us = self.ping_started_us.take().unwrap_or(now_us);
        self.next_ping_us = started_us + RECHECK_US;

        match ping {
            Ping::Answered | Ping::Refused => self.record_alive(now_us),
            Ping::NotSent => {}
            Ping::Reset | Ping::Unanswered => {
                // The worker may have recovered while nobody was pinging it.
                self.failures
                    .take_if(|series| series.ended_us + micros(SILENCE_CHECK_DELAY) < started_us);

                let series = self.failures.get_or_insert(FailedPings {
                    started_us,
                    ended_us: now_us,
                    unanswered_since_us: started_us,
                });
                series.ended_us = now_us;
                if ping == Ping::Reset {
                    series.unanswered_since_us = now_us;
                }
            }
        }
    }

    /// Returns whether the ping in flight is taking longer than a responsive worker would need.
    pub(crate) fn is_ping_overdue(&self, now_us: u64) -> bool {
        self.ping_started_us
            .is_some_and(|started_us| now_us >= started_us + RECHECK_US)
    }

    pub(crate) fn check(&mut self, request: SilentRequest, now_us: u64) -> Silence {
        let since_us = request.since_us.max(self.alive_us);
        if self.should_give_up(request.patience, since_us, now_us) {
            return Silence::GiveUp;
        }

        let quiet_us_min = micros(SILENCE_CHECK_DELAY);
        let quiet_us = match request.patience {
            Patience::UntilUnreachable => {
                (request.gateways * QUIET_US_PER_GATEWAY).clamp(quiet_us_min, QUIET_US_MAX)
            }
            Patience::UntilDead => QUIET_US_MAX,
        };
        if now_us < since_us + quiet_us {
            // The request's circumstances can change, so do not sleep through a long quiet period.
            return Silence::Wait {
                until_us: (since_us + quiet_us).min(now_us + quiet_us_min),
            };
        }

        if now_us < self.next_ping_us {
            return Silence::Wait {
                until_us: now_us + RECHECK_US,
            };
        }

        self.ping_started_us = Some(now_us);
        // This deadline applies only if the driver loses the ping.
        self.next_ping_us = now_us + 2 * micros(PING_TIMEOUT);
        Silence::Ping
    }

    /// Elapsed time alone never suffices, because the gateway itself may have been paused.
    fn should_give_up(&self, patience: Patience, since_us: u64, now_us: u64) -> bool {
        let Some(series) = self.failures else {
            return false;
        };
        let timeout_us = micros(PING_TIMEOUT);

        let is_unreachable =
            series.ended_us >= series.unanswered_since_us.max(since_us) + timeout_us;
        let is_dead = series.ended_us >= series.started_us.max(since_us) + timeout_us
            && now_us >= since_us + DEAD_US;
        is_dead || (is_unreachable && patience == Patience::UntilUnreachable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    /// Runs 50 silent requests for five minutes. Every ping ends with `result` after `ping_s` seconds. Returns the
    /// second in which the requests were abandoned, and the number of pings.
    fn run(patience: Patience, gateways: u64, result: Ping, ping_s: u64) -> (Option<u64>, u64) {
        let request = SilentRequest {
            since_us: 0,
            patience,
            gateways,
        };
        let mut liveness = Liveness::default();
        let mut ping_end_us = None;
        let mut pings = 0;

        for now_us in (0..300 * SECOND).step_by(100_000) {
            if ping_end_us.take_if(|end_us| *end_us <= now_us).is_some() {
                liveness.record_ping(result, now_us);
            }
            for _ in 0..50 {
                match liveness.check(request, now_us) {
                    Silence::Wait { until_us } => assert!(until_us > now_us),
                    Silence::Ping => {
                        pings += 1;
                        ping_end_us = Some(now_us + ping_s * SECOND);
                    }
                    Silence::GiveUp => return (Some(now_us / SECOND), pings),
                }
            }
        }
        (None, pings)
    }

    #[test]
    fn only_requests_that_can_fail_over_leave_an_unreachable_worker_early() {
        // A missing route fails at once, and a frozen host only at the timeout.
        for ping_s in [0, 5] {
            assert_eq!(
                run(Patience::UntilUnreachable, 1, Ping::Unanswered, ping_s).0,
                Some(7)
            );
            assert_eq!(
                run(Patience::UntilDead, 1, Ping::Unanswered, ping_s).0,
                Some(30)
            );
        }
        assert_eq!(
            run(Patience::UntilUnreachable, 1, Ping::Reset, 0).0,
            Some(30)
        );
    }

    #[test]
    fn a_slow_worker_a_draining_worker_and_local_errors_end_no_request() {
        for (result, ping_s) in [(Ping::Answered, 4), (Ping::Refused, 0), (Ping::NotSent, 0)] {
            assert_eq!(
                run(Patience::UntilUnreachable, 1, result, ping_s).0,
                None,
                "{result:?}"
            );
        }
    }

    #[test]
    fn pings_grow_with_neither_requests_nor_gateways() {
        for gateways in [1, 4, 32] {
            let (_, pings) = run(Patience::UntilUnreachable, gateways, Ping::Answered, 0);
            assert!(
                pings * gateways <= 2 * 300,
                "{gateways} gateways: {pings} each"
            );
        }
    }

    #[test]
    fn neither_old_failures_nor_a_paused_gateway_end_a_request() {
        let mut liveness = Liveness::default();
        let mut request = SilentRequest {
            since_us: 0,
            patience: Patience::UntilUnreachable,
            gateways: 1,
        };
        assert_eq!(liveness.check(request, 2 * SECOND), Silence::Ping);
        liveness.record_ping(Ping::Unanswered, 7 * SECOND);

        request.since_us = 8 * SECOND;
        assert_eq!(liveness.check(request, 100 * SECOND), Silence::Ping);
        liveness.record_ping(Ping::Unanswered, 100 * SECOND);
        assert_ne!(liveness.check(request, 100 * SECOND), Silence::GiveUp);
    }
}
