//! Hazards of `--trace`: requests that a verdict leaves out, files that are misread, and the wrong fleet.

use std::process::{Command, Stdio};

use covey_simulator::workload::trace::Trace;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

/// The second of each request after 2026-03-17 09:00:00, and its lengths.
const ROWS: [(u32, u32, u32); 4] = [
    (1, 2_000, 80),
    (5, 1_644, 250),
    (9, 984, 1_000),
    (12, 12_345, 21),
];

fn file(content: impl AsRef<[u8]>) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(file.path(), content).unwrap();
    file
}

/// Runs a command on a scenario and a trace. Returns the JSON results, or the error message.
fn simulate(
    command: &str,
    scenario: &str,
    trace: impl AsRef<[u8]>,
    options: &[&str],
) -> Result<Value, String> {
    let (scenario, trace) = (file(scenario), file(trace));
    let output = Command::new(env!("CARGO_BIN_EXE_covey-sim"))
        .args([command, "--json"])
        .arg(scenario.path())
        .arg("--trace")
        .arg(trace.path())
        .args(options)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    serde_json::from_slice(&output.stdout).map_err(|_| String::from_utf8(output.stderr).unwrap())
}

/// Returns what depends on the times and the lengths in a trace.
fn replay(trace: impl AsRef<[u8]>) -> Result<Value, String> {
    let results = simulate(
        "run",
        "seeds = 1\ncompare = ['least-connections']",
        trace,
        &[],
    )?;
    Ok(results["methods"][0]["mean"]["whole"].clone())
}

/// Renders [`ROWS`] with functions for the time and for a length.
fn csv(delimiter: &str, time: impl Fn(u32) -> String, length: impl Fn(u32) -> String) -> String {
    let header = ["timestamp", "prompt_tokens", "output_tokens"].map(str::to_owned);
    let rows = ROWS.map(|(second, prompt, output)| [time(second), length(prompt), length(output)]);
    let lines = std::iter::once(header).chain(rows);
    lines.map(|fields| fields.join(delimiter) + "\n").collect()
}

fn iso(second: u32) -> String {
    format!("2026-03-17 09:00:{second:02}")
}

fn grouped(separator: &str) -> impl Fn(u32) -> String {
    move |number| match number {
        ..1_000 => number.to_string(),
        _ => format!("\"{}{separator}{:03}\"", number / 1_000, number % 1_000),
    }
}

#[test]
fn a_table_reads_alike_however_it_was_saved() {
    let clean = csv(",", iso, grouped(""));
    let dated = |form: &'static str| {
        let time = move |second| format!("\"{}\"", form.replace("SS", &format!("{second:02}")));
        csv(",", time, grouped(""))
    };
    let serial = |second| format!("{:.8}", 46_098.375 + f64::from(second) / 86_400.0);
    let utf16: Vec<u8> = format!("\u{feff}{clean}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();

    let expected = replay(&clean);
    assert_eq!(expected.as_ref().unwrap()["requests"], 4.0);
    assert_eq!(replay(utf16), expected);
    let warnings = Trace::read(file(&clean).path())
        .unwrap()
        .warnings()
        .concat();
    assert!(
        warnings.contains("no cache hits") && !warnings.contains("skipped"),
        "{warnings}"
    );
    for text in [
        clean.replace('\n', "\r"),
        format!("Gateway requests,,\n,,\n{clean}"),
        format!("sep=;\r\n{}", clean.replace(',', ";").replace('\n', "\r\n")),
        format!("{clean}timestamp,prompt_tokens,output_tokens\n"),
        csv(",", iso, grouped(",")),
        csv(";", iso, grouped(".")),
        csv("\t", iso, grouped("\u{202f}")),
        csv("|", iso, |number| format!("{number}.000")),
        csv(
            ";",
            |second| format!("{second},000"),
            |number| format!("{number},0"),
        ),
        csv(",", |second| grouped(",")(1_000 * second), grouped(","))
            .replace("timestamp", "time_ms"),
        csv(",", serial, grouped("")).replace("timestamp", "timestamp_days"),
        dated("17/03/2026 09:00:SS"),
        dated("3/17/26 9:00:SS AM"),
        dated("03/04/2026 09:00:SS"),
        dated("17.03.2026 09:00:SS"),
        dated("17 Mar 2026 09:00:SS"),
        dated("March 17, 2026, 09:00:SS"),
        dated("Tue, 17 Mar 2026 09:00:SS GMT"),
        dated("202603170900SS"),
        dated("20260317 0900SS.000"),
        dated("2026-03-17 09:00:SS.000 Z"),
        csv("\t", |second| format!("{second}.000"), grouped("")),
        csv(",", |second| format!("\"{second},000\""), grouped("")),
        dated("17/Mar/2026:09:00:SS +0100"),
    ] {
        assert_eq!(replay(&text), expected, "{text}");
    }
}

