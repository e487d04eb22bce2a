//! [`Reply`]: turns engine events into a response in vLLM's format, either one JSON object or server-sent events.
//!
//! The response text is known in advance. The engine's events only determine when each part is sent.

use std::fmt::Write as _;
use std::io;
use std::time::{SystemTime, UNIX_EPOCH};

use axum::body::{Body, Bytes};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use covey_engine::Event;
use futures_util::stream;
use serde_json::{Value, json};

use super::completion::Completion;
use super::driver::RequestHandle;
use super::error::ApiError;
use super::outcome::Outcome;
use super::route::Route;
use super::{messages_api, responses_api};

/// A response that is being generated. Dropping it cancels the request.
pub(super) struct Reply {
    request: Completion,
    handle: RequestHandle,
    id: String,
    created: u64,
    model: String,
    fingerprint: String,
    cached_tokens: u32,
    omits_cached_tokens: bool,
    /// How much of the response text was already streamed.
    sent_bytes: usize,
    /// How many token IDs were already sent.
    sent_ids: usize,
    /// How many events of the Messages or Responses API were already sent.
    sent_events: usize,
    has_ended: bool,
}

impl Reply {
    /// Prepares the response to a submitted request. `fingerprint` identifies the worker to the client.
    pub(super) fn new(
        request: Completion,
        handle: RequestHandle,
        model: &str,
        fingerprint: &str,
        omits_cached_tokens: bool,
    ) -> Self {
        let id_prefix = match request.route {
            Route::Chat => "chatcmpl",
            Route::Text => "cmpl",
            Route::Messages => "msg",
            Route::Responses => "resp",
        };

        Self {
            id: format!("{id_prefix}-{fingerprint}-{}", handle.unique_id()),
            created: SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .map_or(0, |since| since.as_secs()),
            model: model.to_owned(),
            fingerprint: fingerprint.to_owned(),
            cached_tokens: 0,
            omits_cached_tokens,
            sent_bytes: 0,
            sent_ids: 0,
            sent_events: 0,
            has_ended: false,
            request,
            handle,
        }
    }

    pub(super) const fn is_streaming(&self) -> bool {
        self.request.stream
    }

    /// Waits for the request to finish, and returns the non-streaming response body.
    ///
    /// # Errors
    /// Status 500 if the engine restarts in the meantime.
    pub(super) async fn into_json(mut self) -> Result<Value, ApiError> {
        loop {
            match self.handle.next().await {
                Some(Event::Finished { .. }) => break,
                Some(Event::Admitted { cached_tokens, .. }) => self.cached_tokens = cached_tokens,
                Some(Event::Token { .. } | Event::Preempted { .. }) => {}
                None => {
                    let message = "the engine restarted before the response was complete: send the request again";
                    return Err(ApiError::internal(message));
                }
            }
        }

        let text = &self.request.response.text;
        let (object, choice) = match self.request.route {
            Route::Chat => {
                let message = json!({"role": "assistant", "content": text, "tool_calls": []});
                ("chat.completion", json!({"index": 0, "message": message}))
            }
            Route::Text => ("text_completion", json!({"index": 0, "text": text})),
            Route::Messages => return Ok(messages_api::body(&self.outcome())),
            Route::Responses => return Ok(responses_api::body(&self.outcome())),
        };
        let choice = self.with_token_ids(choice, self.request.job.output_tokens());
        let choice = with_finish_reason(choice, Some(self.request.response.finish_reason));

        let mut body = self.envelope(object, &[choice]);
        body["usage"] = self.usage();
        Ok(body)
    }

    /// Returns a stream with one event for each token event of the driver.
    pub(super) fn into_stream(self) -> Response {
        let events = stream::unfold(self, |mut reply| async {
            let bytes = reply.next_events().await?;
            Some((bytes, reply))
        });

        let headers = [(CONTENT_TYPE, "text/event-stream; charset=utf-8")];
        (headers, Body::from_stream(events)).into_response()
    }

    /// Waits until there are more server-sent events to write. Returns `None` at the end of the stream, or an error if
    /// the engine restarted mid-response.
    async fn next_events(&mut self) -> Option<io::Result<Bytes>> {
        while !self.has_ended {
            let text = match self.handle.next().await {
                Some(Event::Token { emitted, .. }) => self.token_events(emitted),
                Some(Event::Finished { .. }) => {
                    self.has_ended = true;
                    self.final_events()
                }
                Some(Event::Admitted { cached_tokens, .. }) => {
                    self.cached_tokens = cached_tokens;
                    continue;
                }
                Some(Event::Preempted { .. }) => continue,
                None => {
                    self.has_ended = true;
                    return Some(Err(io::Error::other("the engine restarted")));
                }
            };

            if !text.is_empty() {
                return Some(Ok(Bytes::from(text)));
            }
        }
        None
    }

    /// Returns the unsent text for the first `emitted` tokens. The text is spread evenly over the tokens without
    /// splitting characters, so a piece can be empty.
    fn take_text(&mut self, emitted: u32) -> String {
        let text = &self.request.response.text;
        let output_tokens = u64::from(self.request.job.output_tokens());
        let end = text.len() as u64 * u64::from(emitted) / output_tokens;
        let end = text.floor_char_boundary(end as usize);

        let piece = text[self.sent_bytes..end].to_owned();
        self.sent_bytes = end;
        piece
    }

