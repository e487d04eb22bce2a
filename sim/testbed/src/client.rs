//! An HTTP client that sends chat requests to simulated engines and measures the responses.
//!
//! Each request carries a *script*: the text that the simulated engine must generate. A response that differs from its
//! script is an error, so a gateway cannot corrupt responses unnoticed.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use covey_simulator::workload::Message;
use covey_worker::http::chat_job;
use reqwest::header::{CONTENT_TYPE, HeaderMap};
use reqwest::{RequestBuilder, Response};
use serde_json::{Value, json};

/// A request fails after this long without receiving data.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How many characters of a bad response an error message includes.
const EXCERPT_CHARS_MAX: usize = 200;

/// A chat request, together with its scripted response.
#[derive(Clone, Copy, Debug)]
pub struct Chat<'a> {
    /// Model name.
    pub model: &'a str,
    /// The conversation.
    pub messages: &'a [Message],
    /// The text that the engine must generate.
    pub expected_response: &'a str,
}

/// How a [`Chat`] is encoded as a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestFormat {
    /// A chat with a streamed response.
    Streamed,
    /// A chat with a non-streaming response.
    NonStreaming,
    /// A completion request with the chat's token IDs as its prompt, and a streamed response.
    TokenIds,
    /// Like `Streamed`, with a copy of the script outside `metadata`, which LiteLLM does not forward.
    ProxyCompatible,
}

impl Chat<'_> {
    /// Builds the JSON request body. The script goes in `metadata`, because some routers drop fields that are not part
    /// of the OpenAI API.
    ///
    /// # Errors
    /// If the engine model rejects the chat.
    pub fn body(&self, request_format: RequestFormat) -> Result<Value> {
        let metadata = json!({"covey_script": self.expected_response});
        let mut body =
            json!({"model": self.model, "messages": self.messages, "metadata": metadata});

        if request_format == RequestFormat::TokenIds {
            // Tokenize the chat exactly as the engine would.
            let job = chat_job(body.to_string().as_bytes())?;
            body = json!({"model": self.model, "prompt": job.prompt(), "metadata": metadata});
        }
        if request_format == RequestFormat::ProxyCompatible {
            body["covey_script"] = json!({"answer": self.expected_response});
        }
        if request_format != RequestFormat::NonStreaming {
            body["stream"] = json!(true);
            body["stream_options"] = json!({"include_usage": true});
        }
        Ok(body)
    }
}

/// Measurements from a complete and correct response.
#[derive(Clone, Debug, PartialEq)]
pub struct Reply {
    /// Time to first token, measured from when the request was sent.
    pub ttft: Duration,
    /// The prompt length reported by the engine.
    pub prompt_tokens: u64,
    /// How many prompt tokens hit the engine's cache.
    pub cached_tokens: u64,
    /// The worker that the gateway says it selected. Only Covey reports this.
    pub worker: Option<String>,
    /// The name that the engine reported in `system_fingerprint`.
    pub engine: String,
    /// How many cached tokens the gateway predicted.
    pub predicted_tokens: Option<u64>,
    /// How long the gateway took to select the worker, in microseconds.
    pub lookup_us: Option<f64>,
}

/// Why a request did not get a correct response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The server did not respond. The request can safely be retried on another server.
    Unreachable(String),
    /// The server rejected the request.
    Refused {
        /// HTTP status.
        status: u16,
        /// Start of the body.
        body: String,
    },
    /// The response was truncated, or ended with an error event.
    Truncated(String),
    /// The response is complete but differs from the script.
    InvalidResponse(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable(error) => write!(f, "no response: {error}"),
            Self::Refused { status, body } => write!(f, "status {status}: {body}"),
            Self::Truncated(error) => write!(f, "the response was truncated: {error}"),
            Self::InvalidResponse(error) => write!(f, "invalid response: {error}"),
        }
    }
}

impl std::error::Error for Failure {}

