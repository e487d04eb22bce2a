//! Finds the model name in a request body of any API. The body is either JSON or a multipart form, as used for
//! transcriptions.
//!
//! Everything after the name may be truncated or invalid.

use std::ops::Range;

use memchr::memmem;

use super::json::Document;

/// The size limit for a form's first line and for the model name. A valid boundary has at most 70 characters.
const LINE_BYTES_MAX: usize = 1024;

/// Returns the `model` field, or `None` if it is missing, empty or not a string.
#[must_use]
pub fn model_name(body: &[u8]) -> Option<String> {
    let name = if is_form(body) {
        model_in_form(body).and_then(|range| String::from_utf8(body[range].to_vec()).ok())
    } else {
        model_in_json(body)
    };
    name.filter(|name| !name.is_empty())
}

/// Returns whether an engine's form parser might find a different `model` field than [`model_in_form`] does. The check
/// is conservative, because parsers accept many spellings of a field name.
#[must_use]
pub fn may_have_multiple_models(form: &[u8]) -> bool {
    let candidates = memmem::find_iter(form, b"model")
        .filter(|&start| may_be_field_name(form, start..start + b"model".len()))
        .count();
    let recognized = usize::from(model_in_form(form).is_some());

    candidates > recognized
}

/// Returns whether `word` is delimited like the value of a header parameter, as in `name="model"`.
fn may_be_field_name(form: &[u8], word: Range<usize>) -> bool {
    let ends_value = form
        .get(word.end)
        .is_some_and(|next| b"\"; \t\r".contains(next));
    if !ends_value {
        return false;
    }

    let before = form[word.start.saturating_sub(LINE_BYTES_MAX)..word.start].trim_ascii_end();
    before
        .last()
        .is_none_or(|previous| b"=\"'".contains(previous))
}

/// Returns whether `body` starts with a multipart boundary.
pub(super) fn is_form(body: &[u8]) -> bool {
    body.trim_ascii_start().starts_with(b"--")
}

fn model_in_json(body: &[u8]) -> Option<String> {
    let document = Document::scan(body);
    let [model] = document.root().fields(["model"]);
    model.string().map(Into::into)
}

/// Returns the byte range of the `model` field's value if `body` is `multipart/form-data` ([RFC
/// 7578](https://www.rfc-editor.org/rfc/rfc7578#section-4)). The first line gives the boundary, so the `Content-Type`
/// header is not needed.
#[must_use]
pub fn model_in_form(body: &[u8]) -> Option<Range<usize>> {
    const HEADERS_END: &[u8] = b"\r\n\r\n";

    let form = body.trim_ascii_start();
    if !is_form(form) {
        return None;
    }
    let form_start = body.len() - form.len();

    let boundary_bytes = memmem::find(form, b"\r\n")?;
    if boundary_bytes > LINE_BYTES_MAX {
        return None;
    }
    let delimiter = [b"\r\n", &form[..boundary_bytes]].concat();

    let mut part_start = 0;
    for part_end in memmem::find_iter(form, &delimiter) {
        let part = &form[part_start..part_end];
        part_start = part_end;

        if let Some(header_bytes) = memmem::find(part, HEADERS_END)
            && is_model_part(&part[..header_bytes])
        {
            let value_bytes = part.len() - (header_bytes + HEADERS_END.len());
            let value_start = form_start + part_end - value_bytes;
            return Some(value_start..value_start + value_bytes.min(LINE_BYTES_MAX));
        }
    }

    None
}

/// Returns whether the headers of a form part declare it as the `model` field.
fn is_model_part(headers: &[u8]) -> bool {
    headers
        .split(|byte| matches!(byte, b';' | b'\r'))
        .any(|parameter| matches!(parameter.trim_ascii(), b"name=\"model\"" | b"name=model"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(body: &str) -> Option<String> {
        model_name(body.as_bytes())
    }

    #[test]
    fn the_name_is_that_of_the_outer_object() {
        assert_eq!(
            name(r#"{"input": {"model": "x"}, "model": "a\/b"}"#).as_deref(),
            Some("a/b")
        );
        assert_eq!(
            name(r#"{"model": "a", "model": "b"}"#).as_deref(),
            Some("b")
        );
        assert_eq!(
            name(r#"{"model": "a", "top_p": NaN, "input": "cut of"#).as_deref(),
            Some("a")
        );
        for body in [
            "",
            "[]",
            r#"{"model": null}"#,
            r#"{"model": ""}"#,
            r#"{"model": 7}"#,
            r#"{"model": "cut of"#,
            "--",
            "--\r\n",
        ] {
            assert_eq!(name(body), None, "{body}");
        }
    }

    #[test]
    fn a_file_in_a_form_cannot_name_the_model() {
        let part = |head: &str, content: &str| {
            format!("--b\r\nContent-Disposition: form-data; {head}\r\n\r\n{content}\r\n")
        };
        let file = part(
            "name=\"file\"; filename=\"model\"",
            "; name=\"model\"\r\n\r\nx",
        );
        let model = part("name=\"model\"", "whisper");
        assert_eq!(
            name(&format!("{file}{model}--b--\r\n")).as_deref(),
            Some("whisper")
        );
        assert_eq!(name(&format!("{model}{file}")).as_deref(), Some("whisper"));
        assert_eq!(name(&format!("{file}--b--\r\n")), None);
    }
}
