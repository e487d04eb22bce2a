//! Reads request logs: JSON records with OpenAI-style request bodies, or with LiteLLM's standard logging payload.
//!
//! Logs have no standard layout, so each value is looked up in several places. LiteLLM's layout is described in its
//! [logging specification](https://docs.litellm.ai/docs/proxy/logging_spec).

mod prompt;
#[cfg(test)]
pub(super) mod tests;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

use self::prompt::{CUT_MARKER, Prompt, is_empty};
use crate::workload::generate::TOKENS_MAX;
use crate::workload::timestamp::{Timestamp, UNITS};
use crate::workload::trace::entry::{
    Completeness, Content, Continuation, Entry, LoggedOutput, Session, TEMPLATE_TOKENS, Text,
};
use crate::workload::trace::prefix_tree::{PrefixTree, ROOT};
use crate::workload::trace::skipped::{SkipReason, parse_json};

/// The fields that can hold the time. Start times come first, because a line is usually written when its request ends.
const TIME_FIELDS: [&str; 13] = [
    "startTime",
    "start_time",
    "started_at",
    "timestamp_ms",
    "timestamp",
    "@timestamp",
    "time",
    "ts",
    "created_at",
    "created",
    "timestamp_s",
    "timestamp_us",
    "timestamp_days",
];
/// Fields that can wrap the request.
const REQUEST_WRAPPERS: [&str; 6] = [
    "body",
    "request",
    "request_body",
    "payload",
    "proxy_server_request",
    "standard_logging_object",
];
/// How many wrappers can be nested, as in `request.body`.
const WRAPPERS_MAX: usize = 3;
/// The endings of URL paths and LiteLLM call types that generate text.
const GENERATION_CALLS: [&str; 7] = [
    "completion",
    "completions",
    "responses",
    "messages",
    "generate",
    "generate_content",
    "generate_content_stream",
];
/// The maximum number of sequences per line, counting batched prompts and `n`.
const SEQUENCES_MAX: u64 = 4_096;

/// Interprets a record, and adds its prompts to `tree`.
pub(super) fn parse(
    record: &[u8],
    line_number: usize,
    tree: &mut PrefixTree,
) -> Result<Entry, SkipReason> {
    let line = Line::new(parse_json(record)?);
    line.check_is_replayable()?;

    let mut header = Prompt::new(line_number);
    header.add_header(line.parameters());
    let mut prompts = line.prompts(line_number)?;
    let time = line.time()?;

    let choices = count(&line.parameters()["n"]).unwrap_or(1);
    let sequences = choices.saturating_mul(prompts.len() as u64);
    let output = line.output(sequences);

    // Usage is a total over all prompts in a batch, so it does not give their lengths.
    let prompt_tokens = line.prompt_tokens().filter(|_| prompts.len() == 1);
    if sequences > SEQUENCES_MAX
        || prompt_tokens.is_some_and(|tokens| tokens > TOKENS_MAX)
        || prompts
            .iter()
            .any(|prompt| prompt.estimated_tokens() > TOKENS_MAX as f64)
        || matches!(output, LoggedOutput::Exact(tokens) if tokens > TOKENS_MAX)
    {
        return Err(SkipReason::TooLarge);
    }

    let continuation = text(&line.parameters()["previous_response_id"]).map(|id| Continuation {
        response_id: hash_response_id(id),
        pieces: std::mem::take(&mut prompts[0].pieces),
    });
    let header_tip = tree.insert(ROOT, &header.pieces);
    let tips: Vec<_> = prompts
        .iter()
        .map(|prompt| tree.insert(header_tip, &prompt.pieces))
        .collect();

    // A continuation's token count includes a history that its line does not repeat.
    let tokens_max = header.tokens_max + prompts[0].tokens_max + TEMPLATE_TOKENS as f64;
    let is_too_short =
        continuation.is_none() && prompt_tokens.is_some_and(|tokens| tokens as f64 > tokens_max);
    let completeness = if is_too_short || header.is_incomplete || prompts[0].is_incomplete {
        Completeness::Partial
    } else {
        Completeness::Complete
    };

    let metadata = line.field("metadata");
    let tenant =
        text(&metadata["user_api_key_team_id"]).or_else(|| text(&metadata["user_api_key_hash"]));
    let model = text(line.field("model_group")).or_else(|| text(line.field("model")));
    let session = line.transcript().map(|(id, _)| xxh3_64(id.as_bytes()));

    Ok(Entry {
        line_number,
        time,
        model: model.map(Into::into),
        tenant: tenant.map(|name| xxh3_64(name.as_bytes())),
        session: session.map_or(Session::Unknown, Session::Conversation),
        prompt_tokens,
        output,
        content: Content::Text(Text {
            tips: tips.repeat(choices as usize).into(),
            continuation: continuation.map(Box::new),
            response_id: text(&line.response_body()["id"]).map(hash_response_id),
            has_media: prompts[0].has_media,
            completeness,
        }),
    })
}

