//! No body makes reading panic, overflow the stack, or allocate more than the size of the body.

use super::*;

/// Size of the repeated part of each body.
const BODY_BYTES: usize = 200_000;

/// Bodies as their start, a part that is repeated, and their end.
const BODIES: [(Api, &str, &str, &str); 22] = [
    (
        Api::Chat,
        r#"{"messages":[{"role":"user","content":""#,
        r#"a \"b\"\n"#,
        r#""}]}"#,
    ),
    (
        Api::Chat,
        r#"{"messages":[{"role":"user","content":""#,
        r"\u4e2d",
        r#""}]}"#,
    ),
    (Api::Chat, r#"{"messages":[1],"priority":["#, "[0],", "0]}"),
    (Api::Chat, r#"{"messages":[1],"tools":["#, "[0],", "0]}"),
    (Api::Chat, r#"{"messages":[1],"tools":"#, "[", "}"),
    (Api::Chat, r#"{"messages":[1],"model":""#, r"m\n", r#""}"#),
    (
        Api::Chat,
        r#"{"messages":[1],"cache_salt":""#,
        r"s\n",
        r#""}"#,
    ),
    (Api::Chat, r#"{"messages":["#, "{},", "{}]}"),
    (Api::Chat, r#"{"messages":["#, "0,", "0]}"),
    (
        Api::Chat,
        r#"{"messages":[{"role":"user","content":["#,
        r#"{"type":"image"},"#,
        "0]}]}",
    ),
    (
        Api::Chat,
        r#"{"messages":[{"role":"user","content":["#,
        r#"{"a":"#,
        "0]}]}",
    ),
    (Api::Chat, "{", r#""messages":[1],"#, r#""n":1}"#),
    (
        Api::Messages,
        r#"{"messages":[{"role":"user","content":"#,
        r#"[{"type":"tool_result","content":"#,
        "0}",
    ),
    (
        Api::Messages,
        r#"{"messages":[{"role":"user","content":["#,
        r#"{"type":"\n"},"#,
        "0]}]}",
    ),
    (
        Api::Responses,
        r#"{"input":"a","metadata":["#,
        "[0],",
        "0]}",
    ),
    (Api::Responses, r#"{"input":["#, r#""",0,"#, "0]}"),
    (
        Api::Responses,
        r#"{"input":"a","previous_response_id":""#,
        "r",
        r#""}"#,
    ),
    (Api::Completions, r#"{"prompt":["#, "0,", "0]}"),
    (Api::Completions, r#"{"prompt":["#, "[0],", "[0]]}"),
    (Api::Completions, r#"{"prompt":["#, r#""","#, r#"""]}"#),
    (
        Api::SglangGenerate,
        r#"{"text":"a","image_data":["#,
        "0,",
        "0]}",
    ),
    (Api::Chat, "--", "\u{4e2d}", "\r\n"),
];

#[test]
fn reading_allocates_at_most_the_size_of_the_body() {
    for format in [format(None), format(Some(16))] {
        for (api, start, part, end) in BODIES {
            let body = [start, &part.repeat(BODY_BYTES / part.len()), end].concat();
            for api in [Some(api), None] {
                let read = || drop(read_as(&format, api, body.as_bytes()));
                let allocated = allocation_counter::measure(read).bytes_total;
                assert!(
                    allocated <= body.len() as u64,
                    "{allocated} bytes for {api:?} {start}{part}…"
                );
            }
        }
    }
}

fn fragment() -> impl Strategy<Value = Vec<u8>> {
    let tokens = [
        "{",
        "}",
        "[",
        "]",
        ",",
        ":",
        "\"",
        "\\",
        "\\u",
        "\\ud83d",
        "null",
        "1",
        " ",
        "\"role\"",
        "\"type\"",
        "\"content\"",
        "\"image\"",
        "\"cache_control\"",
        "\"tool_result\"",
        "\"reasoning\"",
        "\"tools\"",
    ];
    prop_oneof![
        8 => prop::sample::select(tokens.to_vec()).prop_map(|token| token.as_bytes().to_vec()),
        1 => prop::collection::vec(any::<u8>(), 0..20),
    ]
}

proptest! {
    #[test]
    fn any_bytes_can_be_read(fragments in prop::collection::vec(fragment(), 0..40)) {
        let (format, bytes) = (format(Some(2)), fragments.concat());
        for field in ["messages", "input", "prompt", "text", "token_ids"] {
            let body = [format!("{{\"{field}\":").as_bytes(), &bytes].concat();
            for api in Api::ALL.map(Some).into_iter().chain([None]) {
                prop_assert!(read_as(&format, api, &body).sequences >= 1);
            }
        }
        read_as(&format, Some(Api::Chat), &bytes);
    }
}
