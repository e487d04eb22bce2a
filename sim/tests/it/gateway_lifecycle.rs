//! Simulated gateways become ready and shut down like real ones.

use covey_simulator::scenario::file::START_MS;
use covey_simulator::world::Served;

use super::routing::{results, served_from};

/// Responses take about 3 s, which is longer than a restart's default downtime.
const FLEET: &str = "workers = 6\nwarmup = '0s'
    workload = { sessions = '3/s', turns = 3, output_tokens = 300, pause = '1s', session_ids = false }";
const COVEY: &str = "compare = ['covey']";

fn served_by(gateway: usize, served: &[Served], from_ms: u64, to_ms: u64) -> usize {
    let window_us = (START_MS + from_ms) * 1_000..(START_MS + to_ms) * 1_000;
    served
        .iter()
        .filter(|request| request.gateway == gateway && window_us.contains(&request.arrived_us))
        .count()
}

#[test]
fn a_gateway_that_discards_its_replica_stays_ready() {
    let keys = "gateways = 3\nduration = '25s'
        fault = [{ clock = 'gw-1', by = '-2s', at = '5s', for = '20s' }]";
    let served = served_from(&[FLEET, COVEY, keys], 0);

    let requests = [0, 1, 2].map(|gateway| served_by(gateway, &served, 12_000, 25_000));
    assert!(requests[1] > requests[0] / 2, "{requests:?}");
}

#[test]
fn a_new_gateway_gets_no_requests_until_it_has_joined() {
    // The handshake and the initial copy take several round trips.
    let keys = "gateways = 2\nduration = '25s'\nnetwork.delay = '200ms'
        fault = [{ kill = 'gw-1', at = '5s', for = '5s' }]";
    let served = served_from(&[FLEET, COVEY, keys], 0);

    assert_eq!(served_by(1, &served, 5_000, 11_000), 0);
    assert!(served_by(1, &served, 11_000, 25_000) > 0);
}

#[test]
fn a_gateway_without_a_usable_worker_is_not_ready() {
    let keys = "gateways = 2\nduration = '25s'\nadvanced.events = [{ at_ms = 15_000, fault = { worker-path = \
        { nodes = 2, worker = 0, count = 6, effect = 'refused', for_ms = 60_000 } } }]";
    let served = served_from(&[FLEET, COVEY, keys], 0);

    assert!(served_by(1, &served, 0, 4_000) > 0);
    assert_eq!(served_by(1, &served, 20_000, 25_000), 0);
}

#[test]
fn a_rolling_restart_loses_neither_requests_nor_cache_hits() {
    let keys = "gateways = 4\nduration = '45s'\ncheck = true\nnetwork.delay = '20ms'
        compare = ['covey', 'least-connections']
        fault = [{ restart = 'gw-*', at = '12s' }]";
    let [covey, baseline] = results(&[FLEET, keys]);

    assert_eq!((covey.whole.errors, baseline.whole.errors), (0.0, 0.0));
    assert!(covey.checks.unwrap().violations.is_empty());

    let restart = &covey.faults[0];
    assert!(
        restart.during.followup_same_worker_ratio > Some(0.95),
        "{restart:?}"
    );

    // The four gateways drain one after the other, which takes longer than the scheduled 7 s.
    assert!((5.0..20.0).contains(&restart.overrun_s), "{restart:?}");
    assert!(restart.converge_s.unwrap() < 3.0, "{restart:?}");
}

#[test]
fn a_restart_that_outlasts_the_run_is_measured_until_the_end() {
    let keys = "gateways = 4\nduration = '15s'\nnetwork.delay = '20ms'
        fault = [{ restart = 'gw-*', at = '6s' }]";
    let [covey] = results(&[FLEET, COVEY, keys]);

    assert_eq!((covey.faults[0].overrun_s, covey.whole.errors), (2.0, 0.0));
    assert!(covey.mesh.unwrap().has_converged);

    // The time to converge starts when the last gateway is back, which then has to connect.
    let converge_s = covey.faults[0].converge_s.unwrap();
    assert!((0.03..2.0).contains(&converge_s), "{converge_s}");
}

#[test]
fn a_draining_gateway_refuses_new_requests_even_if_it_is_the_only_one() {
    let keys = "gateways = 1\nduration = '15s'\nfault = [{ restart = 'gw-0', at = '6s' }]";
    let served = served_from(&[FLEET, COVEY, keys], 0);

    let stopped_us = (START_MS + 6_000) * 1_000;
    for request in &served {
        if request.arrived_us < stopped_us {
            assert!(request.completed_us.is_some(), "{request:?}");
        } else if request.arrived_us < stopped_us + 2_000_000 {
            assert_eq!(request.completed_us, None);
        }
    }
    assert!(served.last().unwrap().completed_us.is_some());
}