/// An HTTP client with a connection pool. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client {
    http: reqwest::Client,
    /// The API key sent with each chat request.
    key: Option<Arc<str>>,
    session: Option<SessionHeader>,
}

/// The header that carries a session ID.
#[derive(Clone, Debug)]
struct SessionHeader {
    name: Arc<str>,
    conversation: usize,
}

impl Client {
    /// Creates a client.
    ///
    /// # Errors
    /// If TLS cannot be initialized, which reqwest requires even for plain HTTP.
    pub fn new() -> Result<Self> {
        let http = crate::launch::http()
            .tcp_nodelay(true)
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            .build()
            .context("cannot create an HTTP client")?;

        Ok(Self {
            http,
            key: None,
            session: None,
        })
    }

    /// Returns a client that sends an API key with each chat.
    #[must_use]
    pub fn with_key(self, key: Option<&str>) -> Self {
        let key = key.map(Arc::from);
        Self { key, ..self }
    }

    /// Returns a client that sends the conversation's session ID in `header`, if a header is given.
    pub(crate) fn with_session(&self, header: Option<&str>, conversation: usize) -> Self {
        Self {
            session: header.map(|name| SessionHeader {
                name: name.into(),
                conversation,
            }),
            ..self.clone()
        }
    }

    /// Sends a chat to `base` (`http://host:port`) and reads the streamed response.
    ///
    /// # Errors
    /// If the request fails, or the response is incomplete or differs from the script.
    pub async fn chat(&self, base: &str, chat: Chat<'_>) -> Result<Reply, Failure> {
        self.send(base, chat, RequestFormat::Streamed).await
    }

    /// Sends a chat to `base` (`http://host:port`) in the given format, and reads the whole response.
    ///
    /// # Errors
    /// If the request fails, or the response is incomplete or differs from the script.
    pub async fn send(
        &self,
        base: &str,
        chat: Chat<'_>,
        request_format: RequestFormat,
    ) -> Result<Reply, Failure> {
        let path = if request_format == RequestFormat::TokenIds {
            "completions"
        } else {
            "chat/completions"
        };
        let body = chat
            .body(request_format)
            .map_err(|error| Failure::InvalidResponse(format!("{error:#}")))?;
        let mut request = self.http.post(format!("{base}/v1/{path}")).json(&body);
        // The request holds a serialized copy, so free the prompt instead of keeping it for the whole response.
        drop(body);

        if let Some(key) = &self.key {
            request = request.bearer_auth(key);
        }
        if let Some(SessionHeader { name, conversation }) = &self.session {
            request = request.header(&**name, format!("conversation-{conversation}"));
        }

        let sent = Instant::now();
        let mut response = open(request).await?;
        let parser = ResponseParser::read(&mut response, sent).await?;
        parser.finish(chat.expected_response, response.headers())
    }

    /// Posts a JSON body and returns the response body.
    ///
    /// # Errors
    /// If the request fails or the status is not 2xx.
    pub async fn post_json(&self, url: &str, body: String) -> Result<String> {
        let request = self.http.post(url).header(CONTENT_TYPE, "application/json");
        text(request.body(body)).await
    }

    /// Injects a fault into an engine model (`POST /covey/fault`).
    ///
    /// # Errors
    /// If the engine does not accept it.
    pub async fn inject_fault(&self, base: &str, fault: &Value) -> Result<()> {
        let request = self.http.post(format!("{base}/covey/fault")).json(fault);
        open(request)
            .await
            .with_context(|| format!("{base}, fault {fault}"))?;
        Ok(())
    }

    /// Sends an empty POST.
    ///
    /// # Errors
    /// If the request fails or times out, or the status is not 2xx.
    pub async fn post(&self, url: &str, timeout: Duration) -> Result<()> {
        text(self.http.post(url).timeout(timeout)).await.map(drop)
    }

