//! `covey-sim run FILE`, as operators use it: the report, the JSON, the exit code, and the playback.

use std::path::Path;
use std::process::{Command, Stdio};

use covey_simulator::scenario::Plan;
use covey_status::MeshSnapshot;
use covey_testbed::launch::{Child, http};
use serde_json::Value;

const FLEET: &str = r#"
gateways = 3
workers = 4
workload = { sessions = "4/s" }
warmup = "2s"
fault = [{ partition = "gw-0", at = "6s", for = "4s" }, { kill = "w0..2", at = "16s", for = "2s" }]
"#;

fn covey_sim(folder: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_covey-sim"));
    command.args(args).current_dir(folder).stdin(Stdio::null());
    command
}

/// Runs a file. Returns the exit code and standard output.
fn run(text: &str, options: &[&str]) -> (Option<i32>, String) {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("f.toml"), text).unwrap();
    let output = covey_sim(folder.path(), &["run", "f.toml"])
        .args(options)
        .output()
        .unwrap();
    (
        output.status.code(),
        String::from_utf8(output.stdout).unwrap(),
    )
}

#[test]
fn a_checked_file_fails_if_it_misses_an_expectation() {
    let text = include_str!("../../../scenarios/protocol/small-cold-gateway.toml");
    let (code, report) = run(&text.replace("<= 3s", "<= 1ms"), &[]);
    assert_eq!(code, Some(1), "{report}");
    for part in [
        "All invariants held",
        "MISSED: ready <= 1ms, but the result was",
        "are met: converge <= 2s, losses == 0",
    ] {
        assert!(report.contains(part), "{part}\n{report}");
    }
}

#[test]
fn checks_only_add_their_verdict_to_reports_and_sweeps() {
    let folder = tempfile::tempdir().unwrap();
    let page = folder.path().join("r.html");
    let report = format!("--report={}", page.display());
    let text = format!("{FLEET}seeds = 1\nengine.cache_tokens = 30_000\n");

    for (setting, title) in [
        (
            "--set=network.delay=5ms",
            "Lag: age of the oldest missing update",
        ),
        ("--set=network.loss=0%,5%", "Propagation delay, p99"),
    ] {
        let (_, unchecked) = run(&text, &[setting]);
        let (code, checked) = run(&format!("{text}check = true"), &[setting, &report]);

        let (verdicts, rest): (Vec<_>, Vec<_>) = checked
            .lines()
            .partition(|line| line.ends_with("All invariants held."));

        assert!(code == Some(0) && !verdicts.is_empty(), "{checked}");
        assert_eq!(rest, unchecked.lines().collect::<Vec<_>>());
        assert!(std::fs::read_to_string(&page).unwrap().contains(title));
    }
}

#[test]
fn links_that_are_too_slow_are_reported_on_the_timeline_of_the_file() {
    let text = "check = true\nworkers = 2\nseeds = 1\nnetwork.delay = '20s'\nwarmup = '0s'\nduration = '10s'
        fault = [{ partition = 'gw-0..1', at = '0s', for = '10s' }]";

    let (code, report) = run(text, &[]);
    assert_eq!(code, Some(1), "{report}");
    for part in [
        "never converged",
        "No update reached",
        "0–10 s",
        "VIOLATION I10",
    ] {
        assert!(report.contains(part), "{part}\n{report}");
    }

    let (_, report) = run(text, &["--until=3s"]);
    assert!(report.contains("held until 3.000000 s"), "{report}");
}

#[test]
fn the_report_starts_with_a_conclusion_fits_a_screen_and_repeats_exactly() {
    let text = format!("{FLEET}expect = {{ cache_hit_rate = '>= 10%', errors = '== 0' }}");
    let (code, report) = run(&text, &[]);
    assert_eq!(code, Some(1), "{report}");
    assert!(
        report.starts_with("MISSED: errors == 0, but the result was"),
        "{report}"
    );
    for part in [
        "failed, all in `kill w0..2`",
        "are met: cache_hit_rate >= 10%",
    ] {
        assert!(report.contains(part), "{part}\n{report}");
    }
    assert!(report.lines().count() <= 40 && report.lines().all(|line| line.chars().count() <= 100));
    assert_eq!(run(&text, &[]), (code, report));
}

