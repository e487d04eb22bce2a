//! Client that sends chats with scripted responses and measures them.
//!
//! Upholds: a response that differs from its script is an error, so a gateway that corrupts responses cannot go
//! unnoticed.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use reqwest::header::{CONTENT_TYPE, HeaderMap};
use reqwest::{RequestBuilder, Response};
use serde_json::{Value, json};

use covey_sim::workload::Message;
use covey_worker::http::chat_job;

/// Time without data after which a request fails.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Longest time to connect.
const CONNECT_MAX: Duration = Duration::from_secs(30);
/// Characters of an error response that are quoted.
const QUOTE_CHARS_MAX: usize = 200;

/// A chat and the response that the engine model sends.
#[derive(Clone, Copy, Debug)]
pub struct Chat<'a> {
    /// Model name.
    pub model: &'a str,
    /// The conversation.
    pub messages: &'a [Message],
    /// The response.
    pub answer: &'a str,
}

/// Form of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// A chat with a streamed response.
    Streamed,
    /// A chat with a non-streaming response.
    Whole,
    /// The token ids of the chat, with a streamed response.
    TokenIds,
    /// Like `Streamed`, with a copy of the script outside `metadata`, which LiteLLM does not forward.
    ForAnyProxy,
}

impl Chat<'_> {
    /// Returns the body of the request. The script is in `metadata` because some routers drop fields that OpenAI's API
    /// does not have.
    ///
    /// # Errors
    /// If the engine model rejects the chat.
    pub fn body(&self, form: Form) -> Result<Value, String> {
        let metadata = json!({"covey_script": self.answer});
        let mut body =
            json!({"model": self.model, "messages": self.messages, "metadata": metadata});
        if form == Form::TokenIds {
            let job = chat_job(body.to_string().as_bytes()).map_err(|error| error.to_string())?;
            body = json!({"model": self.model, "prompt": job.prompt(), "metadata": metadata});
        }
        if form == Form::ForAnyProxy {
            body["covey_script"] = json!({"answer": self.answer});
        }
        if form != Form::Whole {
            body["stream"] = json!(true);
            body["stream_options"] = json!({"include_usage": true});
        }
        Ok(body)
    }
}

/// A response.
#[derive(Clone, Debug, PartialEq)]
pub struct Reply {
    /// Time from sending to the first token.
    pub ttft: Duration,
    /// Tokens of the prompt, as the engine reports them.
    pub prompt_tokens: u64,
    /// Those that were in the engine's cache.
    pub cached_tokens: u64,
    /// The engine, as Covey's gateways report it.
    pub worker: Option<String>,
    /// The engine, as it reports itself (`system_fingerprint`).
    pub engine: String,
    /// Cached tokens that the gateway predicted.
    pub predicted_tokens: Option<u64>,
    /// Time in which the gateway selected the engine.
    pub lookup_us: Option<f64>,
}

/// Reason for a missing response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The server does not respond. Sending the request to another one is safe.
    Unreachable(String),
    /// The server rejected the request.
    Refused {
        /// HTTP status.
        status: u16,
        /// Start of the body.
        body: String,
    },
    /// The response broke off.
    Cut(String),
    /// The response is complete but differs from the script.
    Wrong(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable(why) => write!(f, "no response: {why}"),
            Self::Refused { status, body } => write!(f, "status {status}: {body}"),
            Self::Cut(why) => write!(f, "the response broke off: {why}"),
            Self::Wrong(why) => write!(f, "wrong response: {why}"),
        }
    }
}

impl std::error::Error for Failure {}

/// Client with reused connections. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client {
    http: reqwest::Client,
    /// API key of chats.
    key: Option<Arc<str>>,
    /// Header that names the conversation of chats, and the conversation's number.
    session: Option<(Arc<str>, usize)>,
}

