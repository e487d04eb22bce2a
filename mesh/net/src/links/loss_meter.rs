//! [`LossMeter`] turns a connection's packet counters into its recent packet loss.
//!
//! An idle link carries fewer than three packets per second, so the sliding window grows until it holds enough packets.

use std::collections::VecDeque;
use std::time::Duration;

use covey_mesh::input::MonoTime;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const WINDOW_MIN: Duration = Duration::from_secs(10);
const WINDOW_MAX: Duration = Duration::from_secs(60);
/// With this many packets, a loss of 5 % has a standard error of one percentage point.
const WINDOW_PACKETS: u64 = 500;
/// With fewer packets, the loss is unknown.
const PACKETS_MIN: u64 = 20;

/// A connection's cumulative packet counters at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PacketCounts {
    pub(crate) at: MonoTime,
    pub(crate) sent: u64,
    pub(crate) lost: u64,
}

/// A sliding window over one connection's counters. Losses before the first sample, as in the handshake, do not count.
#[derive(Debug, Default)]
pub(crate) struct LossMeter {
    /// Oldest first.
    samples: VecDeque<PacketCounts>,
}

impl LossMeter {
    /// Records the current counters, and returns how many of 1,000 recently sent packets were lost, if that is known.
    pub(crate) fn update(&mut self, now: PacketCounts) -> Option<u16> {
        let is_due = |last: &PacketCounts| now.at.since(last.at) >= SAMPLE_INTERVAL;
        if self.samples.back().is_none_or(is_due) {
            self.samples.push_back(now);
        }

        let fills_window = |start: &PacketCounts| {
            let age = now.at.since(start.at);
            let has_enough_packets = now.sent - start.sent >= WINDOW_PACKETS;
            age >= WINDOW_MAX || (age >= WINDOW_MIN && has_enough_packets)
        };
        while self.samples.get(1).is_some_and(fills_window) {
            self.samples.pop_front();
        }

        let start = self.samples.front()?;
        let sent = now.sent - start.sent;
        if sent < PACKETS_MIN {
            return None;
        }

        // A packet that was sent before the window can be declared lost within it.
        let lost = (now.lost - start.lost).min(sent);
        Some((lost * 1_000 / sent) as u16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_is_forgotten_sooner_on_a_busy_link_than_on_an_idle_one() {
        for (packets_per_s, window_s) in [(1_000, 10), (20, 25), (2, 60)] {
            // The handshake loses 7 packets, and the first 100 s lose 5 %.
            let mut meter = LossMeter::default();
            let counts = (0..200).map(|second| PacketCounts {
                at: MonoTime::from_ms(second * 1_000),
                sent: 10 + second * packets_per_s,
                lost: 7 + second.min(100) * packets_per_s / 20,
            });
            let losses: Vec<_> = counts.map(|now| meter.update(now)).collect();

            assert_eq!(
                [losses[0], losses[10], losses[100]],
                [None, Some(50), Some(50)]
            );
            assert!(losses[99 + window_s] > Some(0));
            assert_eq!(losses[100 + window_s], Some(0));
        }
    }
}
