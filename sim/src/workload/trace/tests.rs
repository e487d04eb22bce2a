//! Hazards of traces: lost sharing, wrong lengths, and files that are misread without a word.

use std::ops::Range;

use covey_mesh::inspection::Hex64;
use covey_status::trace::{Header, Line, Summary, TracedRequest, VERSION};

use super::*;
use crate::workload::generate::TOKENS_MAX;
use crate::workload::lines::tests::written;

const MOONCAKE: &str = r#"{"timestamp": 2000, "input_length": 700, "output_length": 5, "hash_ids": [0, 1], "session": "b"}
{"timestamp": 1000, "input_length": 1100, "output_length": 5, "hash_ids": [0, 2, 3], "session": "b", "agent": "x"}
{"timestamp": 1500, "input_length": 3, "output_length": 5, "hash_ids": [], "session": "c"}
"#;

fn read(text: &str) -> Result<Trace, TraceError> {
    Trace::read(written(text.as_bytes()).path())
}

fn mooncake(at_ms: f64, tokens: u32, ids: &str) -> String {
    format!("{{\"timestamp\":{at_ms},\"input_length\":{tokens},\"hash_ids\":[{ids}]}}\n")
}

/// Returns a successful request whose prompt has `blocks` blocks and `tokens` tokens.
fn traced(parent: Option<u64>, new: Range<u64>, blocks: f64, tokens: u64) -> TracedRequest {
    TracedRequest {
        model: Some("m".to_owned()),
        status: 200,
        prompt_tokens: tokens,
        output_tokens: Some(100),
        prompt_blocks: blocks,
        parent: parent.map(Hex64),
        blocks: new.map(Hex64).collect(),
        ..TracedRequest::default()
    }
}

fn file(requests: impl IntoIterator<Item = TracedRequest>) -> String {
    let header = Line::CoveyTrace(Header {
        version: VERSION,
        ..Header::default()
    });
    let lines = std::iter::once(header)
        .chain(requests.into_iter().map(Line::Request))
        .chain([Line::Summary(Summary::default())]);
    lines
        .map(|line| serde_json::to_string(&line).expect("JSON") + "\n")
        .collect()
}

/// Returns the tokens of the second prompt that the first request leaves in a cache.
pub(super) fn shared_tokens(one: &ClientRequest, other: &ClientRequest) -> usize {
    let cached = ((one.prompt_tokens + one.output_tokens) / 64) as usize;
    let pairs = one.blocks.iter().zip(other.blocks.iter());
    let pairs = pairs.take(cached.min(other.prompt_tokens as usize / 64));
    64 * pairs.take_while(|(one, other)| one == other).count()
}

#[test]
fn requests_are_read_in_order_of_time() {
    let trace = read(MOONCAKE).expect("a trace");
    let seen: Vec<_> = trace
        .requests()
        .iter()
        .map(|one| {
            (
                one.at_us,
                one.prompt_tokens,
                one.blocks.len(),
                one.is_followup,
            )
        })
        .collect();
    let expected = [
        (0, 1_100, 2, false),
        (500_000, 3, 0, false),
        (1_000_000, 700, 1, true),
    ];
    assert_eq!(seen, expected);
    assert_eq!((trace.block_tokens(), trace.warnings()), (512, &[][..]));
}

#[test]
fn times_before_zero_keep_their_distance_and_a_wrong_unit_has_a_warning() {
    let of = |times_ms: [f64; 2]| {
        read(&times_ms.map(|ms| mooncake(ms, 512, "1")).concat()).expect("a trace")
    };
    assert_eq!(of([-5_000.0, -1_000.0]).duration_ms(), 4_001);
    assert!(of([7.0, 7.5]).warnings().concat().contains("milliseconds"));
}

#[test]
fn the_block_size_follows_from_the_numbers_of_ids() {
    let with = |ids: &dyn Fn(u32) -> u32| {
        let line = |tokens: u32| {
            let ids: Vec<_> = (0..ids(tokens)).collect();
            format!("{{\"timestamp\":0,\"input_length\":{tokens},\"hash_ids\":{ids:?}}}\n")
        };
        let text: String = (1..200).map(|nth| line(nth * 97)).collect();
        read(&text).map(|trace| trace.block_tokens())
    };
    for size in [16, 64, 512, 528] {
        assert_eq!(with(&|tokens| tokens / size).expect("a trace"), size);
        assert_eq!(
            with(&|tokens| tokens.div_ceil(size)).expect("a trace"),
            size
        );
    }
    let why = with(&|tokens| tokens % 7).expect_err("no size").to_string();
    assert!(why.contains("no block size fits"), "{why}");
}

#[test]
fn errors_name_the_line_and_the_cause() {
    let valid = file([traced(None, 1..3, 2.0, 128)]);
    for (text, expected) in [
        ("", "the file is empty"),
        ("{\"timestamp\": 1}\n", "line 1: no valid `messages`"),
        ("a,b\n", "line 1: invalid JSON"),
        (
            &format!("{MOONCAKE}{{}}\n{{}}\n"),
            "lines 4, 5: a field is missing",
        ),
        (
            &valid.replace("\"version\":1", "\"version\":2"),
            "version 2",
        ),
        (&valid.replace("\"version\":1,", ""), "has no `version`"),
        (&valid.repeat(2), "line 4: a second recording"),
        (&file([traced(Some(9), 1..2, 2.0, 9)]), "line 2: no earlier"),
        (&file([]), "no successful requests"),
        ("a,b\n", "one JSON object on each line"),
        (&mooncake(0.0, 4_000_000_000, "1"), "line 1: more than"),
        (&mooncake(0.0, 1_000_000, "1"), "no block size fits"),
        (&mooncake(0.0, 1_000, ""), "no block size fits"),
    ] {
        let why = read(text).expect_err(expected).to_string();
        assert!(why.contains(expected), "{why}");
    }
}