/// A small fleet without faults, network settings or an SLO.
const CALM: &str = "gateways = 3\nworkers = 3\nseeds = 1\nwarmup = '2s'\nduration = '20s'
    workload = { kind = 'agents', sessions = '3/s', session_ids = false }\n";

/// Returns the rows and headings of the table below a report's headline.
fn first_table(report: &str) -> Vec<&str> {
    let table = report.split("\n\n").nth(1).unwrap();
    assert!(table.contains("propagation"), "{report}");
    table.lines().skip(2).map(str::trim).collect()
}

#[test]
fn a_network_sweep_leads_with_a_row_per_value_and_claims_no_slo() {
    let text = format!("{CALM}compare = ['covey']\nnetwork.delay = '40ms'");
    let sweep = "--set=network.loss=0%,5%";
    let (_, report) = run(&text, &[sweep]);
    let json: Value = serde_json::from_str(&run(&text, &[sweep, "--json"]).1).unwrap();

    assert!(
        !report.contains("SLO") && !report.contains("goodput"),
        "{report}"
    );
    let rows = first_table(&report);
    assert_eq!(rows.len(), 2, "{report}");
    for (row, point) in rows.iter().zip(json["sweep"].as_array().unwrap()) {
        let results = &point["methods"][0]["mean"];
        let hit_rate = results["whole"]["followup_cache_hit_rate"]
            .as_f64()
            .unwrap();
        let p99_s = results["mesh"]["propagation_p99_s"].as_f64().unwrap();

        assert!(
            row.contains(&format!(" {:.1}% ", 100.0 * hit_rate)),
            "{report}"
        );
        assert!(
            row.contains(&format!(" {:.0} ms ", 1e3 * p99_s)),
            "{report}"
        );
    }

    // An SLO counts as set even if it equals the default.
    let (_, report) = run(&format!("{text}\nslo.target = '90%'"), &[sweep]);
    assert!(report.starts_with("With covey, the SLO is met"), "{report}");
}

#[test]
fn a_sweep_over_a_fault_shows_each_window_of_that_fault() {
    for (fault, name) in [
        ("partition = 'gw-0'", "partition gw-0"),
        ("slow = 'w0'", "slow w0"),
    ] {
        let text = format!("{CALM}compare = ['covey']\nfault = [{{ {fault}, at = '5s' }}]");
        let (_, report) = run(&text, &["--set=fault.0.for=2s,8s"]);

        for window in ["5–7 s", "5–13 s"] {
            assert!(report.contains(&format!("{name}, {window}")), "{report}");
        }
    }
}

#[test]
fn a_worker_fault_is_not_headlined_by_the_convergence_of_the_mesh() {
    let fault = "fault = [{ kill = 'w0', at = '5s', for = '5s' }]";
    let text = format!("{CALM}compare = ['covey']\nnetwork.delay = '40ms'\n{fault}");
    let (_, report) = run(&text, &[]);

    assert!(report.starts_with("The follow-up hit rate is"), "{report}");
}

#[test]
fn only_saturated_links_are_called_saturated() {
    let text = format!("{CALM}compare = ['covey']");
    let (_, report) = run(&text, &["--set=network.bandwidth=40kbit/s,10Mbit/s"]);

    let headline = "network.bandwidth=40kbit/s: With covey, links are saturated";
    assert!(report.starts_with(headline), "{report}");
    assert!(
        report.contains("real gateways declare a partition"),
        "{report}"
    );
    let rows = first_table(&report);
    assert!(
        rows[0].ends_with("saturated") && rows[1].ends_with("ok"),
        "{report}"
    );

    // Retransmissions also delay updates, but more bandwidth would not help.
    let lossy = "network = { delay = '200ms', loss = '20%', bandwidth = '10Mbit/s' }";
    let (_, report) = run(&format!("{text}\n{lossy}"), &[]);
    assert!(!report.contains("saturated"), "{report}");
}

