//! Cache isolation on every kind of engine. The scripted engines have a prefix cache, report its hits like the real
//! ones, and ignore or reject `cache_salt` where the real ones do.

use std::collections::HashSet;
use std::sync::Mutex;

use covey_router::engine::SaltSupport;

use super::*;
use crate::engine_kinds::{json_page, missing, until_doctor};
use crate::reload::reload;

const COMPLETIONS: &str = "/v1/completions";
const RESPONSES: &str = "/v1/responses";
const MESSAGES: &str = "/v1/messages";
const PATHS: [&str; 8] = [
    CHAT,
    COMPLETIONS,
    RESPONSES,
    MESSAGES,
    "/generate",
    "/inference/v1/generate",
    "/v1/embeddings",
    "/invocations",
];
const PROMPT_TOKENS: u64 = 288;
const HIT_TOKENS: u64 = 287;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Vllm,
    Sglang,
    LegacySglang,
    /// SGLang 0.5 behind a proxy that hides its version.
    HiddenSglang,
    TensorRt,
    TensorRtWithGptOss,
    /// Version 1.0, whose chat API has no salt either.
    OldTensorRt,
    LlamaCpp,
    Ollama,
    /// A server that rejects unknown fields, like OpenAI's.
    Unknown,
}

impl Kind {
    const ALL: [Self; 10] = [
        Self::Vllm,
        Self::Sglang,
        Self::LegacySglang,
        Self::HiddenSglang,
        Self::TensorRt,
        Self::TensorRtWithGptOss,
        Self::OldTensorRt,
        Self::LlamaCpp,
        Self::Ollama,
        Self::Unknown,
    ];

    fn owner(self) -> &'static str {
        match self {
            Self::Vllm => "vllm",
            Self::Sglang | Self::LegacySglang | Self::HiddenSglang => "sglang",
            Self::TensorRt | Self::TensorRtWithGptOss | Self::OldTensorRt => "tensorrt_llm",
            Self::LlamaCpp => "llamacpp",
            Self::Ollama => "library",
            Self::Unknown => "acme",
        }
    }

    fn honors_salt(self, path: &str) -> bool {
        let is_common = [CHAT, COMPLETIONS, RESPONSES].contains(&path);
        match self {
            Self::Vllm => !["/generate", "/invocations"].contains(&path),
            Self::Sglang => is_common || [MESSAGES, "/generate"].contains(&path),
            Self::LegacySglang | Self::HiddenSglang => is_common || path == "/generate",
            Self::TensorRt => path == CHAT,
            Self::TensorRtWithGptOss
            | Self::OldTensorRt
            | Self::LlamaCpp
            | Self::Ollama
            | Self::Unknown => false,
        }
    }

    fn rejects_salt(self, path: &str) -> bool {
        match self {
            Self::TensorRt | Self::TensorRtWithGptOss => path != CHAT,
            Self::OldTensorRt | Self::Unknown => true,
            Self::Vllm
            | Self::Sglang
            | Self::LegacySglang
            | Self::HiddenSglang
            | Self::LlamaCpp
            | Self::Ollama => false,
        }
    }

    fn describe(self, path: &str) -> Vec<Step> {
        let server_info =
            |version| json_page(&json!({"version": version, "max_total_num_tokens": 100_000}));
        match (path, self) {
            ("/health", _) => json_page(&json!({})),
            ("/v1/models", _) => {
                json_page(&json!({"data": [{"id": MODEL, "owned_by": self.owner()}]}))
            }
            ("/server_info", Self::Sglang) => server_info("1.0.1"),
            ("/server_info", Self::LegacySglang) => server_info("0.5.23"),
            _ => missing("404 Not Found"),
        }
    }

    async fn start(self) -> FakeWorker {
        let cache = Mutex::new(HashSet::new());
        FakeWorker::for_all_paths(move |request| {
            let path = request.path();
            if path == "/v1/responses/resp_1" {
                return json_page(&self.response(RESPONSES, HIT_TOKENS));
            }
            if !PATHS.contains(&path) {
                return self.describe(path);
            }

            let body = json_of(request);
            let salt = body.get("cache_salt");
            if salt.is_some() && self.rejects_salt(path) {
                let error = r#"{"message":"Extra inputs are not permitted"}"#;
                return vec![reply("400 Bad Request", "application/json", error)];
            }

            let salt = salt.filter(|_| self.honors_salt(path));
            let entry = format!("{salt:?} {}", body["user"]);
            let is_miss = cache.lock().expect("a lock").insert(entry);
            let response = self.response(path, if is_miss { 0 } else { HIT_TOKENS });
            if body["stream"] == true {
                return events(path, &response);
            }
            json_page(&response)
        })
        .await
    }

    /// Returns a whole response. Like SGLang, it omits the optional counts on a miss.
    fn response(self, path: &str, cached: u64) -> Value {
        let mut response = match path {
            MESSAGES => json!({
                "type": "message", "content": [{"type": "text", "text": "hi"}], "stop_reason": "end_turn",
                "usage": {"input_tokens": PROMPT_TOKENS - cached, "output_tokens": 1},
            }),
            RESPONSES => json!({
                "id": "resp_1", "status": "completed",
                "output": [{"type": "message", "content": [{"type": "output_text", "text": "hi"}]}],
                "usage": {"input_tokens": PROMPT_TOKENS, "input_tokens_details": {"cached_tokens": cached}},
            }),
            "/generate" => json!({
                "text": "hi", "meta_info": {"prompt_tokens": PROMPT_TOKENS, "cached_tokens": cached},
            }),
            _ => json!({
                "choices": [{"text": "hi", "token_ids": [1], "delta": {"content": "hi"}, "message": {"content": "hi"}}],
                "usage": {"prompt_tokens": PROMPT_TOKENS, "completion_tokens": 1},
            }),
        };

        if cached > 0 && path == MESSAGES {
            response["usage"]["cache_read_input_tokens"] = json!(cached);
        } else if cached > 0 && response.get("choices").is_some() {
            response["usage"]["prompt_tokens_details"] = json!({"cached_tokens": cached});
        }
        if self == Self::LlamaCpp {
            response["timings"] = json!({"cache_n": cached, "prompt_n": PROMPT_TOKENS - cached});
        }
        response
    }
}