    /// Returns the events for output token number `emitted`, counting from 1.
    fn token_events(&mut self, emitted: u32) -> String {
        let mut text = String::new();
        if emitted == 1 {
            text = self.opening_events();
        }

        let piece = self.take_text(emitted);
        if piece.is_empty() && !self.request.returns_ids {
            return text;
        }

        let choice = match self.request.route {
            Route::Chat => json!({"index": 0, "delta": {"content": piece}}),
            Route::Text => json!({"index": 0, "text": piece}),
            Route::Messages => return text + &self.named(vec![messages_api::text_event(&piece)]),
            Route::Responses => {
                let event = responses_api::text_event(&self.outcome(), &piece);
                return text + &self.named(vec![event]);
            }
        };
        let choice = self.with_token_ids(choice, emitted);
        text + &self.chunk(choice, None)
    }

    /// Returns the events that precede the first text.
    fn opening_events(&mut self) -> String {
        match self.request.route {
            Route::Chat => {
                let choice = json!({"index": 0, "delta": {"role": "assistant", "content": ""}});
                self.chunk(choice, None)
            }
            Route::Text => String::new(),
            Route::Messages => self.named(messages_api::opening_events(&self.outcome())),
            Route::Responses => self.named(responses_api::opening_events(&self.outcome())),
        }
    }

    /// Returns the events that end a stream: any unsent text, the finish reason, the usage if requested, and `[DONE]`.
    fn final_events(&mut self) -> String {
        let mut text = String::new();
        if self.sent_bytes < self.request.response.text.len() {
            text = self.token_events(self.request.job.output_tokens());
        }

        let choice = match self.request.route {
            Route::Chat => json!({"index": 0, "delta": {}}),
            Route::Text => json!({"index": 0, "text": ""}),
            Route::Messages => {
                return text + &self.named(messages_api::closing_events(&self.outcome()));
            }
            Route::Responses => {
                return text + &self.named(responses_api::closing_events(&self.outcome()));
            }
        };
        let choice = self.with_token_ids(choice, self.request.job.output_tokens());
        text.push_str(&self.chunk(choice, Some(self.request.response.finish_reason)));

        if self.request.include_usage {
            let mut usage = self.envelope(self.chunk_object(), &[]);
            usage["usage"] = self.usage();
            text.push_str(&format!("data: {usage}\n\n"));
        }
        text + "data: [DONE]\n\n"
    }

    fn chunk_object(&self) -> &'static str {
        if self.request.route == Route::Chat {
            "chat.completion.chunk"
        } else {
            "text_completion"
        }
    }

    fn outcome(&self) -> Outcome<'_> {
        let request = &self.request;
        Outcome {
            id: &self.id,
            created: self.created,
            model: &self.model,
            text: &request.response.text,
            is_truncated: request.tokens_max.is_some()
                && request.response.finish_reason == "length",
            prompt_tokens: request.job.prompt_tokens(),
            cached_tokens: (!self.omits_cached_tokens).then_some(self.cached_tokens),
            output_tokens: request.job.output_tokens(),
        }
    }

    /// Formats events of the Messages or Responses API, which are named after their `type`.
    fn named(&mut self, events: Vec<Value>) -> String {
        let mut text = String::new();
        for mut event in events {
            if self.request.route == Route::Responses {
                event["sequence_number"] = self.sent_events.into();
            }
            self.sent_events += 1;

            let name = event["type"].as_str().unwrap_or_default();
            let _ = write!(text, "event: {name}\ndata: {event}\n\n");
        }
        text
    }

    /// Formats a choice as one server-sent event.
    fn chunk(&self, choice: Value, finish_reason: Option<&str>) -> String {
        format!(
            "data: {}\n\n",
            self.envelope(
                self.chunk_object(),
                &[with_finish_reason(choice, finish_reason)]
            )
        )
    }

    /// Adds the unsent IDs among the first `emitted` output tokens to `choice`, if the client wants token IDs.
    fn with_token_ids(&mut self, mut choice: Value, emitted: u32) -> Value {
        if self.request.returns_ids {
            choice["token_ids"] =
                json!(self.request.job.response()[self.sent_ids..emitted as usize]);
            self.sent_ids = emitted as usize;
        }
        choice
    }

    /// Wraps `choices` in the fields that every response and stream chunk has.
    fn envelope(&self, object: &str, choices: &[Value]) -> Value {
        json!({
            "id": self.id,
            "object": object,
            "created": self.created,
            "model": self.model,
            "choices": choices,
            "system_fingerprint": self.fingerprint,
        })
    }

    fn usage(&self) -> Value {
        let prompt = self.request.job.prompt_tokens();
        let output = self.request.job.output_tokens();
        let details = if self.omits_cached_tokens {
            Value::Null
        } else {
            json!({"cached_tokens": self.cached_tokens})
        };

        json!({
            "prompt_tokens": prompt,
            "total_tokens": prompt + output,
            "completion_tokens": output,
            "prompt_tokens_details": details,
        })
    }
}

fn with_finish_reason(mut choice: Value, reason: Option<&str>) -> Value {
    choice["logprobs"] = Value::Null;
    choice["finish_reason"] = json!(reason);
    choice["stop_reason"] = Value::Null;
    choice
}

/// Returns the response body for vLLM's `/render` routes, which some routers call to tokenize a prompt.
pub(super) fn render_body(request: &Completion, model: &str) -> Value {
    let tokenized = json!({
        "request_id": format!("render-{model}"),
        "model": model,
        "token_ids": request.job.prompt(),
        "features": null,
        "sampling_params": {"max_tokens": request.job.output_tokens()},
        "stream": request.stream,
        "stream_options": null,
        "cache_salt": null,
        "priority": 0,
    });

    // The text completions API accepts batches, so its result is a list.
    if request.route == Route::Text {
        json!([tokenized])
    } else {
        tokenized
    }
}