#[test]
fn convergence_without_load_is_pointed_out() {
    for (length, is_late) in [("8s", false), ("15s", true)] {
        let fault = format!("fault = [{{ partition = 'gw-0', at = '5s', for = '{length}' }}]");
        let (_, report) = run(&format!("{CALM}compare = ['covey']\n{fault}"), &[]);
        assert_eq!(
            report.contains("The measurement ended before"),
            is_late,
            "{report}"
        );
    }
}

#[test]
fn updates_that_never_arrive_do_not_improve_the_propagation_delay() {
    let far_zone = "zone = [{ name = 'a', gateways = 2 }, { name = 'b', gateways = 1 }]
        network.link = [{ delay = '20s' }]\ncompare = ['covey', 'covey-events']";
    let (_, report) = run(&format!("{CALM}{far_zone}"), &[]);

    assert!(
        report.starts_with("With covey, the mesh never converged"),
        "{report}"
    );
    for row in first_table(&report) {
        // The p50, the p99 and the time to converge.
        assert_eq!(row.matches("never").count(), 3, "{report}");
    }
}

#[test]
fn a_comparison_of_methods_leads_with_hit_rate_and_mean_ttft() {
    let folder = tempfile::tempdir().unwrap();
    let page = folder.path().join("r.html");
    let text = format!("{CALM}compare = ['covey', 'hash']");
    let (_, report) = run(&text, &[&format!("--report={}", page.display())]);
    let json: Value = serde_json::from_str(&run(&text, &["--json"]).1).unwrap();

    assert!(
        report.starts_with("With covey, the cache hit rate is"),
        "{report}"
    );
    assert!(!report.contains("SLO"), "{report}");
    for method in json["methods"].as_array().unwrap() {
        let label = format!("  {} ", method["method"].as_str().unwrap());
        let row = report
            .lines()
            .find(|line| line.starts_with(&label))
            .unwrap();
        let value = |field: &str| method["mean"]["whole"][field].as_f64().unwrap();

        assert!(
            row.contains(&format!(" {:.1}% ", 100.0 * value("cache_hit_rate"))),
            "{report}"
        );
        assert!(
            row.contains(&format!(" {:.0} ms ", 1e3 * value("ttft_mean_s"))),
            "{report}"
        );
    }

    let page = std::fs::read_to_string(page).unwrap();
    assert!(report.contains("`warmup`") && page.contains("<code>warmup</code>"));
    assert!(!page.contains('`'));
}

#[tokio::test]
async fn the_playback_keeps_zones_that_have_only_gateways() {
    let folder = tempfile::tempdir().unwrap();
    let zones = "zone = [{ name = 'eu', gateways = 2 }, { name = 'us', gateways = 1 }]";
    std::fs::write(
        folder.path().join("f.toml"),
        format!("{CALM}{zones}\ncompare = ['covey']"),
    )
    .unwrap();

    let recording = recording_of(folder.path(), &["run", "f.toml", "--watch"]).await;
    let last: MeshSnapshot = serde_json::from_str(recording.lines().last().unwrap()).unwrap();
    let zones: Vec<_> = last
        .gateways
        .iter()
        .map(|gateway| gateway.zone.as_deref())
        .collect();
    assert_eq!(zones, [Some("eu"), Some("eu"), Some("us")]);
}

#[test]
fn the_conclusion_about_an_overload_has_the_gain_and_its_price() {
    let text = "gateways = 1\nworkers = 2\nseeds = 1\nwarmup = '60s'\nduration = '120s'
        admission_control = true
        engine.cache_tokens = 100_000
        slo = { ttft = '1s', ttft_per_1000_tokens = '62.5ms', tpot = '50ms' }
        workload = { kind = 'coding-agents', clients = 48 }
        compare = ['covey', 'stick-table']";
    let (_, report) = run(text, &[]);
    assert!(
        report.contains("The throughput is") && report.contains("The p99 TTFT is"),
        "{report}"
    );
}

