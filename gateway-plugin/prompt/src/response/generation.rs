//! [`Generation`] parses responses of SGLang's native `/generate` API.
//!
//! By default, events are *cumulative*: each one repeats the whole output so far. With
//! `--incremental-streaming-output`, an event has only the new output. See
//! <https://github.com/sgl-project/sglang/blob/v0.5.23/python/sglang/srt/managers/tokenizer_manager.py>.

use memchr::memchr_iter;

use super::EventSummary;
use crate::request::Completion;
use crate::request::json::{Document, Json};

/// The parser state for one response.
#[derive(Debug, Default)]
pub(super) struct Generation {
    /// The latest cumulative event, still undecoded. Decoding every one would be too slow for long outputs.
    cumulative: Vec<u8>,
}

impl Generation {
    /// Reads one event or a whole body, and returns its status and usage. The body for a batch is a list of results,
    /// whose token counts are summed.
    ///
    /// Incremental output is appended to `completion` immediately. Cumulative output is held until [`Self::flush`].
    pub(super) fn read(&mut self, data: &[u8], completion: &mut Completion) -> EventSummary {
        let mut summary = EventSummary::default();
        let document = Document::scan(data);
        let results =
            document
                .root()
                .records(["meta_info", "output_ids", "index", "error", "object"]);

        for (position, (result, [meta, ids, index, error, object])) in results.enumerate() {
            let [prompt, cached, output, finish] = meta.fields([
                "prompt_tokens",
                "cached_tokens",
                "completion_tokens",
                "finish_reason",
            ]);

            // If SGLang's scheduler aborts a request, the finish reason has a status code.
            let [status] = finish.fields(["status_code"]);
            summary.has_error |=
                !error.is_missing() || !status.is_missing() || object.is_any(&["error"]);
            if meta.is_missing() {
                continue;
            }

            add_count(&mut summary.prompt_tokens, prompt);
            add_count(&mut summary.cached_tokens, cached);
            add_count(&mut summary.output_tokens, output);
            summary.has_begun = !summary.has_error;
            summary.has_output = summary.has_begun;

            // Collect only the first sequence, because a conversation continues with a single response.
            if position > 0 || index.number().is_some_and(|index| index > 0.0) {
                continue;
            }

            // An event is incremental if it has fewer token IDs than were generated so far.
            let id_count = memchr_iter(b',', ids.bytes()).count() + usize::from(!ids.is_empty());
            if output.number().is_some_and(|total| total > id_count as f64) && !ids.is_missing() {
                self.flush(completion);
                append(result, completion);
            } else {
                result.bytes().clone_into(&mut self.cumulative);
            }
        }
        summary
    }

    /// Appends the held cumulative event, if any, to `completion`.
    pub(super) fn flush(&mut self, completion: &mut Completion) {
        if self.cumulative.is_empty() {
            return;
        }

        let event = std::mem::take(&mut self.cumulative);
        append(Document::scan(&event).root(), completion);
    }
}

/// Adds `count` to `sum` if it is a number.
fn add_count(sum: &mut Option<u64>, count: Json<'_>) {
    if let Some(count) = count.number() {
        *sum = Some(sum.unwrap_or(0).saturating_add(count as u64));
    }
}

/// Decodes one result, and appends its text and token IDs to `completion`.
fn append(result: Json<'_>, completion: &mut Completion) {
    let [text, ids, meta] = result.fields(["text", "output_ids", "meta_info"]);

    // An engine without a tokenizer sends no text.
    completion.push_content(&serde_json::from_slice::<String>(text.bytes()).unwrap_or_default());
    completion.push_token_ids(&serde_json::from_slice::<Vec<u32>>(ids.bytes()).unwrap_or_default());

    let [finish] = meta.fields(["finish_reason"]);
    if !finish.is_missing() {
        completion.finish();
    }
}
