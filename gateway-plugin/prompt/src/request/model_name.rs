//! Finds the name of the model in the body of any API: JSON, or a multipart form such as that of transcriptions.
//!
//! The body can be incomplete or invalid after the name.

use std::ops::Range;

use memchr::memmem;

use super::json::Document;

/// Maximum size of the first line of a form, and of a model's name in it. A boundary has at most 70 characters.
const LINE_BYTES_MAX: usize = 1024;

/// Returns the field `model`; `None` if it is missing, empty or not a text.
#[must_use]
pub fn model_name(body: &[u8]) -> Option<String> {
    let name = if is_form(body) {
        model_in_form(body).and_then(|range| String::from_utf8(body[range].to_vec()).ok())
    } else {
        in_json(body)
    };
    name.filter(|name| !name.is_empty())
}

/// Returns whether a parser of forms could find another field `model` than [`model_in_form`] does.
#[must_use]
pub fn may_name_several_models(form: &[u8]) -> bool {
    let is_value = |at: &usize| {
        form[at.saturating_sub(LINE_BYTES_MAX)..*at]
            .trim_ascii_end()
            .last()
            .is_none_or(|it| b"=\"'".contains(it))
    };
    let is_whole = |at: &usize| form.get(at + 5).is_some_and(|it| b"\"; \t\r".contains(it));
    memmem::find_iter(form, b"model")
        .filter(is_whole)
        .filter(is_value)
        .count()
        > usize::from(model_in_form(form).is_some())
}

pub(super) fn is_form(body: &[u8]) -> bool {
    body.trim_ascii_start().starts_with(b"--")
}

fn in_json(body: &[u8]) -> Option<String> {
    let document = Document::of(body);
    let [model] = document.root().fields(["model"]);
    model.string().map(Into::into)
}

/// Returns the position of the field `model` if the body is `multipart/form-data`
/// ([RFC 7578](https://www.rfc-editor.org/rfc/rfc7578#section-4)). Its first line is the delimiter, so the request's
/// header is not needed.
#[must_use]
pub fn model_in_form(whole: &[u8]) -> Option<Range<usize>> {
    let body = Some(whole.trim_ascii_start()).filter(|body| is_form(body))?;
    let line_bytes = memmem::find(body, b"\r\n").filter(|bytes| *bytes <= LINE_BYTES_MAX)?;
    let delimiter = [b"\r\n", &body[..line_bytes]].concat();
    let mut start = 0;
    for end in memmem::find_iter(body, &delimiter) {
        let part = &body[std::mem::replace(&mut start, end)..end];
        let Some(head_bytes) = memmem::find(part, b"\r\n\r\n") else {
            continue;
        };
        if part[..head_bytes]
            .split(|byte| matches!(byte, b';' | b'\r'))
            .any(|parameter| matches!(parameter.trim_ascii(), b"name=\"model\"" | b"name=model"))
        {
            let name_bytes = part.len() - (head_bytes + 4);
            let at = whole.len() - body.len() + end - name_bytes;
            return Some(at..at + name_bytes.min(LINE_BYTES_MAX));
        }
    }
    None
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