#[test]
fn the_json_has_each_seed_and_blames_errors_on_their_fault() {
    let (code, text) = run(
        &format!("{FLEET}compare = ['covey', 'no-mesh']\nseeds = 2\nexpect.converge = '<= 5s'"),
        &["--json"],
    );
    assert_eq!(code, Some(0), "{text}");
    let json: Value = serde_json::from_str(&text).unwrap();
    let number = |path: &str| {
        json.pointer(&format!("/methods/{path}"))
            .and_then(Value::as_f64)
    };
    let cached = |of: &str| number(&format!("{of}/whole/cache_hit_rate")).unwrap();
    assert_ne!(cached("0/runs/0"), cached("0/runs/1"));
    assert_eq!(
        cached("0/mean"),
        (cached("0/runs/0") + cached("0/runs/1")) / 2.0
    );
    assert!(cached("0/mean") > cached("1/mean"), "the mesh gains");
    // The killed requests have arrived before the fault, in calm time.
    let errors = |of: &str| number(&format!("0/mean/{of}/errors")).unwrap();
    assert_eq!([errors("fault_free"), errors("faults/0")], [0.0, 0.0]);
    assert!(errors("whole") > 0.0 && errors("faults/1") == errors("whole"));
    // Only the partition leaves something to repair.
    let converge_s = |of: &str| number(&format!("{of}/converge_s"));
    assert!(
        converge_s("0/mean/faults/0") > converge_s("0/mean/faults/1").map(|s| s + 0.1),
        "{text}"
    );
    assert_eq!(converge_s("1/mean/faults/0"), None);
    assert!(number("0/mean/gateway/sent_bytes_per_s") > Some(0.0));
}

#[test]
fn a_run_without_answers_does_not_pass_for_a_good_one() {
    let fleet =
        "seeds = 1\ngateways = 1\nworkers = 2\ncompare = ['covey']\nexpect.errors = '== 0'\n";
    for (keys, exit_code, conclusion) in [
        (
            "workload.sessions = '0.001/s'\nwarmup = '15s'",
            1,
            "No request arrived after the warm-up",
        ),
        (
            "workload.sessions = '2/s'\nwarmup = '0s'\nengine.chunk_tokens = 1",
            1,
            "requests never finished.\n",
        ),
        (
            "workload = { clients = 1, total_sessions = 1 }\nfault = [{ kill = 'w*', at = '100s' }]",
            0,
            "No request arrived during `kill w0..1`",
        ),
    ] {
        let (code, report) = run(&format!("{fleet}{keys}"), &[]);
        assert!(
            code == Some(exit_code) && report.contains(conclusion),
            "{report}"
        );
    }
}

#[test]
fn the_seed_of_the_command_line_replaces_that_of_the_file() {
    let text = format!("{FLEET}seeds = 1\ncompare = ['stick-table']\n");
    assert_eq!(
        run(&text, &["--seed", "2"]),
        run(&format!("{text}seed = 2"), &[])
    );
    assert_ne!(run(&text, &["--seed", "2"]), run(&text, &[]));
}

#[test]
fn sweeps_and_plans_give_their_answer_first_and_write_equal_pages() {
    let folder = tempfile::tempdir().unwrap();
    let text = "# <script>\ngateways = 1\nworkers = 3\nseeds = 2\nduration = '30s'\ncompare = ['covey', 'stick-table']
        slo = { ttft = '1s', ttft_per_1000_tokens = '62.5ms', tpot = '50ms' }
        workload = { kind = 'uniform', sessions = '23/s' }\nfault = [{ surge = 1.1, at = '5s', for = '5s' }]";
    std::fs::write(folder.path().join("f.toml"), text).unwrap();
    let answer = |args: &[&str]| {
        let output = covey_sim(folder.path(), args)
            .args(["f.toml", "--report", "r.html"])
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        let page = std::fs::read_to_string(folder.path().join("r.html")).unwrap();
        assert!(
            page.contains("<polyline")
                && page.contains("# &lt;script&gt;")
                && !page.contains("src=")
        );
        (String::from_utf8(output.stdout).unwrap(), page)
    };
    let sweep = ["run", "--set", "workers=1,2"];
    let (text, page) = answer(&sweep);
    assert!(
        text.starts_with("With covey, the SLO is met for workers=2.\n"),
        "{text}"
    );
    for part in [
        "workers=1: With covey, there is no steady state: the queue grows by",
        "TPOT",
        "utilization",
        "±",
    ] {
        assert!(text.contains(part) && page.contains(part), "{part}\n{text}");
    }
    assert!(answer(&sweep) == (text, page));
    let (text, page) = answer(&["plan"]);
    assert!(
        text.starts_with("With Covey, you need 2 workers.")
            && text.contains("\nWith a stick table, you need 2 workers."),
        "{text}"
    );
    assert!(page.contains("<b>1</b> surge × 1.1, "));
}