#[test]
fn published_headers_and_time_formats_are_equivalent() {
    let expected = replay("time,isl,osl\n0,300,40\n1.5,500,7");
    assert_eq!(expected.as_ref().unwrap()["requests"], 2.0);
    for text in [
        "TIMESTAMP,ContextTokens,GeneratedTokens\n2026-01-01 09:00:00.2500000,300,40\n2026-01-01 09:00:01.7500000,500,7",
        "Timestamp,Model,Request tokens,Response tokens\n5,a,300,40\n6,b,9,9\n6.5,a,500,7\n",
        ",arrived_at,num_prefill_tokens,num_decode_tokens\n0,1.5,500.0,7.0\n1,0.0,300.0,40.0\n",
        "\u{feff}\"Time (ms)\",\"ISL\",\"OSL\"\r\n\"0\",\"300\",\"40\"\r\n\r\n1500, 500, 7\r\n",
        "output_len\tinput_len\tarrival_us\n40\t300\t0\n7\t500\t1500000\n",
        "time;input;output\n2026/01/01 09:00:00;300;40\n2026/01/01 09:00:01,5;500;7\n",
        "ts,note,prompt_tokens,completion_tokens\n1767225600000,\"a,\nb\",300,40\n1767225601500,,500,7\n",
        "startTime,input_tokens,output_tokens\n2026-01-01T02:00:00+02:00,300,40\n2026-01-01 00:00:01.5+00,500,7\n",
    ] {
        assert_eq!(replay(text), expected, "{text}");
    }
}

#[test]
fn one_date_settles_the_order_of_day_and_month() {
    for dates in [["12/03", "13/03"], ["03/12", "03/13"]] {
        let text = format!(
            "time,isl,osl\n{}/2026 23:59:59,9,9\n{}/2026 00:00:01,9,9\n",
            dates[0], dates[1]
        );
        assert_eq!(Trace::read(file(text).path()).unwrap().duration_ms(), 2_001);
    }
}

#[test]
fn ambiguous_and_mostly_unreadable_tables_are_refused_with_the_cause() {
    for (rows, cause) in [
        (
            "03/04/2026 23:59:59;9;9\n04/04/2026 00:00:01;9;9",
            "line 2: the date could have the day or the month first",
        ),
        ("46098,37501;9;9\n46098,37505;9;9", "serial dates"),
        ("1;984;9\n2;2.000;9", "line 3: a number such as 2.000"),
        (
            "1;9;9\n2;many;9\n3;9;9\n4;few;9",
            "2 of 4 requests cannot be read",
        ),
        (
            "1;9;9\n2;9;\"9\n3;9;9\n4;9;9",
            "line 3: a quote is not closed",
        ),
        ("1.77374E+12;9;9", "has rounded the timestamp"),
        ("26-03-17 23:59:45;9;9", "neither a number nor a date"),
        ("noon;3;4", "line 2: the timestamp"),
        ("", "no successful requests"),
    ] {
        let message = replay(format!("time;isl;osl\n{rows}")).unwrap_err();
        assert!(message.contains(cause), "{message}");
    }

    let message = replay("time,isl,total\n0,3,4").unwrap_err();
    assert!(
        message.contains("output_tokens, completion_tokens"),
        "{message}"
    );
    let headless = NamedTempFile::with_suffix(".csv").unwrap();
    std::fs::write(headless.path(), "0,300,40").unwrap();
    let message = Trace::read(headless.path()).unwrap_err().to_string();
    assert!(
        message.contains("no column for the arrival time"),
        "{message}"
    );
}

#[test]
fn neither_the_layout_nor_extra_fields_change_a_log() {
    let log = |extra: Value| {
        ROWS.map(|(second, prompt, output)| {
            let mut line = extra.clone();
            line["timestamp"] = json!(1_773_738_000_123_u64 + 20_000 * u64::from(second));
            line["input"] = json!(format!("{second} ").repeat(prompt as usize));
            line["usage"] = json!({"output_tokens": output});
            line
        })
    };
    let lines = |extra| log(extra).map(|line| format!("{line}\n")).concat();
    let summary = |text: &str| {
        let results = replay(text).unwrap();
        ["ttft_mean_s", "output_tokens_per_s", "requests"].map(|name| results[name].clone())
    };

    let expected = summary(&lines(json!({})));
    for text in [
        format!("{:#}", json!(log(json!({})))),
        json!(log(json!({}))).to_string(),
        log(json!({})).map(|line| format!("{line:#}\n")).concat(),
        lines(json!({})).replace('\n', "\r"),
        lines(json!({"session_id": "s", "output": "Done."})),
        lines(json!({"hash_ids": [1], "requests": 1, "covey_trace": {}})),
    ] {
        assert_eq!(summary(&text), expected, "{}", &text[..200]);
    }
}