impl Client {
    /// Creates a client.
    ///
    /// # Errors
    /// If TLS cannot be set up. The HTTP library requires it also for plain HTTP.
    pub fn new() -> Result<Self, String> {
        let client = crate::launch::http().tcp_nodelay(true);
        let client = client
            .connect_timeout(CONNECT_MAX)
            .read_timeout(SILENCE_MAX)
            .build();
        Ok(Self {
            http: client.map_err(|why| format!("no HTTP client: {why}"))?,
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

    /// Returns a client that names a conversation in `header`, if there is one.
    pub(super) fn in_session(&self, header: Option<&str>, number: usize) -> Self {
        Self {
            session: header.map(|header| (header.into(), number)),
            ..self.clone()
        }
    }

    /// Sends a chat to `base` (`http://host:port`) and reads the streamed response.
    ///
    /// # Errors
    /// If there is no complete response that equals the script.
    pub async fn chat(&self, base: &str, chat: Chat<'_>) -> Result<Reply, Failure> {
        self.send(base, chat, Form::Streamed).await
    }

    /// Sends a chat in one of the forms and reads the response.
    ///
    /// # Errors
    /// If there is no complete response that equals the script.
    pub async fn send(&self, base: &str, chat: Chat<'_>, form: Form) -> Result<Reply, Failure> {
        let path = if form == Form::TokenIds {
            "completions"
        } else {
            "chat/completions"
        };
        let mut request = self
            .http
            .post(format!("{base}/v1/{path}"))
            .json(&chat.body(form).map_err(Failure::Wrong)?);
        if let Some(key) = &self.key {
            request = request.bearer_auth(key);
        }
        if let Some((header, number)) = &self.session {
            request = request.header(&**header, format!("conversation-{number}"));
        }
        let sent = Instant::now();
        let mut response = open(request).await?;
        let mut reading = Reading::default();
        while let Some(bytes) = response
            .chunk()
            .await
            .map_err(|why| Failure::Cut(cause(&why)))?
        {
            reading.push(&bytes, sent.elapsed())?;
        }
        reading.finish(chat.answer, response.headers())
    }

    /// Sends a JSON body and returns the body of the response.
    ///
    /// # Errors
    /// If there is no complete and successful response.
    pub async fn post_json(&self, url: &str, body: String) -> Result<String, String> {
        let request = self.http.post(url).header(CONTENT_TYPE, "application/json");
        text(request.body(body)).await
    }

    /// Injects a fault into an engine model (`POST /covey/fault`).
    ///
    /// # Errors
    /// If the engine does not accept it.
    pub async fn fault(&self, base: &str, fault: &Value) -> Result<(), String> {
        let done = open(self.http.post(format!("{base}/covey/fault")).json(fault)).await;
        done.map(drop)
            .map_err(|why| format!("{base}, fault {fault}: {why}"))
    }

    /// Sends an empty POST.
    ///
    /// # Errors
    /// If there is no successful response in time.
    pub async fn post(&self, url: &str, timeout: Duration) -> Result<(), String> {
        text(self.http.post(url).timeout(timeout)).await.map(drop)
    }

    /// Sends a DELETE request.
    pub(super) async fn delete(&self, url: &str) -> Result<(), String> {
        text(self.http.delete(url)).await.map(drop)
    }

    /// Returns a page as text.
    ///
    /// # Errors
    /// If there is no successful response in time.
    pub async fn page(&self, url: &str, timeout: Duration) -> Result<String, String> {
        text(self.http.get(url).timeout(timeout)).await
    }
}

/// Sends a request, and returns its response if the status is a success.
pub(crate) async fn open(request: RequestBuilder) -> Result<Response, Failure> {
    let response = request
        .send()
        .await
        .map_err(|why| Failure::Unreachable(cause(&why)))?;
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let body = response
        .text()
        .await
        .unwrap_or_default()
        .chars()
        .take(QUOTE_CHARS_MAX)
        .collect();
    Err(Failure::Refused {
        status: status.as_u16(),
        body,
    })
}

async fn text(request: RequestBuilder) -> Result<String, String> {
    let response = open(request).await.map_err(|why| why.to_string())?;
    response.text().await.map_err(|why| cause(&why))
}

/// The received part of a response: server-sent events, or one JSON object without a line end.
#[derive(Debug, Default)]
struct Reading {
    rest: Vec<u8>,
    first: Option<Duration>,
    last: Duration,
    text: String,
    usage: Value,
    engine: String,
    is_done: bool,
}

impl Reading {
    fn push(&mut self, bytes: &[u8], since: Duration) -> Result<(), Failure> {
        self.last = since;
        self.rest.extend_from_slice(bytes);
        while let Some(end) = self.rest.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = self.rest.drain(..=end).collect();
            match line.strip_prefix(b"data:").map(<[u8]>::trim_ascii) {
                Some(b"[DONE]") => self.is_done = true,
                Some(data) => self.read(data)?,
                None => {}
            }
        }
        Ok(())
    }

    fn read(&mut self, json: &[u8]) -> Result<(), Failure> {
        let quote = || {
            String::from_utf8_lossy(json)
                .chars()
                .take(QUOTE_CHARS_MAX)
                .collect::<String>()
        };
        let mut part: Value = serde_json::from_slice(json)
            .map_err(|why| Failure::Wrong(format!("{why} in {:?}", quote())))?;
        if part.get("error").is_some() {
            return Err(Failure::Cut(quote()));
        }
        let choice = &part["choices"][0];
        let texts = [
            &choice["delta"]["content"],
            &choice["message"]["content"],
            &choice["text"],
        ];
        if let Some(text) = texts
            .into_iter()
            .find_map(Value::as_str)
            .filter(|text| !text.is_empty())
        {
            self.first.get_or_insert(self.last);
            self.text.push_str(text);
        }
        if part["usage"].is_object() {
            self.usage = part["usage"].take();
            part["system_fingerprint"]
                .as_str()
                .unwrap_or_default()
                .clone_into(&mut self.engine);
        }
        Ok(())
    }

    fn finish(mut self, answer: &str, headers: &HeaderMap) -> Result<Reply, Failure> {
        let rest = std::mem::take(&mut self.rest);
        if !self.is_done {
            self.read(&rest)
                .map_err(|_| Failure::Cut(format!("after {} bytes of text", self.text.len())))?;
        }
        if self.text != answer {
            let why = format!(
                "{} bytes of text differ from the script's {}",
                self.text.len(),
                answer.len()
            );
            return Err(Failure::Wrong(why));
        }
        let count = |value: &Value| {
            value
                .as_u64()
                .ok_or_else(|| Failure::Wrong(format!("usage: {}", self.usage)))
        };
        let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        Ok(Reply {
            engine: self.engine,
            ttft: self
                .first
                .ok_or_else(|| Failure::Wrong("no text".to_owned()))?,
            prompt_tokens: count(&self.usage["prompt_tokens"])?,
            cached_tokens: count(&self.usage["prompt_tokens_details"]["cached_tokens"])?,
            worker: header("x-covey-worker").map(str::to_owned),
            predicted_tokens: header("x-covey-predicted-tokens")
                .and_then(|tokens| tokens.parse().ok()),
            lookup_us: header("x-covey-lookup-us").and_then(|us| us.parse().ok()),
        })
    }
}

/// Returns an error with its causes.
pub(crate) fn cause(error: &dyn std::error::Error) -> String {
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
        let mut reading = Reading::default();
        for (at, bytes) in text.as_bytes().chunks(piece).enumerate() {
            reading.push(bytes, Duration::from_millis(at as u64))?;
        }
        reading.finish("grün", &HeaderMap::new())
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
            matches!(read(&text.replace("[DONE]", "{}"), 7), Err(Failure::Cut(_))),
            "no end"
        );
        assert!(
            matches!(read(&text.replace("gr", "GR"), 7), Err(Failure::Wrong(_))),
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