/// Plans a small fleet. Returns the text without line breaks, the JSON document and the HTML page.
fn plan_in_every_format(keys: &str, options: &[&str]) -> (String, Value, String) {
    let folder = tempfile::tempdir().unwrap();
    let fleet = "gateways = 1\nworkers = 4\nseeds = 1\nwarmup = '20s'\nduration = '30s'
        compare = ['stick-table']\nworkload = { kind = 'uniform', sessions = '30/s' }";
    std::fs::write(folder.path().join("f.toml"), format!("{fleet}\n{keys}")).unwrap();
    let stdout = |format: &str| {
        let output = covey_sim(folder.path(), &["plan", "f.toml", format])
            .args(options)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };

    let text = stdout("--report=r.html").replace('\n', " ");
    let document = serde_json::from_str(&stdout("--json")).unwrap();
    let page = std::fs::read_to_string(folder.path().join("r.html")).unwrap();
    (text, document, page)
}

#[test]
fn plan_warns_about_a_generic_engine_and_default_limits_in_every_format() {
    // A single search and a sweep have different layouts.
    for setting in ["--set=gateways=1", "--set=gateways=1,2"] {
        let (text, document, page) = plan_in_every_format("", &[setting]);
        for output in [text, document["warnings"].to_string(), page] {
            for part in ["matches no real GPU", "slo.ttft", "slo.tpot"] {
                assert_eq!(output.matches(part).count(), 1, "{part}\n{output}");
            }
        }
    }
}