/// Returns whether an object has a prompt of its own.
pub(super) fn has_prompt(object: &Value) -> bool {
    let fields = ["messages", "prompt", "input"];
    fields.iter().any(|name| !is_empty(&object[name]))
}

/// A line's JSON objects. Each list goes from the outermost wrapper to the body, and is never empty.
struct Line {
    request: Vec<Value>,
    response: Vec<Value>,
}

impl Line {
    fn new(line: Value) -> Self {
        let mut request = unwrap_layers(line, &REQUEST_WRAPPERS);
        let response = request
            .iter_mut()
            .find_map(|layer| take_field(layer, &["response", "response_body"]));
        Self {
            request,
            response: unwrap_layers(response.unwrap_or_default(), &["body"]),
        }
    }

    /// Returns the innermost non-empty value of a request field, or null.
    fn field(&self, name: &str) -> &Value {
        self.request
            .iter()
            .map(|layer| &layer[name])
            .rfind(|value| !is_empty(value))
            .unwrap_or(&Value::Null)
    }

    /// Returns the object that has parameters such as `tools` and `max_tokens`.
    fn parameters(&self) -> &Value {
        let body = self.request.iter().rfind(|layer| has_prompt(layer));
        let body = body.unwrap_or(&self.request[0]);
        body.get("model_parameters").unwrap_or(body)
    }

    fn response_body(&self) -> &Value {
        &self.response[self.response.len() - 1]
    }

    /// Returns the first valid timestamp.
    fn time(&self) -> Result<Timestamp, SkipReason> {
        let mut reason = SkipReason::NoTimestamp;
        for layer in self.request.iter().chain(&self.response) {
            for field in TIME_FIELDS.iter().filter(|field| !layer[field].is_null()) {
                let suffix = field.strip_prefix("timestamp_");
                let unit = UNITS.iter().find(|(name, _)| Some(*name) == suffix);
                let unit_us = unit.map(|(_, us)| *us);

                let time = match layer[field].as_f64() {
                    Some(number) => Timestamp::from_number(number, unit_us),
                    None => text(&layer[field]).and_then(|text| Timestamp::parse(text, unit_us)),
                };
                match time {
                    Some(time) => return Ok(time),
                    None => reason = SkipReason::InvalidTimestamp,
                }
            }
        }
        Err(reason)
    }

    /// Returns the session ID and the output of a plain-text transcript, as in LMCache's logs. Its `input` does not show
    /// where a turn ends, so only the ID can link the turns.
    fn transcript(&self) -> Option<(&str, &str)> {
        let line = &self.request[0];
        if !line["input"].is_string() || !line["timestamp"].is_number() {
            return None;
        }
        Some((text(&line["session_id"])?, line["output"].as_str()?))
    }

    /// Rejects calls for which no engine generated text.
    fn check_is_replayable(&self) -> Result<(), SkipReason> {
        if self.request.iter().chain(&self.response).any(has_failed) {
            return Err(SkipReason::Failed);
        }

        let cache_hit = self.field("cache_hit");
        if cache_hit == true || cache_hit == "True" {
            return Err(SkipReason::CacheHit);
        }
        if !self.is_generation() {
            return Err(SkipReason::NotGeneration);
        }
        Ok(())
    }