    /// Sends a DELETE request.
    ///
    /// # Errors
    /// If the request fails or the status is not 2xx.
    pub async fn delete(&self, url: &str) -> Result<()> {
        text(self.http.delete(url)).await.map(drop)
    }

    /// Sends a GET request and returns the response body.
    ///
    /// # Errors
    /// If the request fails or times out, or the status is not 2xx.
    pub async fn get_text(&self, url: &str, timeout: Duration) -> Result<String> {
        text(self.http.get(url).timeout(timeout)).await
    }
}

/// Sends a request and waits for the response headers. Any status other than 2xx is an error.
pub async fn open(request: RequestBuilder) -> Result<Response, Failure> {
    let response = request
        .send()
        .await
        .map_err(|error| Failure::Unreachable(cause(&error)))?;
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }

    let body = response.text().await.unwrap_or_default();
    Err(Failure::Refused {
        status: status.as_u16(),
        body: excerpt(body.as_bytes()),
    })
}

/// Sends a request and returns the body of a successful response.
async fn text(request: RequestBuilder) -> Result<String> {
    Ok(open(request).await?.text().await?)
}

/// Returns the start of a response, for use in an error message.
fn excerpt(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes)
        .chars()
        .take(EXCERPT_CHARS_MAX)
        .collect()
}

/// An incremental parser for a response body: either server-sent events, or one JSON object without a newline.
#[derive(Debug, Default)]
pub struct ResponseParser {
    /// The bytes received since the last newline.
    partial_line: Vec<u8>,
    /// The time to first token, once any text has arrived.
    ttft: Option<Duration>,
    /// When the latest chunk arrived, measured from when the request was sent.
    elapsed: Duration,
    /// The text generated so far.
    text: String,
    usage: Value,
    engine: String,
    /// Whether the stream's final `[DONE]` event has arrived.
    is_done: bool,
}

impl ResponseParser {
    /// Reads the whole response to a request that was sent at `sent`.
    pub async fn read(response: &mut Response, sent: Instant) -> Result<Self, Failure> {
        let mut parser = Self::default();
        while let Some(bytes) = response
            .chunk()
            .await
            .map_err(|error| Failure::Truncated(cause(&error)))?
        {
            parser.push(&bytes, sent.elapsed())?;
        }
        Ok(parser)
    }