/// Returns a response as a stream, in chunks that split its keys and numbers.
fn events(path: &str, response: &Value) -> Vec<Step> {
    let events = match path {
        MESSAGES => vec![
            json!({"type": "message_start", "message": response}),
            json!({"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": "hi"}}),
            json!({"type": "message_stop"}),
        ],
        RESPONSES => vec![
            json!({"type": "response.output_text.delta", "delta": "hi"}),
            json!({"type": "response.completed", "response": response}),
        ],
        _ => vec![response.clone(), response.clone()],
    };

    let mut text = String::new();
    for event in events {
        text += &format!("data: {event}\n\n");
    }
    text += DONE;

    let pieces = text.as_bytes().chunks(23);
    let chunks = pieces.map(|piece| chunk(str::from_utf8(piece).expect("ASCII")));
    let head = [sse_head_chunked()].into_iter();
    head.chain(chunks).chain([raw("0\r\n\r\n")]).collect()
}

/// Returns a body that is valid in every API. The scripted engines identify its prompt by `user`.
fn body(topic: &str, is_stream: bool) -> Value {
    let text = format!("{topic} {}", "word ".repeat(300));
    json!({
        "model": MODEL, "user": topic, "stream": is_stream, "messages": [{"role": "user", "content": text}],
        "prompt": text, "input": text, "text": text, "token_ids": [1, 2, 3],
    })
}

/// A gateway with the keys `a` and `b`, which knows its engines.
struct Fleet {
    gateway: TestGateway,
    _keys: tempfile::TempDir,
}

/// What a client sees of a response.
#[derive(Debug, PartialEq, Eq)]
struct Seen {
    status: u16,
    content_length: Option<u64>,
    predicted_tokens: Option<String>,
    text: String,
}

impl Seen {
    async fn of(request: reqwest::RequestBuilder) -> Self {
        let response = response_of(request).await;
        let predicted = response.headers().get("x-covey-predicted-tokens");
        Self {
            status: response.status().as_u16(),
            content_length: response.content_length(),
            predicted_tokens: predicted.map(|tokens| tokens.to_str().expect("text").to_owned()),
            text: response.text().await.expect("a body"),
        }
    }

    fn shows_hit(&self) -> bool {
        self.text.contains(&HIT_TOKENS.to_string())
    }
}

impl Fleet {
    async fn start(workers: &[&FakeWorker], settings: [&str; 2], extra: &[&str]) -> Self {
        let (dir, keys) = keys(settings);
        let gateway = gateway(workers, &[&[&*keys, NO_MODELS], extra].concat()).await;
        for worker in gateway.workers() {
            until("the engine is known", || worker.is_described()).await;
        }
        Self {
            gateway,
            _keys: dir,
        }
    }

    async fn of_kind(kind: Kind, worker: &FakeWorker, settings: [&str; 2]) -> Self {
        let fleet = Self::start(&[worker], settings, &[]).await;
        let described = &fleet.gateway.workers()[0];
        if [Kind::Sglang, Kind::LegacySglang].contains(&kind) {
            let is_known = || described.salt_support(MESSAGES) != SaltSupport::Uncertain;
            until("the version is known", is_known).await;
        }
        fleet
    }

    fn request(&self, key: &str, path: &str, body: &Value) -> reqwest::RequestBuilder {
        self.gateway.post(path).bearer_auth(key).json(body)
    }

