//! [`Generation`]: events and bodies of SGLang's native API.
//!
//! By default, each event repeats the whole output. With `--incremental-streaming-output`, it has only the new part:
//! <https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/managers/tokenizer_manager.py>.

use memchr::memchr_iter;

use super::Part;
use crate::request::Answer;
use crate::request::json::{Document, Json};

/// Reader of a response.
#[derive(Debug, Default)]
pub(super) struct Generation {
    /// The last event with the whole output. Decoding each of them would take too long for long outputs.
    cumulative: Vec<u8>,
}

impl Generation {
    /// Reads an event or a body. The body of a batch is a list, whose token counts are added.
    pub(super) fn read(&mut self, data: &[u8], answer: &mut Answer) -> Part {
        let mut part = Part::default();
        let document = Document::of(data);
        let results =
            document
                .root()
                .records(["meta_info", "output_ids", "index", "error", "object"]);
        for (position, (whole, [meta, ids, index, error, object])) in results.enumerate() {
            let [prompt, cached, output, finish] = meta.fields([
                "prompt_tokens",
                "cached_tokens",
                "completion_tokens",
                "finish_reason",
            ]);
            // The scheduler reports a request that it has aborted with a status.
            let [status] = finish.fields(["status_code"]);
            part.has_error |=
                !error.is_missing() || !status.is_missing() || object.is_any(&["error"]);
            if meta.is_missing() {
                continue;
            }
            add(&mut part.prompt_tokens, prompt);
            add(&mut part.cached_tokens, cached);
            add(&mut part.output_tokens, output);
            part.has_begun = !part.has_error;
            part.has_output = part.has_begun;
            // The next turn of a conversation contains one response.
            if position > 0 || index.number().is_some_and(|index| index > 0.0) {
                continue;
            }
            let id_count = memchr_iter(b',', ids.bytes()).count() + usize::from(!ids.is_empty());
            if output.number().is_some_and(|all| all > id_count as f64) && !ids.is_missing() {
                self.flush(answer);
                append(whole, answer);
            } else {
                whole.bytes().clone_into(&mut self.cumulative);
            }
        }
        part
    }

    /// Adds the last event with the whole output to `answer`.
    pub(super) fn flush(&mut self, answer: &mut Answer) {
        if !self.cumulative.is_empty() {
            append(
                Document::of(&std::mem::take(&mut self.cumulative)).root(),
                answer,
            );
        }
    }
}

fn add(sum: &mut Option<u64>, count: Json<'_>) {
    if let Some(count) = count.number() {
        *sum = Some(sum.unwrap_or(0).saturating_add(count as u64));
    }
}

fn append(result: Json<'_>, answer: &mut Answer) {
    let [text, ids, meta] = result.fields(["text", "output_ids", "meta_info"]);
    // An engine without a tokenizer sends no text.
    answer.content(&serde_json::from_slice::<String>(text.bytes()).unwrap_or_default());
    answer.token_ids(&serde_json::from_slice::<Vec<u32>>(ids.bytes()).unwrap_or_default());
    let [finish] = meta.fields(["finish_reason"]);
    if !finish.is_missing() {
        answer.finish();
    }
}
