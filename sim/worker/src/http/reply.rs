//! Responses in vLLM's format: one JSON object, or server-sent events.

use std::io;
use std::time::{SystemTime, UNIX_EPOCH};

use axum::body::{Body, Bytes};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use serde_json::{Value, json};

use super::completion::Completion;
use super::error::ApiError;
use super::host::Ticket;
use super::route::Route;
use covey_engine::Event;

/// A response that is being generated. Dropping it cancels the request.
pub(super) struct Reply {
    request: Completion,
    ticket: Ticket,
    id: String,
    created: u64,
    model: String,
    fingerprint: String,
    cached_tokens: u32,
    /// Number of bytes of the text that were sent.
    sent_bytes: usize,
    /// Number of token IDs that were sent.
    sent_ids: usize,
    has_ended: bool,
}

impl Reply {
    pub(super) fn new(request: Completion, ticket: Ticket, model: &str, fingerprint: &str) -> Self {
        let kind = match request.route {
            Route::Chat => "chatcmpl",
            Route::Text => "cmpl",
        };
        Self {
            id: format!("{kind}-{fingerprint}-{}", ticket.unique_id()),
            created: SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .map_or(0, |since| since.as_secs()),
            model: model.to_owned(),
            fingerprint: fingerprint.to_owned(),
            cached_tokens: 0,
            sent_bytes: 0,
            sent_ids: 0,
            has_ended: false,
            request,
            ticket,
        }
    }

    pub(super) const fn streams(&self) -> bool {
        self.request.stream
    }

    /// Waits for the end and returns the body of a non-streaming response.
    ///
    /// # Errors
    /// If the engine restarted before.
    pub(super) async fn body(mut self) -> Result<Value, ApiError> {
        loop {
            match self.ticket.next().await {
                Some(Event::Finished { .. }) => break,
                Some(Event::Admitted { cached_tokens, .. }) => self.cached_tokens = cached_tokens,
                Some(Event::Token { .. } | Event::Preempted { .. }) => {}
                None => {
                    let message = "the engine restarted before the response was complete: send the request again";
                    return Err(ApiError::new(
                        StatusCode::INTERNAL_SERVER_ERROR,
                        None,
                        message,
                    ));
                }
            }
        }
        let text = &self.request.answer.text;
        let (object, choice) = match self.request.route {
            Route::Chat => {
                let message = json!({"role": "assistant", "content": text, "tool_calls": []});
                ("chat.completion", json!({"index": 0, "message": message}))
            }
            Route::Text => ("text_completion", json!({"index": 0, "text": text})),
        };
        let choice = self.with_ids(choice, self.request.job.output_tokens());
        let mut body = self.envelope(
            object,
            &[finished(choice, Some(self.request.answer.finish_reason))],
        );
        body["usage"] = self.usage();
        Ok(body)
    }

    /// Returns a stream with one event per token.
    pub(super) fn stream(self) -> Response {
        let events = stream::unfold(self, |mut reply| async {
            let bytes = reply.next_events().await?;
            Some((bytes, reply))
        });
        (
            [(CONTENT_TYPE, "text/event-stream; charset=utf-8")],
            Body::from_stream(events),
        )
            .into_response()
    }

    /// Returns the next server-sent events; `None` after the last one, and an error if the engine restarted before.
    async fn next_events(&mut self) -> Option<io::Result<Bytes>> {
        while !self.has_ended {
            let text = match self.ticket.next().await {
                Some(Event::Token { emitted, .. }) => self.token(emitted),
                Some(Event::Finished { .. }) => {
                    self.has_ended = true;
                    self.end()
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

    /// Returns the events for a generated token. A chat starts with an event that contains only the role.
    fn token(&mut self, emitted: u32) -> String {
        let answer = &self.request.answer.text;
        let end =
            answer.len() as u64 * u64::from(emitted) / u64::from(self.request.job.output_tokens());
        let end = answer.floor_char_boundary(end as usize);
        let piece = answer[self.sent_bytes..end].to_owned();
        self.sent_bytes = end;
        let mut text = String::new();
        if emitted == 1 && self.request.route == Route::Chat {
            text = self.chunk(
                json!({"index": 0, "delta": {"role": "assistant", "content": ""}}),
                None,
            );
        }
        if !piece.is_empty() || self.request.returns_ids {
            let choice = match self.request.route {
                Route::Chat => json!({"index": 0, "delta": {"content": piece}}),
                Route::Text => json!({"index": 0, "text": piece}),
            };
            let choice = self.with_ids(choice, emitted);
            text.push_str(&self.chunk(choice, None));
        }
        text
    }

    /// Returns the last events: the reason for the end, the usage if requested, and `[DONE]`.
    fn end(&mut self) -> String {
        let choice = match self.request.route {
            Route::Chat => json!({"index": 0, "delta": {}}),
            Route::Text => json!({"index": 0, "text": ""}),
        };
        let choice = self.with_ids(choice, self.request.job.output_tokens());
        let mut text = self.chunk(choice, Some(self.request.answer.finish_reason));
        if self.request.include_usage {
            let mut usage = self.envelope(self.chunk_object(), &[]);
            usage["usage"] = self.usage();
            text.push_str(&format!("data: {usage}\n\n"));
        }
        text + "data: [DONE]\n\n"
    }

    const fn chunk_object(&self) -> &'static str {
        match self.request.route {
            Route::Chat => "chat.completion.chunk",
            Route::Text => "text_completion",
        }
    }

    fn chunk(&self, choice: Value, finish_reason: Option<&str>) -> String {
        format!(
            "data: {}\n\n",
            self.envelope(self.chunk_object(), &[finished(choice, finish_reason)])
        )
    }

    /// Adds the token IDs up to `until` that were not sent before, if the client needs them.
    fn with_ids(&mut self, mut choice: Value, until: u32) -> Value {
        if self.request.returns_ids {
            choice["token_ids"] = json!(self.request.job.answer()[self.sent_ids..until as usize]);
            self.sent_ids = until as usize;
        }
        choice
    }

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
        let (prompt, output) = (
            self.request.job.prompt_tokens(),
            self.request.job.output_tokens(),
        );
        json!({
            "prompt_tokens": prompt,
            "total_tokens": prompt + output,
            "completion_tokens": output,
            "prompt_tokens_details": {"cached_tokens": self.cached_tokens},
        })
    }
}

fn finished(mut choice: Value, reason: Option<&str>) -> Value {
    choice["logprobs"] = Value::Null;
    choice["finish_reason"] = json!(reason);
    choice["stop_reason"] = Value::Null;
    choice
}

/// Returns the body of vLLM's render routes: the token IDs of the prompt. Some routers use them.
pub(super) fn rendered(request: &Completion, model: &str) -> Value {
    let generate = json!({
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
    match request.route {
        Route::Chat => generate,
        Route::Text => json!([generate]),
    }
}
