//! Scenario files with loss, limited bandwidth, zones and network faults.

use std::path::Path;

use covey_simulator::compare::{MeshResults, compare};
use covey_simulator::scenario::Fault;
use covey_simulator::scenario::file::{FileError, Overrides, Scenario};

const SMALL_FLEET: &str = "workers = 2
    workload = { kind = 'agents', sessions = '2/s' }
    compare = ['covey']
    seeds = 1
    warmup = '5s'";
const ZONES: &str = "zone = [{ name = 'eu', gateways = 2 }, { name = 'us', gateways = 1 }]";

fn parse(text: &str) -> Result<Scenario, FileError> {
    Scenario::parse(text, Path::new("test"), Overrides::default())
}

fn mesh(keys: &str) -> MeshResults {
    let scenario = parse(&format!("{SMALL_FLEET}\n{keys}")).unwrap();
    let mut comparison = compare(&scenario, &|_, _| {}).unwrap();
    comparison.methods.remove(0).mean.mesh.unwrap()
}

/// Returns the senders and receivers that a file's faults separate.
fn blocked_paths(text: &str) -> Vec<(usize, usize)> {
    let plan = parse(text).unwrap().plan;
    let is_blocked = |&(from, to): &(usize, usize)| {
        plan.events
            .iter()
            .any(|event| matches!(event.fault, Fault::Cut { cut, .. } if cut.stops(from, to)))
    };
    let paths = (0..plan.nodes).flat_map(|from| (0..plan.nodes).map(move |to| (from, to)));
    paths.filter(is_blocked).collect()
}

#[test]
fn updates_pay_the_delay_between_zones_also_after_a_partition() {
    let links = "network.link = [{ between = ['us', 'eu'], delay = '300ms' }, { delay = '5ms' }]";
    let mesh = mesh(&format!(
        "{ZONES}\n{links}\nfault = [{{ partition = 'us' }}]"
    ));

    assert!(
        (0.3..0.31).contains(&mesh.before_faults.propagation_p50_s.unwrap()),
        "{mesh:?}"
    );
    assert!(mesh.has_converged);
}

#[test]
fn a_degraded_link_is_slow_only_while_the_fault_lasts() {
    for property in [
        "loss = '30%'",
        "loss = '100%'",
        "delay = '1s'",
        "delay = '60s'",
        "bandwidth = '1kbit/s'",
    ] {
        let mesh = mesh(&format!(
            "network.delay = '20ms'\nfault = [{{ degrade = 'gw-0', {property} }}]"
        ));

        assert!(
            mesh.before_faults.propagation_p99_s.unwrap() < 0.03,
            "{property}"
        );
        assert!(
            mesh.faults[0].propagation_p99_s.unwrap() > 0.1,
            "{property}"
        );
        assert!(
            mesh.converge_s.unwrap() < 1.0,
            "{property}: {:?}",
            mesh.converge_s
        );
    }
}

#[test]
fn a_saturated_link_carries_no_more_than_its_bandwidth() {
    let mesh = mesh("network.bandwidth = '5kB/s'\nduration = '15s'");
    assert!(
        (4_000.0..5_500.0).contains(&mesh.whole.bytes_per_s),
        "{:?}",
        mesh.whole
    );
}

#[test]
fn a_cut_blocks_one_direction_and_a_partition_both() {
    let blocked = |fault| blocked_paths(&format!("{ZONES}\nfault = [{{ {fault} }}]"));
    assert_eq!(blocked("cut = 'us'"), [(2, 0), (2, 1)]);
    assert_eq!(blocked("cut = 'eu', to = 'us'"), [(0, 2), (1, 2)]);
    assert_eq!(blocked("partition = 'us', to = 'gw-1'"), [(1, 2), (2, 1)]);
}

#[test]
fn any_zone_of_a_large_mesh_can_be_isolated() {
    let zones = "gateways = 200\nzone = [{ name = 'a' }, { name = 'b' }, { name = 'c' }]";
    let blocked = blocked_paths(&format!("{zones}\nfault = [{{ partition = 'b' }}]"));
    assert_eq!(blocked.len(), 2 * 67 * 133);
}

#[test]
fn bandwidths_are_in_bits_or_bytes() {
    for text in [
        "8Mbit/s",
        "8 Mbps",
        "8Mb/s",
        "1MB/s",
        "1000 kB/s",
        "0.008Gbit/s",
    ] {
        let plan = parse(&format!("network.bandwidth = '{text}'"))
            .unwrap()
            .plan;
        assert_eq!(plan.network.bytes_per_s, Some(1_000_000), "{text}");
    }
}

#[test]
fn mistakes_are_reported_with_their_key() {
    for (keys, expected) in [
        (
            "network.loss = 0.05",
            "network.loss: 0.05 is not a percentage",
        ),
        ("network.bandwidth = '0Mbit/s'", "is not a bandwidth"),
        ("gateways = 4", "there are 4 gateways, but the zones have 3"),
        (
            "network.link = [{ between = ['eu', 'usa'], loss = '1%' }]",
            "network.link[0].between: `usa` is not a zone",
        ),
        (
            "fault = [{ degrade = 'eu' }]",
            "fault[0]: set at least one of",
        ),
        (
            "fault = [{ partition = 'eu', loss = '1%' }]",
            "fault[0].loss: only `degrade`",
        ),
        (
            "fault = [{ cut = 'eu', to = 'w0' }]",
            "fault[0].to: this fault is for gateways",
        ),
    ] {
        let error = parse(&format!("{ZONES}\n{keys}")).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}
