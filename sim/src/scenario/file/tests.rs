//! Tests of scenario files: defaults, the timeline, errors, and the documentation of all keys.

use std::collections::BTreeSet;

use super::decode::keys_of;
use super::expect::ExpectKeys;
use super::keys::{
    AutoscalerKeys, EngineKeys, FaultKeys, GroupKeys, ImageKeys, Keys, LimitKeys, LinkKeys,
    LoadKeys, NetworkKeys, SideCallKeys, SloKeys, SubAgentKeys, WorkloadKeys, ZoneKeys,
};
use super::*;
use crate::scenario::{Cut, Fault, presets};
use crate::workload::{Arrivals, Distribution, DistributionFamily, Sessions};

const FLEET: &str = include_str!("../../../scenarios/examples/fleet.toml");
const PAGE: &str = include_str!("../../../../gateway-plugin/docs/simulator.md");
const QUICK: Overrides<'_> = Overrides {
    trace: None,
    is_quick: true,
    settings: &[],
    progress: None,
};

fn parse(text: &str) -> Result<Scenario, FileError> {
    Scenario::parse(text, Path::new("f.toml"), Overrides::default())
}

/// Returns the name, start and end of each fault, in seconds since the first request.
fn windows(scenario: &Scenario) -> Vec<(&str, u64, u64)> {
    let seconds = |ms: u64| (ms - START_MS) / 1_000;
    let faults = scenario.faults.iter();
    faults
        .map(|it| {
            (
                it.name.as_str(),
                seconds(it.during_ms.start),
                seconds(it.during_ms.end),
            )
        })
        .collect()
}

fn faults(text: &str) -> Vec<(u64, Fault)> {
    let events = parse(text).expect("a valid test").plan.events.into_iter();
    events
        .map(|event| (event.at_ms - START_MS, event.fault))
        .collect()
}

#[test]
fn faults_without_times_follow_each_other() {
    let scenario = parse(FLEET).expect("a valid test");
    assert_eq!(
        windows(&scenario),
        [
            ("partition gw-0..3", 25, 85),
            ("restart gw-0..7", 90, 150),
            ("kill w40..79", 155, 170)
        ]
    );
    assert_eq!(scenario.measured_ms, START_MS..START_MS + 230_000);
    let faults = faults(FLEET);
    let cut = Cut::Split { side: 0b1111 };
    assert_eq!(
        faults[0],
        (
            25_000,
            Fault::Cut {
                cut,
                for_ms: 60_000
            }
        )
    );
    assert_eq!(faults[1], (90_000, Fault::Leave { node: 0 }));
    assert_eq!(faults[16], (150_000, Fault::Restart { node: 7 }));
    let (worker, count, for_ms) = (40, 40, 15_000);
    assert_eq!(
        faults[17..],
        [(
            155_000,
            Fault::WorkersDown {
                worker,
                count,
                for_ms
            }
        )]
    );
    assert!(parse(EXAMPLE).is_ok() && PAGE.contains(FLEET));
}

#[test]
fn a_run_with_little_traffic_still_ends_a_minute_after_its_last_fault() {
    let text =
        "workload.sessions = '1/s'\nfault = [{ partition = 'gw-0', at = '20s', for = '30s' }]";
    let scenario = parse(text).expect("a valid test");
    assert_eq!(scenario.measured_ms, START_MS..START_MS + 110_000);
}

#[test]
fn each_fault_ends_and_affects_only_its_targets() {
    let of = |keys: &str| faults(&format!("[[fault]]\nat = '20s'\nfor = '3s'\n{keys}"));
    let down = |worker, count, for_ms| Fault::WorkersDown {
        worker,
        count,
        for_ms,
    };
    let node = 1;
    assert_eq!(
        of("kill = ['w1', 'w2, w5']"),
        [(20_000, down(1, 2, 3_000)), (20_000, down(5, 1, 3_000))]
    );
    assert_eq!(
        of("restart = 'w3..4'"),
        [(20_000, down(3, 1, 1_000)), (22_000, down(4, 1, 1_000))]
    );
    assert_eq!(
        of("kill = 'gw-1'"),
        [
            (20_000, Fault::Crash { node }),
            (23_000, Fault::Restart { node })
        ]
    );
    assert_eq!(
        of("pause = 'gw-1'"),
        [(
            20_000,
            Fault::Pause {
                node,
                for_ms: 3_000
            }
        )]
    );
    let step = |ms| Fault::Step { node, ms };
    assert_eq!(
        of("clock = 'gw-1'\nby = '-2m'"),
        [(20_000, step(-120_000)), (23_000, step(120_000))]
    );
}