#[test]
fn a_plan_covers_the_whole_log_wherever_its_peak_is() {
    let plan = |peak_s: u32| {
        let mut log = "time_ms,isl,osl\n".to_owned();
        for ms in (0..90_000).step_by(50) {
            if ms % 1_000 == 0 || (peak_s..peak_s + 15).contains(&(ms / 1_000)) {
                log += &format!("{ms},3000,20\n");
            }
        }
        let scenario = "workers = 2\nseeds = 1\ncompare = ['least-connections']\nslo.ttft = '1s'";
        let results = simulate("plan", scenario, log, &["--no-range"]).unwrap();
        results["methods"][0]["workers"].as_u64().unwrap()
    };
    assert_eq!([plan(0), plan(75)], [4, 4]);
}

#[test]
fn a_warmup_says_how_many_requests_it_hides() {
    let results = simulate(
        "run",
        "seeds = 1\nwarmup = '6s'",
        csv(",", iso, grouped("")),
        &[],
    )
    .unwrap();
    let mean = &results["methods"][0]["mean"];
    assert_eq!(
        (&mean["warmup_requests"], &mean["whole"]["requests"]),
        (&json!(2.0), &json!(2.0))
    );
}

/// Returns the same conversations as a request log, and as `covey trace` records them on four workers with 8,000
/// tokens/s and 12 ms per step. Each conversation stays with one of two gateways.
fn log_and_recording() -> (String, String) {
    let workers = json!([{"model": "m", "role": "both", "cache_tokens": 30_000, "count": 4}]);
    let fleet = json!({"has_mesh": true, "policy": "cache-aware", "workers": workers});
    let header = json!({"version": 1, "block_bytes": 256, "gateways": ["a", "b"], "fleet": fleet});
    let mut recording = format!("{}\n", json!({"covey_trace": header}));
    let mut log = String::new();

    for conversation in 0..40_u64 {
        let mut messages = Vec::new();
        for turn in 0..6 {
            let message = |role: &str, tokens: usize| {
                let text = format!("{conversation} {turn} {}", "x".repeat(4 * tokens));
                json!({"role": role, "content": text[..4 * tokens - role.len()]})
            };
            let new_tokens = if turn == 0 { 6_400 } else { 192 };
            let prompt_tokens = 6_400 + 256 * turn;
            let at_us = 1_000_003 * conversation + 2_500_000 * turn;

            messages.push(message("user", new_tokens as usize));
            let usage = json!({"prompt_tokens": prompt_tokens, "completion_tokens": 64});
            log += &format!(
                "{}\n",
                json!({"ts": 1_773_738_000_000_000 + at_us, "messages": messages, "usage": usage})
            );
            messages.push(message("assistant", 64));

            let hash = |block| format!("{:016x}", 1_000 * conversation + block + 1);
            let known_blocks = (prompt_tokens - new_tokens) / 64;
            let ttft_us = 12_000 + 125 * new_tokens + 300_000 * (conversation % 3);
            let request = json!({
                "at_us": at_us, "gateway": conversation % 2, "model": "m", "status": 200,
                "prompt_tokens": prompt_tokens, "output_tokens": 64, "cached_tokens": prompt_tokens - new_tokens,
                "ttft_us": ttft_us, "duration_us": ttft_us + 63 * 12_000, "prompt_blocks": prompt_tokens / 64,
                "parent": known_blocks.checked_sub(1).map(hash),
                "blocks": (known_blocks..=prompt_tokens / 64).map(hash).collect::<Vec<_>>(),
            });
            recording += &format!("{}\n", json!({"request": request}));
        }
    }
    (log, recording + "{\"summary\":{}}\n")
}

