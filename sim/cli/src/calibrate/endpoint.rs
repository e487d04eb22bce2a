//! The HTTP client for calibration. It streams completions from an OpenAI-compatible server, and records each token's
//! arrival time in a [`Timeline`].

use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use covey_testbed::client::{Failure, cause, open};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use reqwest::{Client, RequestBuilder, Response, Url};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use super::target::{Request, Target};
use super::timeline::{Output, Timeline};

/// The timeout for metadata requests, such as `/v1/models`.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Engines close idle connections after 5 s. Dropping them earlier avoids reusing one just as the engine closes it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// A [`Target`] that is reached over HTTP.
pub struct Endpoint {
    /// The base URL, without `/v1`.
    pub(super) url: String,
    pub(super) model: Option<String>,
    /// The data-parallel rank to which all requests are pinned.
    pub(super) rank: Option<u16>,
    api_key: Option<String>,
    http: Client,
    created: Instant,
}

impl Endpoint {
    /// Creates an endpoint without connecting to it. A trailing `/v1` in the URL is optional.
    ///
    /// # Errors
    /// Fails if the URL is invalid or TLS cannot be set up.
    pub fn new(url: &str, model: Option<&str>, api_key: Option<&str>) -> Result<Self> {
        // HTTPS needs this call too, because it installs the TLS crypto provider.
        let plain_http = covey_testbed::launch::http();
        let builder = match Url::parse(url).as_ref().map(Url::scheme) {
            Ok("http") => plain_http,
            Ok("https") => Client::builder().no_proxy(),
            _ => bail!("{url:?} is not a URL such as http://127.0.0.1:8000"),
        };
        let http = builder
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build()
            .map_err(|error| anyhow!("cannot create an HTTP client: {}", cause(&error)))?;

        Ok(Self {
            url: url.trim_end_matches('/').trim_end_matches("/v1").to_owned(),
            model: model.map(str::to_owned),
            rank: None,
            api_key: api_key.map(str::to_owned),
            http,
            created: Instant::now(),
        })
    }

    /// Sends a GET request and returns the response body.
    pub(super) async fn fetch(&self, path: &str) -> Result<String> {
        let request = self.http.get(format!("{}{path}", self.url));
        let response = self.send(path, request.timeout(FETCH_TIMEOUT)).await?;
        response
            .text()
            .await
            .map_err(|error| anyhow!(cause(&error)))
    }

    /// Sends a request with the API key, and waits for a successful response header. `path` is used in error messages.
    async fn send(&self, path: &str, mut request: RequestBuilder) -> Result<Response> {
        if let Some(api_key) = &self.api_key {
            request = request.bearer_auth(api_key);
        }

        match open(request).await {
            Ok(response) => Ok(response),
            Err(Failure::Refused {
                status: status @ (401 | 403),
                ..
            }) => {
                bail!("{path}: status {status}: set COVEY_SIM_API_KEY to the engine's API key")
            }
            Err(failure) => Err(anyhow!(failure).context(path.to_owned())),
        }
    }

    /// Builds a streaming completion request. `ignore_eos` makes the engine generate exactly the requested length.
    fn encode(&self, request: &Request) -> RequestBuilder {
        let body = json!({
            "model": self.model,
            "prompt": request.prompt,
            "max_tokens": request.output_tokens,
            "ignore_eos": true,
            "temperature": 0,
            "stream": true,
            // Ask for running token counts, because speculative decoding can put several tokens in one event.
            "stream_options": {"include_usage": true, "continuous_usage_stats": true},
        });

        let post = self
            .http
            .post(format!("{}/v1/completions", self.url))
            .json(&body);
        match self.rank {
            Some(rank) => post.header("x-data-parallel-rank", rank),
            None => post,
        }
    }