#[test]
fn a_file_of_a_killed_recorder_is_read_up_to_its_last_whole_line() {
    let text = file([1..3, 3..5].map(|new| traced(None, new, 2.0, 128)));
    let cut = text.find("0000000000000004").expect("a hash");
    let trace = read(&text[..cut]).expect("a trace");
    assert_eq!(trace.requests().len(), 1);
    assert!(
        trace
            .warnings()
            .concat()
            .contains("line 3: incomplete JSON")
    );
}

#[test]
fn prompts_keep_their_lengths_and_their_shared_parts_at_any_density_of_tokens() {
    // 100 tokens in each block, then a turn with 30, then another session with the first 10 blocks.
    let text = file([
        traced(None, 1..102, 100.0, 10_000),
        traced(Some(101), 102..203, 201.0, 13_100),
        traced(Some(10), 300..390, 100.0, 3_000),
    ]);
    let trace = read(&text).expect("a trace");
    let [first, second, other] = trace.requests() else {
        panic!("three requests");
    };
    assert_eq!(
        (first.prompt_tokens, second.prompt_tokens),
        (10_000, 13_100)
    );
    assert!(shared_tokens(first, second).abs_diff(10_100) <= 64);
    assert!(shared_tokens(second, other).abs_diff(1_000) <= 64);
    assert!(Arc::ptr_eq(&first.blocks, &second.blocks));
    assert!(second.is_followup && !other.is_followup);
}

#[test]
fn a_response_that_the_next_prompt_does_not_quote_is_not_shared() {
    let reasoning = TracedRequest {
        output_tokens: Some(5_000),
        ..traced(None, 1..11, 10.0, 640)
    };
    let trace = read(&file([reasoning, traced(Some(10), 11..91, 90.0, 5_760)]));
    let trace = trace.expect("a trace");
    let list = trace.requests();
    assert_eq!(shared_tokens(&list[0], &list[1]), 640);
}

#[test]
fn failed_requests_and_other_models_are_skipped_with_a_warning() {
    let line = |model: &str, status, new| TracedRequest {
        model: Some(model.to_owned()),
        status,
        ..traced(None, new, 1.0, 64)
    };
    let trace = read(&file([
        line("small", 200, 1..2),
        line("large", 503, 2..3),
        line("large", 200, 2..3),
        line("large", 499, 3..4),
    ]));
    let trace = trace.expect("a trace");
    assert_eq!(trace.requests().len(), 2);
    let warnings = trace.warnings().concat();
    assert!(warnings.contains("skipped: 1 (line 3)") && warnings.contains("only \"large\""));
}

#[test]
fn recorded_texts_share_their_common_prefix() {
    let line = |at: u64, input: String| {
        format!(
            "{{\"timestamp\":{at},\"input\":\"{input}\",\"output\":\"\",\"session_id\":\"s\"}}\n"
        )
    };
    let text = line(1 << 50, "a".repeat(600))
        + &line((1 << 50) + (1 << 40), "a".repeat(300) + &"b".repeat(300));
    let trace = read(&text).expect("a trace");
    let list = trace.requests();
    assert_eq!(shared_tokens(&list[0], &list[1]), 64);
    assert_eq!((list[1].at_us, list[1].prompt_tokens), (60_000_000, 151));
    assert!(list[1].is_followup && list[0].output_tokens == 1);
}

#[test]
fn copies_share_only_the_first_block() {
    use crate::workload::{Arrivals, SessionStream, Sessions, Traffic};
    let arrivals = Arrivals::Recorded {
        copies: 2,
        speed: 1.0,
        repeats: false,
    };
    let traffic = Traffic::new(
        Sessions::Recorded(read(MOONCAKE).expect("a trace")),
        arrivals,
    );
    let started = SessionStream::new(traffic, 0, 1, 512).advance(1 << 40, 1.0);
    let list: Vec<_> = started.into_iter().flat_map(|it| it.turns).collect();
    let longest: Vec<_> = list.iter().filter(|one| one.blocks.len() == 2).collect();
    assert_eq!((list.len(), longest.len()), (6, 2));
    assert_eq!(longest[0].blocks[0], longest[1].blocks[0]);
    assert_ne!(longest[0].blocks[1], longest[1].blocks[1]);
    assert_ne!(longest[0].session, longest[1].session);
}

#[test]
fn equal_times_are_spread_until_the_next_recorded_time() {
    let line = |nth: u64| {
        format!(
            "{{\"timestamp\":{},\"input_length\":600,\"hash_ids\":[1]}}\n",
            nth / 10 * 3_000
        )
    };
    let trace = read(&(0..101).map(line).collect::<String>()).expect("a trace");
    let spread_by = |seed| trace.starts(1, TOKENS_MAX, &mut Random::new(seed, "test"));
    let once = spread_by(1);
    assert!(once == spread_by(1) && once != spread_by(2));
    assert!((once.iter()).all(|start| start.at_us / 3_000_000 == start.session as u64 / 10));
    assert!(once.windows(2).all(|pair| pair[0].at_us > pair[1].at_us));
}