#[test]
fn plan_gives_the_same_range_in_every_format_and_has_a_tick_at_the_answer() {
    let keys = "engine.preset = 'qwen3-32b-2xh100'\nslo = { ttft = '1s', tpot = '30ms' }";
    let (text, document, page) = plan_in_every_format(keys, &[]);
    let method = &document["methods"][0];
    let [fewest, workers, most] = [
        &method["range"]["optimistic"]["capacity"],
        method,
        &method["range"]["pessimistic"]["capacity"],
    ]
    .map(|result| result["workers"].as_u64().unwrap());
    let hardware = |workers: u64| format!("{workers} workers ({} H100)", 2 * workers);

    let answer = format!(
        "With a stick table, you need {}; {fewest} to {most} given",
        hardware(workers)
    );
    assert!(text.starts_with(&answer), "{text}");

    let (above_chart, rest) = page.split_once("<svg").unwrap();
    let (chart, _) = rest.split_once("</figure>").unwrap();
    let labels = chart.split("<span class=\"x\"").skip(1);
    let ticks: Vec<f64> = labels
        .map(|label| label.split(['>', '<']).nth(1).unwrap().parse().unwrap())
        .collect();
    assert!(ticks.iter().all(|tick| tick.fract() == 0.0), "{ticks:?}");
    for size in [fewest, workers, most] {
        assert!(above_chart.contains(&hardware(size)), "{above_chart}");
        assert!(ticks.contains(&(size as f64)), "{ticks:?}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn results_that_cannot_be_written_are_an_error() {
    let full = std::fs::File::create("/dev/full").unwrap();
    let output = covey_sim(Path::new("."), &["run", "--example"])
        .stdout(full)
        .output();
    assert_eq!(output.unwrap().status.code(), Some(2));
}

#[test]
fn a_saved_seed_repeats_its_run() {
    let folder = tempfile::tempdir().unwrap();
    let stdout = |args: &[&str]| {
        let output = covey_sim(folder.path(), args).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let drawn = stdout(&["run", "--seed", "3", "--save", "3.toml"]);
    let timeline = drawn.find("all faults end");
    assert!(
        timeline.is_some() && timeline < drawn.find("trace hash"),
        "{drawn}"
    );
    assert_eq!(stdout(&["run", "3.toml"]), drawn);
}

#[tokio::test]
async fn the_playback_shows_requests_and_killed_workers_and_can_be_played_again() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(
        folder.path().join("f.toml"),
        format!("{FLEET}compare = ['covey']\nengine.omit_cached_tokens = false"),
    )
    .unwrap();
    let recording = recording_of(folder.path(), &["run", "f.toml", "--watch"]).await;
    let snapshots = recording
        .lines()
        .map(|line| serde_json::from_str(line).unwrap());
    let snapshots: Vec<MeshSnapshot> = snapshots.collect();
    let killed = snapshots
        .iter()
        .find(|it| it.faults.iter().any(|fault| fault.kind == "down"));
    assert!(
        (16_000..=16_250).contains(&killed.unwrap().t_ms),
        "times are those of the file"
    );
    let last = snapshots.last().unwrap();
    let effects = last
        .gateways
        .iter()
        .map(|gateway| gateway.routing.as_ref().unwrap());
    assert!(
        effects
            .map(|it| it.cached_tokens.min(it.predicted_tokens))
            .all(|tokens| tokens > 0)
    );
    let workers = || snapshots.iter().flat_map(|snapshot| &snapshot.workers);
    assert!(workers().any(|worker| worker.view.requests > 0));
    assert!(workers().any(|worker| worker.view.up == Some(false)));
    std::fs::write(folder.path().join("r.jsonl"), &recording).unwrap();
    assert!(recording_of(folder.path(), &["play", "r.jsonl"]).await == recording);
}

#[tokio::test]
async fn the_playback_announces_faults_and_names_workers_as_the_file_does() {
    let folder = tempfile::tempdir().unwrap();
    let text =
        "gateways = 2\nworkers = 4\nseeds = 1\nwarmup = '5s'\nduration = '40s'\ncompare = ['covey']
        workload = { kind = 'chat', sessions = '2/s' }
        fault = [
          { drain = 'w1', at = '10s', for = '5s' },
          { surge = 2, at = '15s', for = '5s' },
          { slow = 'w2', at = '20s', for = '5s' },
          { restart = 'w3', at = '25s' },
        ]";
    std::fs::write(folder.path().join("f.toml"), text).unwrap();
    let (_, report) = run(text, &["--json"]);
    let report: Value = serde_json::from_str(&report).unwrap();
    let recording = recording_of(folder.path(), &["run", "f.toml", "--watch"]).await;

    let faults = report["methods"][0]["mean"]["faults"].as_array().unwrap();
    assert_eq!(faults.len(), 4);
    for fault in faults {
        let name = fault["name"].as_str().unwrap();
        for change in ["started", "ended"] {
            assert!(
                recording.contains(&format!("fault {change}: {name}")),
                "{name}"
            );
        }
    }
    assert!(recording.contains(r#""id":"w1""#) && !recording.contains("worker-1"));
}

/// Starts a command that serves the dashboard, and returns its snapshots.
async fn recording_of(folder: &Path, args: &[&str]) -> String {
    let mut command = covey_sim(folder, args);
    command.arg("--listen=127.0.0.1:0");
    let child = Child::start("covey-sim", command, tempfile::tempdir().unwrap()).unwrap();
    let url = child.wait_for_url("").await.unwrap() + "api/recording";

    let response = http().build().unwrap().get(url).send().await.unwrap();
    response.text().await.unwrap()
}

#[test]
fn a_seed_has_the_same_trace_in_every_process() {
    let trace = |seed: &str| {
        let out = Command::new(env!("CARGO_BIN_EXE_covey-sim"))
            .args(["run", "--seed", seed])
            .output()
            .unwrap();
        assert!(out.status.success());
        let text = String::from_utf8(out.stdout).unwrap();
        let at = text.find("trace hash ").unwrap() + 11;
        text[at..at + 16].to_owned()
    };
    for seed in [3, 5] {
        let here = format!(
            "{:016x}",
            covey_simulator::world::run(&Plan::from_seed(seed)).trace
        );
        assert_eq!(
            [trace(&seed.to_string()), trace(&seed.to_string())],
            [here.clone(), here],
            "seed {seed}"
        );
    }
    assert_ne!(trace("3"), trace("5"));
}

#[test]
fn a_limit_on_the_longest_time_is_judged_by_the_worst_seed() {
    let text = format!("{FLEET}seeds = 4\ncompare = ['covey']\n");
    let results: Value = serde_json::from_str(&run(&text, &["--json"]).1).unwrap();
    let mut times: Vec<_> = (results["methods"][0]["runs"].as_array().unwrap().iter())
        .map(|run| {
            (
                run["faults"][0]["converge_s"].as_f64().unwrap(),
                &run["seed"],
            )
        })
        .collect();
    times.sort_by(|left, right| left.0.total_cmp(&right.0));
    let (longest_s, seed) = times[3];

    // The mean meets this limit.
    let limit_ms = (1e3 * longest_s) as u64 - 2;
    assert!(times.iter().map(|(s, _)| 250.0 * s).sum::<f64>() < limit_ms as f64);

    let (code, report) = run(&format!("{text}expect.converge = '<= {limit_ms}ms'"), &[]);
    assert_eq!(code, Some(1), "{report}");
    assert!(
        report.contains(&format!("was {longest_s:.3} s with seed {seed}.")),
        "{report}"
    );
    assert!(
        report.contains(&format!("(slowest: seed {seed})")),
        "{report}"
    );
}

#[test]
fn a_heal_that_fills_the_links_is_explained_however_long_the_run_is() {
    for duration in ["62s", "300s"] {
        let text = format!(
            "gateways = 2\nworkers = 4\nseeds = 1\ncompare = ['covey']\nworkload.sessions = '4/s'\nwarmup = '5s'\n\
             duration = '{duration}'\nnetwork.bandwidth = '15kB/s'\nfault = [{{ partition = 'gw-0', at = '10s', for = '50s' }}]"
        );
        let (_, report) = run(&text, &[]);
        let row = report
            .lines()
            .find(|line| line.contains("10–60 s"))
            .unwrap();
        assert!(row.ends_with("slow heal"), "{report}");
        assert!(
            report.contains("After `partition gw-0`, catching up filled the links"),
            "{report}"
        );
    }
}

#[test]
fn reports_name_the_version_and_print_names_as_plain_text() {
    let version = env!("CARGO_PKG_VERSION");
    let folder = tempfile::tempdir().unwrap();
    let page = folder.path().join("r.html");
    let text =
        "seeds = 1\nwarmup = '1s'\nduration = '3s'\nworkload.name = \"a\\u001b[2J\\nb\\u009b\"";

    let (_, report) = run(text, &[&format!("--report={}", page.display())]);
    assert!(
        report.contains(r"a\u001b[2J\u000ab\u009b") && report.contains(version),
        "{report}"
    );
    assert!(
        report.contains("after a warm-up of 1 s, which hides "),
        "{report}"
    );
    assert!(std::fs::read_to_string(page).unwrap().contains(version));

    let results: Value = serde_json::from_str(&run(text, &["--json"]).1).unwrap();
    assert_eq!(results["version"], version);
}

#[test]
fn a_fleet_that_exceeds_the_memory_limit_is_refused() {
    let program = env!("CARGO_BIN_EXE_covey-sim");
    let script = "ulimit -v 4000000 && exec \"$0\" run --set gateways=320 --set workers=4096";
    let output = Command::new("sh")
        .args(["-c", script, program])
        .output()
        .unwrap();

    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{message}");
    assert!(
        message.contains("320 gateways with 4096 workers takes at least"),
        "{message}"
    );
}