    /// Appends a chunk that arrived `elapsed` after the request was sent, and parses the lines that it completes.
    fn push(&mut self, bytes: &[u8], elapsed: Duration) -> Result<(), Failure> {
        self.elapsed = elapsed;
        self.partial_line.extend_from_slice(bytes);

        while let Some(end) = self.partial_line.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.partial_line.drain(..=end).collect();
            match line.strip_prefix(b"data:").map(<[u8]>::trim_ascii) {
                Some(b"[DONE]") => self.is_done = true,
                Some(data) => self.parse_message(data)?,
                None => {}
            }
        }
        Ok(())
    }

    /// Collects the generated text and token usage from one stream event, or from a whole non-streaming response.
    fn parse_message(&mut self, json: &[u8]) -> Result<(), Failure> {
        let mut message: Value = serde_json::from_slice(json)
            .map_err(|error| Failure::InvalidResponse(format!("{error} in {:?}", excerpt(json))))?;
        if message.get("error").is_some() {
            return Err(Failure::Truncated(excerpt(json)));
        }

        // Streaming chats, non-streaming chats and completions each put the text in a different field.
        let choice = &message["choices"][0];
        let text_fields = [
            &choice["delta"]["content"],
            &choice["message"]["content"],
            &choice["text"],
        ];
        if let Some(text) = text_fields.into_iter().find_map(Value::as_str)
            && !text.is_empty()
        {
            self.ttft.get_or_insert(self.elapsed);
            self.text.push_str(text);
        }

        if message["usage"].is_object() {
            self.usage = message["usage"].take();
            let fingerprint = message["system_fingerprint"].as_str().unwrap_or_default();
            fingerprint.clone_into(&mut self.engine);
        }
        Ok(())
    }

    /// Checks that the response is complete and matches `script`, and returns its time to first token.
    pub fn verify(&mut self, script: &str) -> Result<Duration, Failure> {
        // Without `[DONE]`, the remaining bytes must be a non-streaming response. Anything else was truncated.
        if !self.is_done {
            let body = std::mem::take(&mut self.partial_line);
            self.parse_message(&body).map_err(|_| {
                Failure::Truncated(format!("after {} bytes of text", self.text.len()))
            })?;
        }

        if self.text != script {
            return Err(Failure::InvalidResponse(format!(
                "the response text ({} bytes) differs from the script ({} bytes)",
                self.text.len(),
                script.len()
            )));
        }
        let Some(ttft) = self.ttft else {
            return Err(Failure::InvalidResponse(
                "the response contains no text".to_owned(),
            ));
        };
        Ok(ttft)
    }

    /// Verifies the response against `script`, and returns its measurements.
    fn finish(mut self, script: &str, headers: &HeaderMap) -> Result<Reply, Failure> {
        Ok(Reply {
            ttft: self.verify(script)?,
            prompt_tokens: self.token_count("/prompt_tokens")?,
            cached_tokens: self.token_count("/prompt_tokens_details/cached_tokens")?,
            worker: parse_header(headers, "x-covey-worker"),
            engine: self.engine,
            predicted_tokens: parse_header(headers, "x-covey-predicted-tokens"),
            lookup_us: parse_header(headers, "x-covey-lookup-us"),
        })
    }

    /// Returns the number at a JSON pointer within the `usage` object.
    fn token_count(&self, pointer: &str) -> Result<u64, Failure> {
        let count = self.usage.pointer(pointer).and_then(Value::as_u64);
        count.ok_or_else(|| Failure::InvalidResponse(format!("usage: {}", self.usage)))
    }
}

fn parse_header<T: std::str::FromStr>(headers: &HeaderMap, name: &str) -> Option<T> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

/// Formats an error followed by its chain of causes, separated by colons.
pub fn cause(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const USAGE: &str =
        r#""usage":{"prompt_tokens":9,"prompt_tokens_details":{"cached_tokens":4}}"#;

    fn read(text: &str, piece: usize) -> Result<Reply, Failure> {
        let mut parser = ResponseParser::default();
        for (at, bytes) in text.as_bytes().chunks(piece).enumerate() {
            parser.push(bytes, Duration::from_millis(at as u64))?;
        }
        parser.finish("grün", &HeaderMap::new())
    }

    #[test]
    fn streams_are_read_whatever_the_pieces_that_arrive() {
        let text = format!(
            ": comment\r\ndata: {{\"choices\":[{{\"delta\":{{\"content\":\"gr\"}}}}]}}\n\n\
             data: {{\"choices\":[{{\"text\":\"ün\"}}]}}\n\ndata: {{\"choices\":[],{USAGE}}}\n\ndata: [DONE]\n\n"
        );
        for piece in 1..text.len() {
            let reply = read(&text, piece).expect("a complete response");
            assert_eq!((reply.prompt_tokens, reply.cached_tokens), (9, 4));
        }
        assert!(
            matches!(
                read(&text.replace("[DONE]", "{}"), 7),
                Err(Failure::Truncated(_))
            ),
            "no end"
        );
        assert!(
            matches!(
                read(&text.replace("gr", "GR"), 7),
                Err(Failure::InvalidResponse(_))
            ),
            "another text"
        );
    }

    #[test]
    fn a_non_streaming_response_is_read() {
        let text = format!("{{\"choices\":[{{\"message\":{{\"content\":\"grün\"}}}}],{USAGE}}}");
        assert_eq!(
            read(&text, 1_000)
                .expect("a complete response")
                .cached_tokens,
            4
        );
    }
}
