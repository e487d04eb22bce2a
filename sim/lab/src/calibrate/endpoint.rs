//! [`Endpoint`]: a server with OpenAI's completions API as a [`Target`].

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use reqwest::{Client, RequestBuilder, Response, Url};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use super::target::{Request, Target};
use super::timeline::{Output, Timeline};
use crate::live::client::{Failure, cause, open};

const PAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// The address of an engine, and the fields that all requests to it have.
pub struct Endpoint {
    /// The URL before `/v1`.
    pub(super) url: String,
    pub(super) model: Option<String>,
    /// The data-parallel rank that computes all requests.
    pub(super) rank: Option<u16>,
    key: Option<String>,
    http: Client,
    created: Instant,
}

impl Endpoint {
    /// Creates an endpoint without connecting to it. The URL can end with `/v1`.
    ///
    /// # Errors
    /// If the URL is invalid, or TLS cannot be set up.
    pub fn new(url: &str, model: Option<&str>, key: Option<&str>) -> Result<Self, String> {
        // This also installs the provider for TLS.
        let plain = crate::launch::http();
        let builder = match Url::parse(url).as_ref().map(Url::scheme) {
            Ok("http") => plain,
            Ok("https") => Client::builder().no_proxy(),
            _ => {
                return Err(format!(
                    "{url:?} is not a URL such as http://127.0.0.1:8000"
                ));
            }
        };
        // Engines close idle connections after 5 s, which would race with their reuse.
        let http = builder.pool_idle_timeout(Duration::from_secs(2)).build();
        Ok(Self {
            url: url.trim_end_matches('/').trim_end_matches("/v1").to_owned(),
            model: model.map(str::to_owned),
            rank: None,
            key: key.map(str::to_owned),
            http: http.map_err(|why| format!("no HTTP client: {}", cause(&why)))?,
            created: Instant::now(),
        })
    }

    pub(super) async fn page(&self, path: &str) -> Result<String, String> {
        let request = self
            .http
            .get(format!("{}{path}", self.url))
            .timeout(PAGE_TIMEOUT);
        self.open(path, request)
            .await?
            .text()
            .await
            .map_err(|why| cause(&why))
    }

    async fn open(&self, path: &str, mut request: RequestBuilder) -> Result<Response, String> {
        if let Some(key) = &self.key {
            request = request.bearer_auth(key);
        }
        open(request).await.map_err(|why| {
            if let Failure::Refused {
                status: status @ (401 | 403),
                ..
            } = why
            {
                format!(
                    "{path}: status {status}: set COVEY_SIM_API_KEY to the API key of the engine"
                )
            } else {
                format!("{path}: {why}")
            }
        })
    }

    fn post(&self, request: &Request) -> RequestBuilder {
        let body = json!({
            "model": self.model, "prompt": request.prompt, "max_tokens": request.output_tokens,
            "ignore_eos": true, "temperature": 0, "stream": true,
            // An event can have several tokens, for example with speculative decoding.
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

    async fn stream(
        &self,
        post: RequestBuilder,
        start: Instant,
        timeline: &mut Timeline,
    ) -> Result<(), String> {
        timeline.sent_s = start.elapsed().as_secs_f64();
        let mut response = self.open("/v1/completions", post).await?;
        let broken = |why: reqwest::Error| Failure::Cut(cause(&why)).to_string();
        let mut rest = Vec::new();
        while let Some(bytes) = response.chunk().await.map_err(broken)? {
            let at_s = start.elapsed().as_secs_f64();
            rest.extend_from_slice(&bytes);
            while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
                record(timeline, &rest[..end], at_s)?;
                rest.drain(..=end);
            }
        }
        if timeline.outputs.is_empty() {
            return Err("/v1/completions: the response is not a stream of tokens".to_owned());
        }
        Ok(())
    }
}

impl Target for Endpoint {
    fn now_s(&self) -> f64 {
        self.created.elapsed().as_secs_f64()
    }

    async fn run(&mut self, requests: &[Request]) -> Result<Vec<Timeline>, String> {
        // Bodies are encoded first, so that this does not delay the reading of a stream.
        let posts: Vec<_> = requests.iter().map(|it| self.post(it)).collect();
        let mut timelines = vec![Timeline::default(); requests.len()];
        let (endpoint, start, mut streams) = (&*self, Instant::now(), FuturesUnordered::new());
        for ((request, post), timeline) in requests.iter().zip(posts).zip(&mut timelines) {
            streams.push(async move {
                sleep_until(start + Duration::from_secs_f64(request.delay_s)).await;
                endpoint
                    .stream(post, start, timeline)
                    .await
                    .map(|()| request)
            });
        }
        let mut awaited = requests.iter().filter(|it| !it.is_background).count();
        while awaited > 0
            && let Some(ended) = streams.next().await
        {
            awaited -= usize::from(!ended?.is_background);
        }
        drop(streams);
        Ok(timelines)
    }
}

/// Adds a line of a stream to its timeline.
fn record(timeline: &mut Timeline, line: &[u8], at_s: f64) -> Result<(), String> {
    let Some(Ok(event)) = line
        .strip_prefix(b"data:")
        .map(serde_json::from_slice::<Value>)
    else {
        return Ok(());
    };
    if !event["error"].is_null() {
        return Err(format!(
            "/v1/completions: {:.200}",
            event["error"].to_string()
        ));
    }
    let (choice, usage) = (&event["choices"][0], &event["usage"]);
    if let Some(tokens) = usage["prompt_tokens_details"]["cached_tokens"].as_u64() {
        timeline.cached_tokens = tokens;
    }
    let before = timeline.outputs.last().map_or(0, |it| it.tokens);
    // A token can have an empty text. So can the last event, which then has no token.
    let has_token =
        choice.is_object() && (choice["finish_reason"].is_null() || choice["text"] != "");
    let reported = usage["completion_tokens"].as_u64();
    let tokens = reported.map_or(before.saturating_add(has_token.into()), |it| it as u32);
    if tokens > before {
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
            assert_eq!(record(&mut timeline, line.as_bytes(), 0.0), Ok(()));
        }
        assert!(timeline.outputs.iter().map(|it| it.tokens).eq([1, 4]));
        assert!(record(&mut timeline, br#"data: {"error":"full"}"#, 0.0).is_err());
    }
}
