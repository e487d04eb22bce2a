//! Maps an error that is reported inside a successful response to the equivalent HTTP status.
//!
//! Engines send the response headers of a stream before their scheduler sees the request. A full queue or an invalid
//! prompt is therefore reported as an event in a stream with status 200.

use crate::request::json::{Document, Json};

/// The status for each symbolic error name. The name is the `type` in [Anthropic's
/// API](https://docs.anthropic.com/en/api/errors), and the `code` in OpenAI's Responses API.
const STATUS_BY_NAME: [(&[&str], u16); 4] = [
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

/// Returns the HTTP status, from 400 to 599, for an event or body that reports an error. Defaults to 500.
pub(super) fn status(event: &[u8]) -> u16 {
    let document = Document::scan(event);
    let error = error_object(document.root());

    let [code, status_code, error_type] = error.fields(["code", "status_code", "type"]);
    status_from_number(code)
        .or_else(|| status_from_number(status_code))
        .or_else(|| status_from_name(code))
        .or_else(|| status_from_name(error_type))
        .unwrap_or(500)
}

/// Returns the message of an event or body that reports an error.
pub(super) fn message(event: &[u8]) -> Option<String> {
    let document = Document::scan(event);
    let [message] = error_object(document.root()).fields(["message"]);
    message.string().map(Into::into)
}

/// Finds the error, which each API nests differently. Older engines send the error object at the top level.
fn error_object(event: Json<'_>) -> Json<'_> {
    let root = event.first();
    let [error, response, meta_info] = root.fields(["error", "response", "meta_info"]);
    let [response_error] = response.fields(["error"]);
    let [finish_reason] = meta_info.fields(["finish_reason"]);
    error.or(response_error).or(finish_reason).or(root)
}

fn status_from_number(value: Json<'_>) -> Option<u16> {
    let status = value.number()? as u16;
    (400..600).contains(&status).then_some(status)
}

fn status_from_name(value: Json<'_>) -> Option<u16> {
    let (_, status) = STATUS_BY_NAME
        .iter()
        .find(|(names, _)| value.is_any(names))?;
    Some(*status)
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