    /// Sends a completion request, and records its server-sent events in `timeline`, with times relative to `start`.
    async fn stream(
        &self,
        post: RequestBuilder,
        start: Instant,
        timeline: &mut Timeline,
    ) -> Result<()> {
        timeline.sent_s = start.elapsed().as_secs_f64();
        let mut response = self.send("/v1/completions", post).await?;

        let mut buffer = Vec::new();
        while let Some(bytes) = response
            .chunk()
            .await
            .map_err(|error| Failure::Truncated(cause(&error)))?
        {
            let at_s = start.elapsed().as_secs_f64();
            buffer.extend_from_slice(&bytes);

            while let Some(line_end) = buffer.iter().position(|byte| *byte == b'\n') {
                record_sse_line(timeline, &buffer[..line_end], at_s)?;
                buffer.drain(..=line_end);
            }
        }

        if timeline.outputs.is_empty() {
            bail!("/v1/completions: the response is not a stream of tokens");
        }
        Ok(())
    }
}

impl Target for Endpoint {
    fn now_s(&self) -> f64 {
        self.created.elapsed().as_secs_f64()
    }

    /// Streams all requests concurrently, and returns when only background requests remain.
    async fn run(&mut self, requests: &[Request]) -> Result<Vec<Timeline>> {
        // Encode all bodies up front, so that encoding cannot distort the timing of a stream.
        let posts: Vec<_> = requests
            .iter()
            .map(|request| self.encode(request))
            .collect();
        let mut timelines = vec![Timeline::default(); requests.len()];

        let endpoint = &*self;
        let start = Instant::now();
        let mut streams = FuturesUnordered::new();
        for ((request, post), timeline) in requests.iter().zip(posts).zip(&mut timelines) {
            streams.push(async move {
                sleep_until(start + Duration::from_secs_f64(request.delay_s)).await;
                endpoint.stream(post, start, timeline).await?;
                anyhow::Ok(request)
            });
        }

        let mut remaining = requests
            .iter()
            .filter(|request| !request.is_background)
            .count();
        while remaining > 0
            && let Some(result) = streams.next().await
        {
            let finished = result?;
            if !finished.is_background {
                remaining -= 1;
            }
        }

        // Dropping the streams cancels the background requests.
        drop(streams);
        Ok(timelines)
    }
}

/// Parses one line of a server-sent event stream, and adds any new tokens to the timeline. Lines without JSON data,
/// such as comments and `[DONE]`, are ignored. Fails if the event reports an error.
fn record_sse_line(timeline: &mut Timeline, line: &[u8], at_s: f64) -> Result<()> {
    let Some(data) = line.strip_prefix(b"data:") else {
        return Ok(());
    };
    let Ok(event) = serde_json::from_slice::<Value>(data) else {
        return Ok(());
    };
    if !event["error"].is_null() {
        bail!("/v1/completions: {:.200}", event["error"].to_string());
    }

    let usage = &event["usage"];
    if let Some(tokens) = usage["prompt_tokens_details"]["cached_tokens"].as_u64() {
        timeline.cached_tokens = tokens;
    }

    // Without a reported count, assume one token per event. A token's text can be empty, so an empty event counts too,
    // unless it only carries the finish reason.
    let choice = &event["choices"][0];
    let has_token =
        choice.is_object() && (choice["finish_reason"].is_null() || choice["text"] != "");
    let previous = timeline.outputs.last().map_or(0, |output| output.tokens);
    let tokens = match usage["completion_tokens"].as_u64() {
        Some(reported) => reported as u32,
        None if has_token => previous.saturating_add(1),
        None => previous,
    };

    if tokens > previous {
        timeline.outputs.push(Output { at_s, tokens });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_can_have_several_tokens_or_none() {
        let stream = r#": comment
data: {"choices":[{"text":""}]}
data: {"choices":[{"text":"abc"}],"usage":{"completion_tokens":4}}
data: {"choices":[{"text":"","finish_reason":"length"}]}
data: {"choices":[],"usage":{"completion_tokens":4}}
data: [DONE]"#;
        let mut timeline = Timeline::default();
        for line in stream.lines() {
            record_sse_line(&mut timeline, line.as_bytes(), 0.0).expect("a valid line");
        }
        assert!(timeline.outputs.iter().map(|it| it.tokens).eq([1, 4]));
        assert!(record_sse_line(&mut timeline, br#"data: {"error":"full"}"#, 0.0).is_err());
    }
}