#[test]
fn a_short_fault_does_not_start_a_process_that_a_longer_one_keeps_down() {
    let of = |name: &str| {
        faults(&format!(
            "fault = [{{ kill = '{name}', at = '20s', for = '9s' }}, {{ restart = '{name}', at = '22s', for = '1s' }}]"
        ))
    };
    let (node, worker, count, for_ms) = (1, 1, 1, 9_000);
    assert_eq!(
        of("gw-1"),
        [
            (20_000, Fault::Crash { node }),
            (29_000, Fault::Restart { node })
        ]
    );
    assert_eq!(
        of("w1"),
        [(
            20_000,
            Fault::WorkersDown {
                worker,
                count,
                for_ms
            }
        )]
    );
}

#[test]
fn a_rate_can_have_any_time_as_its_unit() {
    for (text, per_s) in [("5/s", 5.0), ("5/10s", 0.5), ("90/min", 1.5)] {
        assert_eq!(quantity::rate_per_s(text), Ok(per_s), "{text}");
    }
}

#[test]
fn a_quick_run_does_not_enlarge_a_fault() {
    for (all, fewer) in [("w5..14", "w0"), ("w0..238", "w0..22"), ("w*", "w0..23")] {
        let text = format!("workers = 240\nfault = [{{ kill = '{all}' }}]");
        let scenario = Scenario::parse(&text, Path::new(""), QUICK).expect("a valid test");
        assert_eq!(scenario.faults[0].name, format!("kill {fewer}"));
    }
}

#[test]
fn a_trace_that_does_not_fit_its_scenario_is_rejected_with_advice() {
    let folder = tempfile::tempdir().expect("a valid test");
    let trace = folder.path().join("t.jsonl");
    let line = |ms| format!("{{\"timestamp\":{ms},\"input_length\":600,\"hash_ids\":[1]}}\n");
    for (last_ms, text, advice) in [
        ("86000000", "workload.speed = 0.001", "check the unit"),
        (
            "999",
            "duration = '60s'\nfault = [{ kill = 'w1' }]",
            "the trace ends at 1 s",
        ),
        ("999", "{\"timestamp\": 0}", "pass it with `--trace`"),
    ] {
        std::fs::write(&trace, line("0") + &line(last_ms)).expect("a valid test");
        let overrides = Overrides {
            trace: Some(&trace),
            is_quick: false,
            settings: &[],
            progress: None,
        };
        let error = Scenario::parse(text, Path::new(""), overrides).expect_err("an invalid file");
        assert!(error.to_string().contains(advice), "{error}");
    }
}

#[test]
fn a_rate_for_sessions_without_start_times_is_never_ignored() {
    let session = br#"{"block_size": 64, "requests": [{"t": 0, "in": 100, "hash_ids": [1]}]}"#;
    let trace = crate::workload::lines::tests::written(session);
    let settings = Setting::parse_all("workload.sessions=2/s").expect("a valid option");
    let overrides = Overrides {
        trace: Some(trace.path()),
        settings: &settings,
        ..Overrides::default()
    };

    let scenario = Scenario::parse("workers = 3", Path::new(""), overrides).expect("a scenario");
    let arrivals = &scenario.plan.traffic()[0].arrivals;
    assert_eq!(*arrivals, Arrivals::Rate { per_s: 2.0 });

    let error = Scenario::parse("workload.kind = 'chat'", Path::new(""), overrides)
        .expect_err("an unused rate");
    assert!(error.to_string().contains("remove `kind`"), "{error}");
}