    /// Returns the request's URL paths, without their queries.
    fn paths(&self) -> impl Iterator<Item = &str> {
        ["path", "url", "endpoint"]
            .iter()
            .filter_map(|name| text(self.field(name))?.split('?').next())
            .map(|path| path.trim_end_matches('/'))
    }

    /// Returns whether the request went to a path such as `/health`.
    fn is_other_path(&self) -> bool {
        self.paths().next().is_some() && !self.paths().any(is_generation_call)
    }

    fn is_generation(&self) -> bool {
        // A base URL or a custom route says nothing about the call.
        let api_path = self
            .paths()
            .find(|path| path.contains("/v1/") || path.ends_with("embeddings"));
        if let Some(call) = text(self.field("call_type")).or(api_path) {
            return is_generation_call(call);
        }

        // The Embeddings and Responses APIs both call their prompt `input`.
        let input = self.field("input");
        let looks_like_embedding = input.get(0).is_some_and(|item| !item.is_object())
            || !self.field("encoding_format").is_null()
            || !self.field("dimensions").is_null()
            || self.response_body()["data"].is_array()
            || text(self.field("model"))
                .is_some_and(|model| model.to_lowercase().contains("embed"));
        input.is_null() || !looks_like_embedding
    }

    /// Returns the request's prompts, without the header. Only the Completions API can have more than one.
    fn prompts(&self, line_number: usize) -> Result<Vec<Prompt>, SkipReason> {
        let messages = self.field("messages");
        let input = self.field("input");
        let call_type = text(self.field("call_type"));

        // LiteLLM logs a completion prompt as a user message.
        if call_type.is_some_and(|call| call.ends_with("text_completion")) && !messages.is_null() {
            let prompt = messages[0].get("content").unwrap_or(messages);
            return plain_prompts(prompt, line_number);
        }

        // LiteLLM replaces the list with a string when it truncates or redacts it.
        let is_flattened = text(messages).is_some_and(|text| {
            call_type.is_some() || text.ends_with(CUT_MARKER) || self.prompt_tokens().is_some()
        });

        let mut prompt = Prompt::new(line_number);
        if messages[0].is_object() || is_flattened {
            prompt.add_messages(messages);
        } else if input[0].is_object() || input.is_string() {
            prompt.add_messages(input);
        } else if !self.field("prompt").is_null() {
            return plain_prompts(self.field("prompt"), line_number);
        } else if messages.is_null() && self.prompt_tokens().is_some() {
            prompt.add_missing();
        } else if self.field("method") == "GET"
            || self.is_other_path()
            || self.request[0]["input"] == ""
        {
            return Err(SkipReason::NotGeneration);
        } else {
            return Err(SkipReason::NoPrompt);
        }
        Ok(vec![prompt])
    }

    /// Returns a token count from a `usage` object or from the line itself.
    fn usage(&self, name: &str) -> Option<u64> {
        let mut layers = self.request.iter().chain(&self.response);
        layers.find_map(|layer| count(&layer["usage"][name]).or_else(|| count(&layer[name])))
    }

    fn prompt_tokens(&self) -> Option<u64> {
        // Anthropic's `input_tokens` excludes cached tokens.
        let parts = [
            "input_tokens",
            "cache_read_input_tokens",
            "cache_creation_input_tokens",
        ];
        self.usage("prompt_tokens").or_else(|| {
            parts
                .iter()
                .filter_map(|name| self.usage(name))
                .reduce(u64::saturating_add)
        })
    }

    fn output(&self, sequences: u64) -> LoggedOutput {
        if let Some(tokens) = self
            .usage("completion_tokens")
            .or_else(|| self.usage("output_tokens"))
        {
            return LoggedOutput::Exact(tokens.div_ceil(sequences));
        }
        if let Some(tokens) = estimate_response_tokens(self.response_body()) {
            return LoggedOutput::Text(tokens);
        }

        let parameters = self.parameters();
        let limit = ["max_completion_tokens", "max_output_tokens", "max_tokens"]
            .iter()
            .find_map(|name| count(&parameters[name]));
        match limit {
            Some(tokens) if parameters["ignore_eos"] == true => LoggedOutput::Exact(tokens),
            Some(tokens) => LoggedOutput::AtMost(tokens),
            None => self
                .transcript()
                .map_or(LoggedOutput::Unknown, |(_, output)| {
                    LoggedOutput::Text(covey_engine::tokens_in(output.len()).into())
                }),
        }
    }
}

