//! Generates a test scenario from a seed: the number of gateways, the network conditions and the faults.

use std::time::Duration;

use super::network::Paths;
use super::platform::ReportQuality;
use super::rng::SeededRng;

/// Time at which all faults have ended.
pub(super) const HEALED: Duration = Duration::from_secs(10);
const HEALED_MS: u64 = 10_000;

/// A fault. Gateways are identified by number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// Drops all datagrams between two gateways.
    Cut(usize, usize),
    /// Drops all datagrams from the first gateway to the second.
    OneWay(usize, usize),
    /// Drops all datagrams from and to a gateway.
    Isolate(usize),
    /// Partitions the gateways below this index from the rest.
    Halves(usize),
    /// Ends a process without a message to its peers, and restarts it later at the same address.
    Crash(usize),
    /// Restarts a process immediately, before its peers detect the end of the old one.
    Swap(usize),
    /// Shuts a process down gracefully, and restarts it later.
    Leave(usize),
    /// Ends a process, and restarts it later at another address.
    Move(usize),
    /// Stalls the loop of a process, but not QUIC.
    StallLoop(usize),
    /// Stalls a process.
    StallAll(usize),
    /// A NAT changes the address of a gateway.
    ChangeAddress(usize),
}

/// A fault with its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Event {
    pub(super) at_ms: u64,
    pub(super) for_ms: u64,
    pub(super) fault: Fault,
}

/// The script of one seed.
#[derive(Clone, Debug)]
pub(super) struct Script {
    pub(super) seed: u64,
    pub(super) gateways: usize,
    /// Whether all gateways are seeds. Otherwise, only the first one is.
    pub(super) all_seeds: bool,
    pub(super) paths: Paths,
    pub(super) report_quality: ReportQuality,
    pub(super) events: Vec<Event>,
    /// Average interval between two placements through one gateway.
    pub(super) place_every_ms: u64,
    pub(super) blocks_max: u64,
}

impl Script {
    /// Generates a random script.
    pub(super) fn from_seed(seed: u64) -> Self {
        let mut rng = SeededRng::new(seed, "script");
        let gateways = usize::try_from(rng.between(2, 5)).expect("few");
        let mut events: Vec<Event> = (0..rng.between(0, 5))
            .map(|_| event(&mut rng, gateways))
            .collect();
        events.sort_by_key(|event| event.at_ms);

        // Keep only the first NAT rebinding. Two rebound gateways could not reach each other at any address.
        let mut moved = false;
        events.retain(|event| {
            !matches!(event.fault, Fault::ChangeAddress(_)) || !std::mem::replace(&mut moved, true)
        });

        Self {
            seed,
            gateways,
            all_seeds: rng.happens(500),
            paths: paths(&mut rng),
            report_quality: report_quality(&mut rng),
            events,
            place_every_ms: rng.log_between(20, 500),
            blocks_max: rng.log_between(1, 100),
        }
    }
}

/// Draws a random fault that ends before [`HEALED`].
fn event(rng: &mut SeededRng, gateways: usize) -> Event {
    let who = |rng: &mut SeededRng| usize::try_from(rng.below(gateways as u64)).expect("few");
    let a = who(rng);
    let b = (a + 1 + usize::try_from(rng.below(gateways as u64 - 1)).expect("few")) % gateways;
    let fault = match rng.below(11) {
        0 => Fault::Cut(a, b),
        1 => Fault::OneWay(a, b),
        2 => Fault::Isolate(a),
        3 => Fault::Halves(a.max(1)),
        4 => Fault::Crash(a),
        5 => Fault::Swap(a),
        6 => Fault::Leave(a),
        7 => Fault::Move(a),
        8 => Fault::StallLoop(a),
        9 => Fault::StallAll(a),
        _ => Fault::ChangeAddress(a),
    };

    let at_ms = rng.between(200, HEALED_MS - 2_000);
    let for_ms = rng.log_between(50, HEALED_MS).min(HEALED_MS - at_ms);
    let for_ms = match fault {
        Fault::Swap(_) => rng.below(60),
        // QUIC runs on the same thread, so a longer stall of the loop alone is not possible in a real process.
        Fault::StallLoop(_) => for_ms.min(1_800),
        Fault::Cut(..) | Fault::OneWay(..) | Fault::Isolate(_) | Fault::Halves(_) => for_ms,
        Fault::Crash(_)
        | Fault::Leave(_)
        | Fault::Move(_)
        | Fault::StallAll(_)
        | Fault::ChangeAddress(_) => for_ms,
    };
    Event {
        at_ms,
        for_ms,
        fault,
    }
}

/// Selects the properties of the paths.
pub(super) fn paths(rng: &mut SeededRng) -> Paths {
    let delay_us = rng.log_between(100, 60_000);
    Paths {
        delay_us,
        jitter_us: if rng.happens(500) {
            rng.log_between(100, 2 * delay_us)
        } else {
            0
        },
        loss_permille: if rng.happens(500) {
            rng.log_between(1, 200)
        } else {
            0
        },
        duplicate_permille: if rng.happens(500) {
            rng.log_between(1, 200)
        } else {
            0
        },
        mtu_bytes: rng.one_of(&[1_200, 1_280, 1_400, 1_452, 1_500]),
        bytes_per_s: None,
    }
}

fn report_quality(rng: &mut SeededRng) -> ReportQuality {
    ReportQuality {
        up_ms: rng.between(200, 1_500),
        down_ms: rng.between(500, 3_000),
        wrong_permille: if rng.happens(300) {
            rng.between(1, 10)
        } else {
            0
        },
    }
}
