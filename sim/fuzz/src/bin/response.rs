//! Responses of each API, in pieces. The first byte selects the API. The events and the token counts must not
//! depend on the pieces.

#![no_main]

use covey::Api;
use covey_fuzz::{MEMORY_BYTES_MAX, join, seed, split, with_case, within};
use covey_prompt::AnswerForm;
use covey_prompt::{Output, SseParser};
use libfuzzer_sys::fuzz_target;

const EVENTS: [&str; 15] = [
    r#"{"choices":[{"index":0,"delta":{"role":"assistant","content":"Hi","reasoning":"Hm"},"token_ids":[1,2]}]}"#,
    r#"{"choices":[{"index":0,"delta":{"tool_calls":[{"index":0,"id":"c","function":{"name":"f","arguments":"{\"a\":1}"}}]}}]}"#,
    r#"{"choices":[{"index":0,"text":"Hi","message":{"content":"Hi"},"finish_reason":"stop"}]}"#,
    r#"{"usage":{"prompt_tokens":9,"completion_tokens":2,"prompt_tokens_details":{"cached_tokens":4}},"error":null}"#,
    r#"{"type":"response.created","response":{"id":"resp_1","output":[]}}"#,
    r#"{"type":"response.output_text.delta","output_index":0,"delta":"Hi"}"#,
    r#"{"type":"response.output_item.done","item":{"type":"function_call","call_id":"c","name":"f","arguments":"{}"}}"#,
    r#"{"id":"resp_1","status":"completed","output":[{"type":"message","content":[{"type":"output_text","text":"Hi"}]}],"usage":{"input_tokens":9}}"#,
    r#"{"type":"message_start","message":{"usage":{"input_tokens":9,"cache_read_input_tokens":4,"cache_creation_input_tokens":1}}}"#,
    r#"{"type":"content_block_start","index":0,"content_block":{"type":"tool_use","id":"c","name":"f","input":{}}}"#,
    r#"{"type":"content_block_delta","index":0,"delta":{"type":"input_json_delta","partial_json":"{}"}}"#,
    r#"{"type":"message","content":[{"type":"text","text":"Hi"}],"stop_reason":"end_turn","usage":{"output_tokens":2}}"#,
    r#"{"text":"Hé","output_ids":[1],"meta_info":{"prompt_tokens":9,"cached_tokens":4,"completion_tokens":1}}"#,
    r#"{"text":"Héllo","output_ids":[1,2],"meta_info":{"completion_tokens":2,"finish_reason":{"type":"stop"}}}"#,
    "[DONE]",
];
const FORMS: [AnswerForm; 5] = [
    AnswerForm::Message,
    AnswerForm::Continuation,
    AnswerForm::Items,
    AnswerForm::Blocks,
    AnswerForm::Text,
];

fuzz_target!(init: seed(seeds()), |input: &[u8]| {
    within(MEMORY_BYTES_MAX, || check(input));
});

fn seeds() -> Vec<Vec<u8>> {
    let stream = |events: &[&str]| {
        let framed = |event| format!(": ping\nevent: e\r\ndata: {event}\n\n");
        join(&events.iter().map(framed).collect::<Vec<_>>())
    };
    let mut bodies = EVENTS.map(Vec::from).to_vec();
    bodies.extend(EVENTS.windows(3).map(stream));
    let of = |api| bodies.iter().map(move |body| with_case(api, body));
    (0..Api::ALL.len()).flat_map(of).collect()
}

fn check(input: &[u8]) {
    let [case, rest @ ..] = input else { return };
    let pieces: Vec<_> = split(rest).collect();
    assert_eq!(events(&pieces), events(&[&pieces.concat()]));
    let mut output = Output::of(Api::ALL[usize::from(*case) % Api::ALL.len()]);
    for (nth, piece) in pieces.iter().enumerate() {
        output.read(piece, nth + 1 == pieces.len());
    }
    output.end();

    let mut unsplit = Output::of(Api::Chat);
    unsplit.read(&pieces.concat(), true);
    assert_eq!(output.tokens(), unsplit.tokens());

    let answer = output.into_answer();
    std::hint::black_box((
        answer.computed_ids(),
        FORMS.map(|form| form.render(&answer)),
    ));
}

fn events(pieces: &[&[u8]]) -> Vec<Vec<u8>> {
    let (mut parser, mut events) = (SseParser::default(), Vec::new());
    let mut add = |event: &[u8]| events.push(event.to_vec());
    for piece in pieces {
        parser.feed(piece, &mut add).expect("inputs are short");
    }
    parser.finish(&mut add).expect("inputs are short");
    events
}