    async fn send(&self, key: &str, path: &str, body: &Value) -> Seen {
        Seen::of(self.request(key, path, body)).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn by_default_every_request_is_served_and_none_reveals_the_prompt_of_another_key() {
    for kind in Kind::ALL {
        let worker = kind.start().await;
        let fleet = Fleet::of_kind(kind, &worker, ["", ""]).await;

        for path in PATHS {
            for is_stream in [false, true] {
                let case = format!("{kind:?} {path} {is_stream}");
                let body = body(&case, is_stream);
                let miss = fleet.send(A, path, &body).await;
                assert_eq!(miss.status, 200, "{case}: {miss:?}");
                assert!(miss.text.contains("288"), "{case}: {miss:?}");
                fleet.gateway.until_placed().await;

                assert_eq!(fleet.send(B, path, &body).await, miss, "{case}");
                let sent = last_post(&worker);
                if kind.honors_salt(path) {
                    assert!(json_of(&sent)["cache_salt"].is_string(), "{case}");
                } else if kind.rejects_salt(path) {
                    assert_eq!(sent.body, body.to_string().as_bytes(), "{case}");
                }

                // A tenant sees its own hits wherever the salt is certain to work.
                let is_certain = kind.honors_salt(path) && kind != Kind::TensorRt;
                let repeated = fleet.send(B, path, &body).await;
                assert_eq!(repeated.shows_hit(), is_certain, "{case}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_requires_isolation_is_refused_unless_the_salt_is_certain_to_work() {
    for kind in Kind::ALL {
        let worker = kind.start().await;
        let fleet = Fleet::of_kind(kind, &worker, [", isolate = true", ", isolate = false"]).await;

        for path in PATHS {
            let case = format!("{kind:?} {path}");
            let body = body(&case, false);
            let is_certain = kind.honors_salt(path) && kind != Kind::TensorRt;
            let status = fleet.send(A, path, &body).await.status;
            assert_eq!(status, if is_certain { 200 } else { 403 }, "{case}");

            assert!(!fleet.send(B, path, &body).await.shows_hit(), "{case}");
            assert!(fleet.send(B, path, &body).await.shows_hit(), "{case}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_in_a_mixed_pool_gets_the_body_that_suits_its_engine() {
    let vllm = Kind::Vllm.start().await;
    let unknown = Kind::Unknown.start().await;

    for (failing, kind) in [(&vllm, Kind::Vllm), (&unknown, Kind::Unknown)] {
        let other_kind = if kind == Kind::Vllm {
            Kind::Unknown
        } else {
            Kind::Vllm
        };
        let serving = other_kind.start().await;
        failing.set_script(move |request| match request.path() {
            COMPLETIONS => missing("503 Service Unavailable"),
            path => kind.describe(path),
        });
        let fleet = Fleet::start(&[failing, &serving], ["", ""], &[]).await;

        let mut topics = 0..100;
        while posts(failing).is_empty() {
            let topic = topics.next().expect("a request reaches each worker");
            let body = body(&topic.to_string(), false);
            for key in [A, B] {
                let seen = fleet.send(key, COMPLETIONS, &body).await;
                assert!(seen.status == 200 && !seen.shows_hit(), "{seen:?}");
            }
        }

        for (worker, kind) in [(failing, kind), (&serving, other_kind)] {
            let is_salted = |request: &Recorded| json_of(request)["cache_salt"].is_string();
            let suits = |request: &Recorded| is_salted(request) == (kind == Kind::Vllm);
            assert!(posts(worker).iter().all(suits), "{kind:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_salt_a_tenant_keeps_its_own_routing_and_only_the_operator_sees_hits() {
    let worker = Kind::LlamaCpp.start().await;
    let fleet = Fleet::start(&[&worker], ["", ""], &[]).await;
    let mut chat = body("secret", true);
    chat["return_progress"] = json!(true);

    fleet.send(A, CHAT, &chat).await;
    assert_eq!(json_of(&last_post(&worker)).get("return_progress"), None);
    fleet.gateway.until_placed().await;
    assert!(predicted(&response_of(fleet.request(A, CHAT, &chat)).await) > 0);
    assert_eq!(
        predicted(&response_of(fleet.request(B, CHAT, &chat)).await),
        0
    );

    // A stored response has a usage report too.
    fleet.send(B, RESPONSES, &body("stored", false)).await;
    let url = fleet.gateway.url("/v1/responses/resp_1");
    let stored = Seen::of(client().get(url).bearer_auth(B)).await;
    assert!(stored.status == 200 && !stored.shows_hit(), "{stored:?}");

    let compressible = fleet.request(B, "/v1/embeddings", &chat);
    Seen::of(compressible.header("accept-encoding", "gzip")).await;
    assert_eq!(
        last_post(&worker).header("accept-encoding"),
        Some("identity")
    );

    let texts = [
        "on llama.cpp engines, response times can reveal",
        "574 reported",
    ];
    until_doctor(&fleet.gateway, &texts).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_of_unknown_kind_serves_at_once_without_a_salt() {
    let worker = FakeWorker::for_all_paths(|request| match request.path() {
        "/v1/models" => vec![Step::Await],
        CHAT => json_page(&Kind::Unknown.response(CHAT, HIT_TOKENS)),
        path => Kind::Unknown.describe(path),
    })
    .await;
    let gateway = Tenants::start(&[&worker], &[&format!("w0.models = ['{MODEL}']")]).await;

    let seen = Seen::of(gateway.chat(A, "hi")).await;
    assert!(seen.status == 200 && !seen.shows_hit(), "{seen:?}");
    assert_eq!(json_of(&last_post(&worker)).get("cache_salt"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn named_tenants_are_isolated_and_no_client_salt_reaches_another_tenant() {
    let worker = Kind::Vllm.start().await;
    let settings = [", trusted_proxy = true", ""];
    let fleet = Fleet::start(&[&worker], settings, &["tenant_header = 'x-team'"]).await;
    let hits = async |key, team: &str, body: &Value| {
        let request = fleet.request(key, CHAT, body).header("x-team", team);
        Seen::of(request).await.shows_hit()
    };

    let mut chat = body("secret", false);
    assert!(!hits(A, "red", &chat).await);
    assert!(hits(A, "red", &chat).await);
    let salt_of_red = json_of(&last_post(&worker))["cache_salt"].clone();
    assert!(!hits(A, "blue", &chat).await);

    // Only a trusted proxy can name tenants.
    assert!(!hits(B, "red", &chat).await);
    assert!(hits(B, "blue", &chat).await);

    chat["cache_salt"] = salt_of_red;
    assert!(!hits(A, "blue", &chat).await);
    assert!(!hits(B, "red", &chat).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_key_is_not_isolated_until_a_reload_adds_another() {
    let worker = Kind::Vllm.start().await;
    let fleet = Fleet::start(&[&worker], ["", ""], &[]).await;
    let (dir, both_keys) = keys(["", ""]);
    let one_key = format!(
        "keys = [{{ name = 'a', file = {:?} }}]",
        dir.path().join("a")
    );
    let chat = body("secret", false);

    let reloaded = reload(&fleet.gateway, &[(0, &worker)], &one_key).await;
    assert_eq!(reloaded.status(), 200);
    fleet.send(A, CHAT, &chat).await;
    assert_eq!(last_post(&worker).body, chat.to_string().as_bytes());
    assert!(fleet.send(A, "/invocations", &chat).await.shows_hit());

    let reloaded = reload(&fleet.gateway, &[(0, &worker)], &both_keys).await;
    assert_eq!(reloaded.status(), 200);
    assert!(!fleet.send(B, CHAT, &chat).await.shows_hit());
    assert!(!fleet.send(B, "/invocations", &chat).await.shows_hit());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_prefill_and_decode_workers_get_the_same_salt() {
    let prefill = FakeWorker::for_all_paths(|request| match request.path() {
        CHAT => {
            let mut response = Kind::Vllm.response(CHAT, 0);
            response["kv_transfer_params"] = json!({"remote_block_ids": [1]});
            json_page(&response)
        }
        path => Kind::Vllm.describe(path),
    })
    .await;
    let decode = Kind::Vllm.start().await;
    let roles = ["w0.role = 'prefill'", "w1.role = 'decode'"];
    let fleet = Fleet::start(&[&prefill, &decode], ["", ""], &roles).await;

    // A short prompt would skip the prefill worker.
    let long = body(&"secret ".repeat(400), false);
    assert_eq!(fleet.send(A, CHAT, &long).await.status, 200);
    let [prefilled, decoded] = [&prefill, &decode].map(|worker| json_of(&last_post(worker)));
    assert!(decoded["cache_salt"].is_string() && decoded["kv_transfer_params"].is_object());
    assert_eq!(prefilled["cache_salt"], decoded["cache_salt"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transcription_that_looks_like_json_is_not_redacted() {
    const PATH: &str = "/v1/audio/transcriptions";
    const TEXT: &str = r#"{Man: "Stop, please} and then we left."#;
    let worker = FakeWorker::for_all_paths(|request| match request.path() {
        PATH => vec![reply("200 OK", "text/plain", TEXT)],
        path => Kind::Vllm.describe(path),
    })
    .await;
    let fleet = Fleet::start(&[&worker], ["", ""], &[]).await;

    let response = text_of(fleet.request(A, PATH, &body("secret", false))).await;
    assert_eq!(response, (200, TEXT.to_owned()));
}
