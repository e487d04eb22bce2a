//! The HTTP status that an error inside a successful response stands for.
//!
//! Engines send the head of a stream before their scheduler has seen the request. So a full queue or an invalid prompt
//! arrives as an event.

use crate::request::json::{Document, Json};

/// Names of errors without a number: the `type` in [Anthropic's API](https://docs.anthropic.com/en/api/errors), and the
/// `code` in OpenAI's responses API.
const NAMES: [(&[&str], u16); 4] = [
    (
        &[
            "invalid_request_error",
            "invalid_prompt",
            "context_length_exceeded",
        ],
        400,
    ),
    (&["not_found_error"], 404),
    (&["rate_limit_error", "rate_limit_exceeded"], 429),
    (&["overloaded_error", "server_is_overloaded"], 503),
];

/// Returns the status of an event or a body that reports an error: 400 to 599, and 500 if it states none.
pub(super) fn status(event: &[u8]) -> u16 {
    let document = Document::of(event);
    let root = document.root().first();
    let [error, response, meta] = root.fields(["error", "response", "meta_info"]);
    let ([in_response], [finish]) = (response.fields(["error"]), meta.fields(["finish_reason"]));
    // Older engines send the error object itself.
    let error = error.or(in_response).or(finish).or(root);
    let [code, status_code, kind] = error.fields(["code", "status_code", "type"]);
    let number = |json: Json<'_>| Some(json.number()? as u16).filter(|it| (400..600).contains(it));
    let named = |json: Json<'_>| Some(NAMES.iter().find(|(names, _)| json.is_any(names))?.1);
    (number(code).or(number(status_code)))
        .or_else(|| named(code).or(named(kind)))
        .unwrap_or(500)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_api_states_the_status_in_its_own_way() {
        for (event, wanted) in [
            (
                r#"{"error":{"type":"SERVICE_UNAVAILABLE","code":503}}"#,
                503,
            ),
            (r#"{"object":"error","code":400}"#, 400),
            (
                r#"{"type":"error","error":{"type":"overloaded_error"}}"#,
                503,
            ),
            (r#"{"type":"error","code":"rate_limit_exceeded"}"#, 429),
            (r#"{"response":{"error":{"code":"invalid_prompt"}}}"#, 400),
            (
                r#"[{"meta_info":{"finish_reason":{"status_code":503}}}]"#,
                503,
            ),
            (r#"{"error":{"code":200}}"#, 500),
            (r#"{"error":"text"}"#, 500),
            (r#"{"choices":[{"finish_reason":"error"}]}"#, 500),
        ] {
            assert_eq!(status(event.as_bytes()), wanted, "{event}");
        }
    }
}