/// Splits a value into its nested wrappers, from the outside in.
fn unwrap_layers(mut value: Value, wrappers: &[&str]) -> Vec<Value> {
    let mut layers = Vec::new();
    while layers.len() < WRAPPERS_MAX
        && let Some(inner) = wrappers
            .iter()
            .filter_map(|name| take_field(&mut value, &[name]))
            .find(Value::is_object)
    {
        layers.push(std::mem::replace(&mut value, inner));
    }
    layers.push(value);
    layers
}

/// Takes the first non-empty field. A string that contains a JSON object is parsed, because proxies log bodies as text.
fn take_field(object: &mut Value, names: &[&str]) -> Option<Value> {
    let name = names.iter().find(|name| !is_empty(&object[name]))?;
    let value = object[name].take();
    let parsed = value
        .as_str()
        .and_then(|text| serde_json::from_str(text).ok());
    Some(parsed.map_or(value, Value::Object))
}

fn is_generation_call(call: &str) -> bool {
    GENERATION_CALLS.iter().any(|ending| call.ends_with(ending))
}

fn has_failed(layer: &Value) -> bool {
    let is_error_status = |status: &Value| {
        count(status).is_some_and(|code| code >= 400)
            || matches!(status.as_str(), Some("failure" | "failed" | "error"))
    };
    let has_error = !is_empty(&layer["error"]) && layer["error"] != false;
    has_error || is_error_status(&layer["status"]) || is_error_status(&layer["status_code"])
}

/// Parses the Completions API's `prompt`: a string, a list of token IDs, or a list of either.
fn plain_prompts(value: &Value, line_number: usize) -> Result<Vec<Prompt>, SkipReason> {
    let batch = match value.as_array() {
        Some(items) if items.first().is_some_and(|item| !item.is_number()) => &items[..],
        _ => std::slice::from_ref(value),
    };
    if batch.len() as u64 > SEQUENCES_MAX {
        return Err(SkipReason::TooLarge);
    }

    let mut prompts = Vec::new();
    for item in batch {
        if !item.is_string() && !item[0].is_u64() {
            return Err(SkipReason::NoPrompt);
        }
        let mut prompt = Prompt::new(line_number);
        prompt.add_plain(item);
        prompts.push(prompt);
    }
    Ok(prompts)
}

/// Estimates the length of a response's first choice, unless its text is missing or incomplete.
fn estimate_response_tokens(response: &Value) -> Option<f64> {
    let choice = &response["choices"][0];
    let content = match response.as_str() {
        // A raw event stream consists mostly of framing.
        Some(text) if text.starts_with("data:") || text.starts_with("event:") => return None,
        Some(_) => response,
        None => [
            &choice["message"],
            &choice["text"],
            &response["output"],
            &response["content"],
        ]
        .into_iter()
        .find(|value| !is_empty(value))?,
    };

    let mut reply = Prompt::default();
    reply.add_messages(content);
    (!reply.is_incomplete).then(|| reply.estimated_tokens())
}

/// Hashes the engine's ID for a response. LiteLLM wraps that ID in Base64 in responses, but not in requests.
fn hash_response_id(id: &str) -> u64 {
    if let Some(encoded) = id.strip_prefix("resp_")
        && let Ok(decoded) = BASE64_STANDARD.decode(encoded)
        && let Ok(decoded) = str::from_utf8(&decoded)
        && let Some((_, engine_id)) = decoded.split_once(";response_id:")
    {
        return xxh3_64(engine_id.as_bytes());
    }
    xxh3_64(id.as_bytes())
}

/// Reads a positive number, which may be quoted. Loggers write zero if they do not know a count.
fn count(value: &Value) -> Option<u64> {
    let number = value.as_f64().or_else(|| value.as_str()?.parse().ok())?;
    (number >= 1.0).then_some(number as u64)
}

fn text(value: &Value) -> Option<&str> {
    value.as_str().filter(|text| !text.is_empty())
}