#[test]
fn a_log_and_a_recording_of_the_same_traffic_agree_even_in_overload() {
    let (log, recording) = log_and_recording();
    for workers in [4, 2] {
        let scenario = format!(
            "gateways = 2\nworkers = {workers}\nseeds = 2\ncompare = ['covey']\nworkload.session_ids = false\n\
             engine = {{ cache_tokens = 36_000, prefill_tokens_per_s = 8_000, decode_step = '12ms' }}"
        );
        let [from_log, from_recording] = [&log, &recording].map(|trace| {
            let whole =
                simulate("run", &scenario, trace, &[]).unwrap()["methods"][0]["mean"]["whole"]
                    .take();
            ["cache_hit_rate", "throughput_per_s", "tasks_finished"]
                .map(|name| whole[name].as_f64().unwrap())
        });

        let context = format!("{from_log:?} {from_recording:?}");
        assert!((from_log[0] - from_recording[0]).abs() < 0.03, "{context}");
        assert!(
            (from_log[1] / from_recording[1] - 1.0).abs() < 0.1,
            "{context}"
        );
        assert_eq!([from_log[2], from_recording[2]], [40.0, 40.0]);
    }
}

#[test]
fn a_recording_supplies_what_the_scenario_leaves_out() {
    let (_, recording) = log_and_recording();
    let trace = Trace::read(file(&recording).path()).unwrap();
    let speeds = trace.fleet().unwrap().speeds.unwrap();
    assert!(
        (speeds.prefill_tokens_per_s / 8_000.0 - 1.0).abs() < 0.06,
        "{speeds:?}"
    );
    assert!(
        (speeds.decode_step_us / 12_000.0 - 1.0).abs() < 0.06,
        "{speeds:?}"
    );

    let results = simulate("run", "seeds = 1", &recording, &[]).unwrap();
    assert_eq!(
        (&results["gateways"], &results["workers"]),
        (&json!(2), &json!(4))
    );
    let notes = results["notes"].to_string();
    assert!(
        notes.contains("caches of 30000 tokens") && notes.contains("Assumed: "),
        "{notes}"
    );

    // The recorded clients stay with their gateways, so they need no mesh.
    let without_mesh = &results["methods"][1];
    assert_eq!(without_mesh["method"], "no-mesh");
    assert!(without_mesh["mean"]["whole"]["followup_same_worker_ratio"].as_f64() > Some(0.8));

    let unequal = recording.replace(
        "\"count\":4}",
        r#""count":4},{"model":"m","role":"both","cache_tokens":90000,"count":2}"#,
    );
    let options = ["--set=workers=3", "--set=compare=least-connections"];
    let results = simulate("run", "seeds = 1", unequal, &options).unwrap();
    let groups = &results["methods"][0]["mean"]["groups"];
    assert_eq!(
        (&groups[0]["workers"], &groups[1]["workers"]),
        (&json!(2), &json!(1))
    );
}

#[test]
fn short_questions_after_one_system_prompt_are_not_a_conversation() {
    let mut recording = "{\"covey_trace\":{\"version\":1}}\n".to_owned();
    for index in 0..20_u32 {
        let blocks: Vec<_> = (1..=10).map(|block| format!("{block:016x}")).collect();
        let request = json!({
            "at_us": 1_001 * index, "status": 200, "session": "0000000000000001", "prompt_tokens": 641 + index,
            "output_tokens": 50, "prompt_blocks": f64::from(641 + index) / 64.0, "blocks": blocks,
        });
        recording += &format!("{}\n", json!({"request": request}));
    }
    assert_eq!(replay(recording).unwrap()["tasks_finished"], 20.0);
}

#[test]
fn turns_that_are_shorter_than_a_block_stay_in_their_conversation() {
    let mut recording = "{\"covey_trace\":{\"version\":1}}\n".to_owned();
    for turn in 0..12_u32 {
        let tokens = 650 + 25 * turn;
        let blocks: Vec<_> = (1..=(tokens + 15) / 64)
            .map(|block| format!("{block:016x}"))
            .collect();
        let request = json!({
            "at_us": 1_001 * turn, "status": 200, "prompt_tokens": tokens, "output_tokens": 15,
            "prompt_blocks": f64::from(tokens) / 64.0, "blocks": blocks,
        });
        recording += &format!("{}\n", json!({"request": request}));
    }
    assert_eq!(replay(recording).unwrap()["tasks_finished"], 1.0);
}

#[test]
fn an_extra_field_does_not_turn_a_mooncake_trace_into_a_log() {
    let line =
        |ms: u32| json!({"timestamp": ms, "input_length": 600, "hash_ids": [1, 2], "prompt": "v2"});
    let trace = file(format!("{}\n{}", line(0), line(1_500)));
    assert_eq!(Trace::read(trace.path()).unwrap().duration_ms(), 1_501);
}