#[test]
fn sessions_without_start_times_run_in_a_closed_loop_and_within_the_context_limit() {
    let folder = tempfile::tempdir().expect("a folder");
    for (name, tokens) in [("short.json", 100), ("long.json", 900)] {
        let request = format!(r#"{{"t": 0, "in": {tokens}, "out": 1, "hash_ids": [1]}}"#);
        let session = format!(r#"{{"block_size": 64, "requests": [{request}]}}"#);
        std::fs::write(folder.path().join(name), session).expect("a file");
    }
    let traffic = |text: &str| {
        let overrides = Overrides {
            trace: Some(folder.path()),
            ..Overrides::default()
        };
        Scenario::parse(text, Path::new(""), overrides)
            .map(|scenario| scenario.plan.traffic()[0].clone())
    };

    for (text, clients) in [
        ("workers = 3", 6),
        (
            "workers = 3\nworkload = { kind = 'chat', sessions = '9/s' }",
            6,
        ),
        ("workload.clients = 5", 5),
    ] {
        let expected = Arrivals::Clients {
            clients,
            total: None,
        };
        assert_eq!(traffic(text).expect(text).arrivals, expected);
    }

    let limited = traffic("workload.max_context_tokens = 500").expect("a workload");
    let sessions = crate::workload::SessionStream::new(limited, 0, 1, 64).advance(1 << 30, 1.0);
    assert!(sessions.len() > 2);
    assert!(
        sessions
            .iter()
            .all(|session| session.turns[0].prompt_tokens == 100)
    );

    let error = traffic("workload.max_context_tokens = 50").expect_err("no session fits");
    assert!(error.to_string().contains("101"), "{error}");
}

#[test]
fn a_quick_run_keeps_the_load_of_each_worker_and_the_share_that_fails() {
    let scenario = Scenario::parse(FLEET, Path::new(""), QUICK).expect("a valid test");
    assert_eq!((scenario.plan.nodes, scenario.plan.workers), (8, 24));
    assert_eq!(windows(&scenario)[2], ("kill w4..7", 155, 170));
    assert_eq!(
        scenario.plan.traffic()[0].arrivals,
        Arrivals::Rate { per_s: 60.0 }
    );
    let rate = Scenario::parse(
        "workers = 240\nexpect.goodput = '>= 500/s'",
        Path::new(""),
        QUICK,
    );
    let rate = &rate.expect("a valid test").expectations[0];
    assert!(rate.is_met_by(50.0) && !rate.is_met_by(49.0));
}

#[test]
fn a_trace_is_found_next_to_its_scenario_and_runs_to_its_end() {
    let folder = tempfile::tempdir().expect("a valid test");
    let line = |ms| format!("{{\"timestamp\":{ms},\"input_length\":600,\"hash_ids\":[1,2]}}\n");
    let trace = folder.path().join("t.jsonl");
    std::fs::write(&trace, line(0) + &line(7_999)).expect("a valid test");
    let text = "workload = { trace = 't.jsonl', speed = 2 }\nengine.host_tokens = 5120";
    let scenario = Scenario::parse(text, &folder.path().join("f.toml"), Overrides::default())
        .expect("a valid test");
    assert_eq!(scenario.measured_ms, START_MS..START_MS + 4_000);
    assert_eq!(
        scenario
            .plan
            .serving
            .expect("a valid test")
            .engine
            .cache
            .host_blocks,
        10
    );
    let overrides = Overrides {
        trace: Some(&trace),
        is_quick: false,
        settings: &[],
        progress: None,
    };
    let replaced = Scenario::parse("workload.kind = 'chat'", Path::new("f.toml"), overrides)
        .expect("a valid test");
    assert!(replaced.plan.traffic()[0].trace().is_some());
}

#[test]
fn token_ids_and_kv_events_have_the_block_size_of_vllm_unless_the_file_sets_one() {
    for (text, block_tokens) in [
        ("", 64),
        ("workload.token_ids = true", 16),
        ("workload = [{}, { token_ids = true }]", 16),
        ("compare = ['hash', 'covey-events']", 16),
        ("engine.block_tokens = 256", 256),
        ("engine.block_tokens = 64\nworkload.token_ids = true", 64),
    ] {
        let plan = parse(text).expect("a valid test").plan;
        assert_eq!(plan.block_tokens(), block_tokens, "{text}");
    }
}

#[test]
fn a_block_size_that_cannot_be_simulated_is_rejected() {
    let large_fleet = "workers = 1_000\nengine.cache_tokens = 4_000_000";
    assert!(parse(large_fleet).is_ok());

    for (text, advice) in [
        ("engine.block_tokens = 1", "expected 2 to 65536"),
        (
            "engine = { block_tokens = 4_096, cache_tokens = 2_000 }",
            "smaller than one block",
        ),
        (
            "group = [{ engine.block_tokens = 32 }]",
            "the top-level [engine] table",
        ),
        (
            &format!("{large_fleet}\nworkload.token_ids = true"),
            "`engine.block_tokens` to at least 32",
        ),
    ] {
        let error = parse(text).expect_err(text).to_string();
        assert!(error.contains(advice), "{error}");
    }
}

#[test]
fn each_key_of_a_workload_replaces_one_distribution_of_its_kind() {
    let text = "[workload]\nkind = 'chat'\nturns = { mean = 2.5, max = 9 }\npause = '1s..2m'\nprompt_tokens = { median = 300, p99 = 4_000 }";
    let Sessions::Generated(shape) = parse(text)
        .expect("a valid test")
        .plan
        .traffic()
        .remove(0)
        .sessions
    else {
        panic!("no trace")
    };
    assert_eq!(shape.turns, Distribution::uniform(1, 9).with_mean(2.5));
    assert_eq!(
        shape.pause_us,
        Distribution::uniform(1_000_000, 120_000_000)
    );
    assert_eq!(
        shape.first_message.family,
        DistributionFamily::LogNormal {
            median: 300.0,
            p99: 4_000.0
        }
    );
    assert_eq!(shape.shared_prefix, Distribution::constant(256));
}

#[test]
fn a_group_inherits_the_keys_of_the_engine_but_not_a_preset_that_it_replaces() {
    let text = "engine = { preset = 'gpt-oss-120b-h200', slots = 7 }\ngroup = [{ engine.cache_tokens = 5_000 }, { engine.preset = 'llama-3.1-8b-h100' }]";
    let scenario = parse(text).expect("a valid test");
    let groups = scenario.plan.groups().into_iter().map(|it| {
        (
            it.workers,
            it.cache_tokens / 1_000 * 1_000,
            it.engine.running_max,
            it.engine.cache.groups.len(),
        )
    });
    assert_eq!(
        groups.collect::<Vec<_>>(),
        [(6, 5_000, 7, 2), (6, 434_000, 7, 1)]
    );
    let presets = include_str!("../../../scenarios/engines.toml").lines();
    for name in presets.filter_map(|line| line.strip_prefix('[')?.strip_suffix(']')) {
        assert_eq!(
            parse(&format!("engine.preset = {name}"))
                .map(|it| it.notes[0].contains("throughput error")),
            Ok(true)
        );
    }
}

#[test]
fn a_setting_equals_the_key_in_the_file_and_a_list_is_a_sweep() {
    let groups = "[[group]]\n[[group]]\nname = 'b'\n";
    let with = |text| {
        let settings = &Setting::parse_all(text).expect("a valid test");
        Scenario::parse(
            groups,
            Path::new(""),
            Overrides {
                settings,
                ..Overrides::default()
            },
        )
    };
    assert_eq!(
        with("workload.sessions=3/s"),
        parse(&format!("workload.sessions = '3/s'\n{groups}"))
    );
    assert_eq!(
        with("compare=hash,covey"),
        parse(&format!("compare = ['hash', 'covey']\n{groups}"))
    );
    for text in [
        "group.b.engine.slots=9",
        "group.group-1.engine.slots=9",
        "group[1].engine={ slots = 9, host_tokens = 0 }",
    ] {
        assert_eq!(with(text), parse(&format!("{groups}engine.slots = 9")));
    }
    let error = with("group.b.worker=2")
        .expect_err("an invalid key")
        .to_string();
    assert_eq!(
        error,
        "--set group.b.worker=2: unknown key; did you mean `workers`?"
    );
    for text in [
        "a=1,2",
        "a=[1, 2]",
        "a=1/s,2/s",
        "a=['x,y', 'z']",
        "groups=['full'],['full', 'recurrent']",
    ] {
        assert_eq!(
            Setting::parse_all(text).map(|all| all.len()),
            Ok(2),
            "{text}"
        );
    }
}

#[test]
fn a_resized_fleet_keeps_the_workers_of_its_faults_apart_and_has_time_for_them() {
    let text = "workers = 9\nduration = '11m'\nfault = [{ kill = 'w0,w4' }, { slow = 'w8', for = '1s' }, { update = 'w*' }]";
    let description =
        Description::parse(text, Path::new(""), Overrides::default()).expect("a valid test");
    let faults = description
        .resized(&[4], None)
        .expect("a valid test")
        .faults;
    assert_eq!(
        Vec::from_iter(faults.iter().map(|it| &it.name)),
        ["kill w0..1", "slow w2", "update w0..3"]
    );
    assert!(description.resized(&[20], None).is_ok());
}

#[test]
fn a_quick_run_keeps_the_load_of_a_small_pool() {
    let text = "group = [{ model = 'a', workers = 238 }, { model = 'b', workers = 2 }]\nworkload = { model = 'b', sessions = '8/s' }";
    let plan = Scenario::parse(text, Path::new(""), QUICK)
        .expect("a valid test")
        .plan;
    assert_eq!(
        (plan.groups()[1].workers, plan.traffic()[0].arrivals),
        (1, Arrivals::Rate { per_s: 4.0 })
    );
}

#[test]
fn a_delay_below_a_millisecond_is_not_rounded() {
    let network = parse("network.delay = '0.5ms'")
        .expect("a valid test")
        .plan
        .network;
    assert_eq!((network.delay_ms, network.delay_rest_us), (0, Some(500)));
}

#[test]
fn all_published_scenarios_are_valid() {
    let trace = crate::workload::lines::tests::written(
        b"{\"timestamp\":0,\"input_length\":600,\"hash_ids\":[1]}\n",
    );
    for folder in [
        "accuracy",
        "examples",
        "questions",
        "overload",
        "benchmarks",
        "benchmarks/capacity",
        "zones",
    ] {
        let files = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("scenarios")
            .join(folder)
            .read_dir();
        let files = files
            .expect("a folder")
            .map(|entry| entry.expect("a file").path());
        for file in files.filter(|file| file.extension().is_some_and(|it| it == "toml")) {
            let text = std::fs::read_to_string(&file).expect("a text");
            let trace = text.contains("--trace").then(|| trace.path());
            assert_eq!(
                Scenario::parse(
                    &text,
                    &file,
                    Overrides {
                        trace,
                        ..Overrides::default()
                    }
                )
                .err(),
                None
            );
        }
    }
}

#[test]
fn an_invalid_override_is_reported_as_the_option_and_not_as_a_line() {
    let overrides = Overrides {
        settings: &Setting::parse_all("slo.target=7").expect("a valid option"),
        ..Overrides::default()
    };

    let result = Scenario::parse("slo.target = '5%'", Path::new("f.toml"), overrides);

    let error = result.expect_err("an invalid value").to_string();
    assert!(
        error.starts_with("--set slo.target=7: 7 is not a percentage"),
        "{error}"
    );
}

/// Each case is a file, `=>`, and the start of its error after the name of the file.
const ERRORS: &str = r#"
seed = 1 ; gatways = 8 => line 2: gatways: unknown key; did you mean `gateways`?
gateways = 321 => line 1: gateways: 321 is out of range; expected 1 to 320
workers = "8" => line 1: workers: invalid type: string "8", expected a whole number
compare = [ ; "covey", ; "nomesh"] => line 3: compare[1]: unknown value `nomesh`; did you mean `no-mesh`?
compare = ["covey", "covey"] => line 1: compare: `covey` is listed twice
workload.kind = "agent" => line 1: workload.kind: unknown value `agent`; did you mean `agents`?
workload = { sessions = 600 } => line 1: workload.sessions: 600 needs a unit, as in "600/s"
workload = { trace = "absent.jsonl" } => line 1: workload.trace:
workload = { copies = 2 } => line 1: workload: `copies`, `speed` and `repeat` need a `trace`
duration = 60s => line 1: `duration = 60s` is not valid TOML
duration = "10s" ; warmup = "15s" => line 1: duration: 10 s leaves no time after the warm-up of 15 s
duration = "100days" => line 1: duration: the run would last 100 days
duration = 12:00:00 => line 1: duration: "12:00:00" is not a time
check = true ; compare = ["sticky"] => line 2: compare: `check = true` needs a method with a mesh
protocol_test = true ; workload.clients = 2 => line 1: protocol_test: a protocol test is one run without clients
check = true ; advanced.ops_per_min = 5 => line 2: advanced.ops_per_min: this key requires `protocol_test = true`
workers = -1 => line 1: workers: -1 is out of range
workload.sessions = "5/0s" => line 1: workload.sessions: "5/0s" is not a rate
workload.speed = nan => line 1: workload.speed: must be a finite number
engine = [2000] => line 1: engine: expected one table
engine.decode_step = "1h" => line 1: engine.decode_step: must be at most
engine.cache_tokens = 4_000_000_000 => line 1: engine.cache_tokens: 4000000000 is out of range
[[fault]] ; duration = "5s" => line 2: fault[0].duration: unknown key; did you mean `for`?
[engine] ; cache = 5 => line 2: engine.cache: unknown key; did you mean `cache_tokens`?
[engine] ; seeds = 5 => line 2: engine.seeds: unknown key in this table
[engine] ; groups = ["recurrent"] => line 2: engine.groups: must have at most
[fault] ; kill = "w1" => line 1: fault: expected a list
[[fault]] ; kill = "w1" ; [[fault]] ; kill = "w2" ; for = 60 => line 5: fault[1].for: 60 needs a unit
[[fault]] ; kil = "w1" => line 2: fault[0].kil: unknown key; did you mean `kill`?
[[fault]] ; kill = "w8..12" => line 2: fault[0].kill: `w8..12` is not a range within w0..11; did you mean `w8..11`?
[[fault]] ; pause = "gw2" => line 2: fault[0].pause: unknown name `gw2`; did you mean `gw-2`?
[[fault]] ; pause = "w2" => line 2: fault[0].pause: this fault is for gateways
[[fault]] ; partition = "gw-*" => line 2: fault[0].partition: a partition separates
[[fault]] ; kill = "w1" ; pause = "gw-1" => line 3: fault[0].pause: this fault already has `kill`
warmup = "15s" ; [[fault]] ; kill = "w1" ; at = "5s" => line 4: fault[0].at: 5 s is within the warm-up
duration = "30s" ; [[fault]] ; kill = "w1" => line 2: fault[0]: the fault is active from 25 s to 40 s
[expect] ; cache_hit_rate = ">= 0.75" => line 2: expect.cache_hit_rate: ">= 0.75" needs a number with its unit
[expect] ; ttft = "2s" => line 2: expect.ttft: "2s" needs one of >=
compare = ["sticky"] ; expect.converge = "< 1s" => line 2: expect.converge: expectations apply to the first method
expect.losses = "< 1" => line 1: expect.losses: this key requires `check = true`
protocol_test = true ; expect.cache_hit_rate = "> 1%" => line 2: expect.cache_hit_rate: a protocol test does not measure requests
check = true ; expect.invariants = "off" => line 2: expect.invariants: unknown value `off`
[[workload]] ; [[workload]] ; turn = 3 => line 3: workload[1].turn: unknown key; did you mean `turns`?
[workload] ; turns = [2, 5] => line 2: workload.turns: "[2,5]" is not a number; expected a single value, a range
[workload] ; turns = "5..2" => line 2: workload.turns: the values contradict each other
[workload] ; turns = { median = 3 } => line 2: workload.turns: expected a single value, a range
[workload] ; pause = { mean = 3 } => line 2: workload.pause: 3 needs a unit
[workload] ; output_tokens = 0 => line 2: workload.output_tokens: 0 is out of range
[workload] ; streaming = 0.5 => line 2: workload.streaming: 0.5 is not a percentage
[workload] ; load = [ ; { at = "9s", factor = 1 }, ; { at = "1s", factor = 1 }] => line 4: workload.load[1].at: the points must be in
workload.model = "qwem" ; [[group]] ; model = "qwen" => line 1: workload.model: no worker serves `qwem`; did you mean `qwen`?
workers = 5 ; [[group]] ; workers = 4 => line 1: workers: the fleet has 5 workers, but its groups add up to 4
[[group]] ; role = "prefill" => line 2: group[0].role: prefill workers need decode workers
[[group]] ; engine.slots = 0 => line 2: group[0].engine.slots: 0 is out of range
engine.preset = "llama-8b-h100" => line 1: engine.preset: unknown preset `llama-8b-h100`; did you mean `llama-3.1-8b-h100`?
group = [{ name = "zone-a" }] ; [[fault]] ; kill = "zone_a" => line 3: fault[0].kill: `zone_a` is not a gateway, worker, zone or group; did you mean `zone-a`?
zone = [{ name = "west" }] ; [[group]] ; zone = "wets" => line 3: group[0].zone: `wets` is not a zone; did you mean `west`?
[workload] ; zone = "eu" => line 2: workload.zone: `eu` is not a zone; add a [[zone]] table
zone = [{ name = "eu" }] ; [workload] ; zone = "eu" ; gateways = 1 => line 4: workload.gateways: `zone` already selects
group = [{ zone = "eu" }] ; [[zone]] ; name = "eu" ; lists = ["eu", "us"] => line 4: zone[0].lists: `us` is not a zone
group = [{ zone = "eu" }] ; [[zone]] ; name = "eu" ; lists = [] => line 4: zone[0].lists: gateways always list the workers in their own zone
[[zone]] ; name = "eu" ; lists = ["eu"] => line 3: zone[0].lists: no worker is in a zone
ignore_zones = true => line 1: ignore_zones: no worker is in a zone
expect.spillover = "< 2%" => line 1: expect: `spillover` needs workers in zones
zone = [{ name = "a" }, { name = "b" }] ; group = [{ zone = "a", role = "prefill" }, { zone = "b", role = "decode" }] => line 2: group[0].role: prefill workers need decode workers; add a group for the same model and zone
[[fault]] ; drain = "gw-1" => line 2: fault[0].drain: this fault is for workers
[[fault]] ; kill = "w1" ; grace = "5s" => line 3: fault[0].grace: only `drain` or `update` accepts this key
[[fault]] ; kill = "w1" ; [[fault]] ; add = "w1" => line 3: fault[1]: this fault conflicts with `kill w1`
[[fault]] ; surge = "2x" => line 2: fault[0].surge: the factor must be
[advanced] ; network.jiter_ms = 1 => line 2: advanced.network.jiter_ms: unknown key; did you mean `jitter_ms`?
[advanced] ; events = [ ; { at_ms = 5, fault.crash.node = 9 }] => line 3: advanced.events[0].fault.crash.node: the value is 9
[slo] ; ttft = "1s" ; target = 0.9 => line 3: slo.target: 0.9 is not a percentage
[slo] ; target = "9%" ; ttft = 1 => line 3: slo.ttft: 1 needs a unit
[[workload]] ; tenant = "a" ; [[workload]] ; tenant = 5 => line 4: workload[1].tenant: invalid type
[tuning] ; overfull = 1.2 => line 2: tuning.overfull: unknown key
"#;

#[test]
fn an_error_names_the_line_the_key_and_the_nearest_match() {
    for case in ERRORS.trim().lines() {
        let (text, expected) = case.split_once(" => ").expect("a valid test");
        let error = parse(&text.replace(" ; ", "\n"))
            .expect_err("an invalid file")
            .to_string();
        assert!(
            error.starts_with(&format!("f.toml, {expected}")),
            "{case}\n{error}"
        );
    }
}

#[test]
fn each_plan_is_the_same_after_it_was_written_and_read() {
    let presets = presets::SCENARIOS.iter().chain(presets::SMALL);
    let plans = (0..200)
        .chain(900..930)
        .chain([u64::MAX])
        .map(Plan::from_seed);
    for plan in plans.chain(presets.map(|preset| preset.scenario().plan)) {
        let text = to_toml(&plan, "two\nlines");
        let scenario = parse(&text).unwrap_or_else(|error| panic!("{error}\n{text}"));
        assert!(scenario.is_checked());
        assert_eq!(scenario.plan_of(scenario.methods[0], 0), plan);
        assert_eq!(scenario.plan, plan, "{text}");
    }
}

#[test]
fn the_documentation_has_each_key_with_its_default() {
    let page = std::fs::read_to_string("../gateway-plugin/docs/scenario-keys.md");
    let page = page.expect("the page exists");
    let methods = PAGE.split("\n## ").find(|it| it.starts_with("Methods"));
    let methods = methods.expect("a valid test");
    let rows = page
        .lines()
        .filter_map(|row| row.strip_prefix("| `")?.split_once("` | "));
    let mut documented = BTreeSet::new();
    for (key, rest) in rows {
        documented.insert(key.to_owned());
        if let Some((default, _)) = rest.strip_prefix('`').and_then(|it| it.split_once('`')) {
            // Any of its keys turns the autoscaler on.
            let without_key = if key.starts_with("autoscaler.") {
                "[autoscaler]"
            } else {
                ""
            };
            // Any key of the SLO makes the report show goodput.
            let expected = parse(without_key).map(|scenario| Scenario {
                has_slo: key.starts_with("slo."),
                ..scenario
            });
            assert_eq!(parse(&format!("{key} = {default}")), expected, "{key}");
        }
    }
    let tables = [
        ("workload", keys_of::<WorkloadKeys>()),
        ("workload.load", keys_of::<LoadKeys>()),
        ("workload.side_calls", keys_of::<SideCallKeys>()),
        ("workload.sub_agents", keys_of::<SubAgentKeys>()),
        ("workload.images", keys_of::<ImageKeys>()),
        ("engine", keys_of::<EngineKeys>()),
        ("group", keys_of::<GroupKeys>()),
        ("autoscaler", keys_of::<AutoscalerKeys>()),
        ("limits", keys_of::<LimitKeys>()),
        ("network", keys_of::<NetworkKeys>()),
        ("network.link", keys_of::<LinkKeys>()),
        ("zone", keys_of::<ZoneKeys>()),
        ("slo", keys_of::<SloKeys>()),
        ("fault", keys_of::<FaultKeys>()),
        ("expect", keys_of::<ExpectKeys>()),
    ];
    let mut known: BTreeSet<String> = keys_of::<Keys>().into_iter().collect();
    for (table, keys) in tables {
        assert!(known.contains(table));
        known.extend(keys.iter().map(|key| format!("{table}.{key}")));
    }
    assert_eq!(documented, known);
    // The error for a value without a near match lists all valid ones.
    for (text, section) in [("compare = ['?']", methods), ("workload.kind = '?'", &page)] {
        let error = parse(text).expect_err("an invalid file").to_string();
        for value in error
            .split_once("one of: ")
            .expect("a valid test")
            .1
            .split(", ")
        {
            let cells = [format!(" {value} |"), format!(" {value},")];
            assert!(cells.iter().any(|cell| section.contains(cell)), "{value}");
        }
    }
}
