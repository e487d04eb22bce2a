//! The zones of the gateway and of its workers.

use covey::ZoneName;

use super::*;

const EU_WORKER: &str = "{ id = 'a', url = 'http://10.0.0.1:8000', zone = 'eu' }";
const US_SERVICE: &str = "{ url = 'http://vllm.us:8000', discover = 'dns', zone = 'us' }";

/// Parses a configuration with these top-level settings and `[[workers]]` entries.
fn with_workers(settings: &str, entries: &[&str]) -> Result<Config, String> {
    let entries = entries.join(", ");
    parse_only(&format!("{settings}\nworkers = [{entries}]"))
}

fn name(zone: Option<&ZoneName>) -> Option<&str> {
    zone.map(ZoneName::as_str)
}

/// Returns a discovery result in which every service has found the address `10.0.0.HOST:8000`.
fn found_everywhere(config: &Config, host: u8) -> Found {
    let state = AddressState {
        is_ready: true,
        rank: None,
    };
    let addresses = Addresses::from([(SocketAddr::from(([10, 0, 0, host], 8000)), state)]);
    let services = config.workers.services();
    services
        .map(|service| (service.clone(), addresses.clone()))
        .collect()
}

#[test]
fn the_flag_overrides_the_file_unless_it_is_blank_and_a_change_needs_a_restart() {
    let file = File::new(b"zone = 'eu'", 0o600);
    let from_file = flags(&["--config", file.path(), "--zone="]).expect("valid");
    let from_flag = flags(&["--config", file.path(), "--zone=us"]).expect("valid");

    assert_eq!(name(from_file.covey.mesh.zone.as_ref()), Some("eu"));
    assert_eq!(name(from_flag.covey.mesh.zone.as_ref()), Some("us"));
    assert_eq!(from_file.fixed_differences(&from_flag), ["zone"]);
}

#[test]
fn invalid_names_are_rejected_before_any_worker_is_discovered() {
    rejected("zone = 'eu west'", &["zone (--zone)", "\"eu west\""]);

    for entry in [
        EU_WORKER.replace("'eu'", "''"),
        US_SERVICE.replace("'us'", "''"),
    ] {
        let error = with_workers("", &[&entry]).expect_err("rejected");
        contains(&error, &["workers.zone", "must not be empty"]);
    }
}

#[test]
fn discovered_workers_are_in_the_zone_of_their_service() {
    let config = with_workers("zone = 'eu'", &[EU_WORKER, US_SERVICE]).expect("valid");
    let found = found_everywhere(&config, 2);
    let workers = config.workers.with_discovered(&found).expect("valid");

    let zones = workers.iter().map(|worker| name(worker.zone.as_ref()));
    assert_eq!(Vec::from_iter(zones), [Some("eu"), Some("us")]);
    assert_eq!(name(config.covey.allowed_zones.first()), Some("us"));
    assert!(config.workers.zone_clashes(&found).is_empty());
}

#[test]
fn allowed_networks_restrict_discovered_workers_but_not_listed_ones() {
    let settings = "engines.allowed_networks = ['10.0.0.2']";
    let config = with_workers(settings, &[EU_WORKER, US_SERVICE]).expect("valid");
    let urls = |found: &Found| {
        let workers = config.workers.with_discovered(found).expect("valid");
        Vec::from_iter(workers.into_iter().map(|worker| worker.url))
    };

    let inside = found_everywhere(&config, 2);
    assert_eq!(
        urls(&inside),
        ["http://10.0.0.1:8000", "http://10.0.0.2:8000"]
    );
    assert!(config.workers.refusal_warnings(&inside).is_empty());

    let outside = found_everywhere(&config, 3);
    assert_eq!(urls(&outside), ["http://10.0.0.1:8000"]);
    contains(
        &config.workers.refusal_warnings(&outside).concat(),
        &["vllm.us", "10.0.0.3:8000", "engines.allowed_networks"],
    );
}

#[test]
fn narrower_networks_apply_while_a_new_service_is_pending() {
    let mut old = with_workers("", &[US_SERVICE]).expect("valid");
    let found = found_everywhere(&old, 3);
    old.covey.workers = old.workers.with_discovered(&found).expect("valid");

    let pending = "{ url = 'http://vllm.eu:8000', discover = 'dns', zone = 'eu' }";
    for (network, kept) in [("10.0.0.0/8", 1), ("10.1.0.0/16", 0)] {
        let settings = format!("engines.allowed_networks = ['{network}']");
        let new = with_workers(&settings, &[pending]).expect("valid");
        let workers = new.workers.replacing(&old.covey, &found).expect("valid");
        assert_eq!(workers.len(), kept, "{network}");
    }
}

#[test]
fn the_summary_says_where_prompts_may_go() {
    let config = with_workers("zone = 'eu'", &[US_SERVICE, EU_WORKER]).expect("valid");
    contains(
        &config.summary(),
        &["this gateway is in zone eu, and lists workers in eu, us"],
    );
}

#[test]
fn an_id_in_two_zones_is_rejected() {
    let twin = "{ id = 'a', url = 'http://10.1.0.1:8000', zone = 'us' }";
    let error = with_workers("", &[EU_WORKER, twin]).expect_err("rejected");
    contains(&error, &["worker a", "in zone eu", "in zone us", "unique"]);
}

#[test]
fn an_address_in_two_zones_is_reported_and_does_not_stop_discovery() {
    let eu_service = "{ url = 'http://vllm.eu:8000', discover = 'dns', zone = 'eu' }";
    for first in [EU_WORKER, eu_service] {
        let config = with_workers("zone = 'eu'", &[first, US_SERVICE]).expect("valid");
        let found = found_everywhere(&config, 1);

        let clashes = config.workers.zone_clashes(&found).concat();
        contains(&clashes, &["10.0.0.1:8000", "in zone eu", "in zone us"]);
        let workers = config.workers.with_discovered(&found).expect("valid");
        assert_eq!(workers.len(), 1);
        assert_eq!(name(workers[0].zone.as_ref()), Some("eu"));
    }
}

#[test]
fn only_unlikely_combinations_cause_a_warning() {
    let plain = "{ url = 'http://10.0.0.3:8000' }";
    let warnings = |settings, entries: &[&str]| {
        let config = with_workers(settings, entries).expect("valid");
        config.warnings().concat()
    };

    contains(&warnings("", &[EU_WORKER]), &["this gateway has none"]);
    contains(
        &warnings("zone = 'EU'", &[EU_WORKER, US_SERVICE]),
        &["no listed worker", "zone EU", "(eu, us)"],
    );
    contains(
        &warnings("zone = 'eu'", &[EU_WORKER, plain]),
        &["http://10.0.0.3:8000 has no zone"],
    );

    for without_limits in ["zone = 'us'", "zone = 'us'\nslo.ttft = '1s'"] {
        contains(
            &warnings(without_limits, &[EU_WORKER, US_SERVICE]),
            &["no SLO", "[slo]"],
        );
    }

    for with_limits in [
        "zone = 'us'\nslo.tpot = '50ms'",
        "zone = 'us'\nslo.by_model.m.tpot = '50ms'",
    ] {
        assert_eq!(warnings(with_limits, &[EU_WORKER, US_SERVICE]), "");
    }
    assert_eq!(warnings("zone = 'eu'", &[EU_WORKER]), "");
    assert_eq!(warnings("zone = 'eu'", &[plain]), "");
}
