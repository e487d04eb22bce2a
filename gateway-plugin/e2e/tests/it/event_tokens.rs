//! Requests find the blocks that events report, with the rendering, the salts and the adapters of each engine.
//!
//! Each prompt is sent once, so only events can predict its cached tokens.

use covey::{Api, WorkerId};
use covey_prompt::{EngineDialect, Tokenizer, TokenizerOptions};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::kit::*;

const BLOCK_TOKENS: usize = 4;

/// A gateway with a tokenizer, and one engine with the model `a` and the adapter `sql`.
struct Setup {
    gateway: TestGateway,
    publisher: Publisher,
    tokenizer: Tokenizer,
    blocks: usize,
    engines: Vec<FakeWorker>,
    /// A reload reads the tokenizer again.
    _model: TempDir,
}

fn model(template: &str) -> TempDir {
    let model = model_dir("chatml");
    std::fs::write(model.path().join("chat_template.jinja"), template).expect("written");
    model
}

impl Setup {
    async fn start(dialect: Dialect) -> Self {
        Self::start_with(|engine| engine.dialect = dialect, false).await
    }

    /// `lists_endpoint` puts the event endpoint into the gateway's configuration, so that it needs no discovery.
    async fn start_with(
        configure: impl Fn(&mut covey_worker::scripted::State),
        lists_endpoint: bool,
    ) -> Self {
        let model = model("{{ tools | tojson }}{{ messages[0].content }}");
        let publisher = Publisher::start().await;
        let engines = FakeWorker::fleet(&["a"]).await;
        configure(&mut engines[0].state());
        engines[0].state().adapters = vec!["sql"];
        engines[0].state().events_port = publisher.port();
        let path = model.path().to_str().expect("a path");
        let endpoint = format!(
            "w0.events = 'tcp://127.0.0.1:{}'",
            publisher.port().expect("a port")
        );
        let mut settings = vec!["--tokenizer", path, "tokens.block_tokens = 4"];
        settings.extend(lists_endpoint.then_some(endpoint.as_str()));
        let gateway = gateway_for(&engines, &settings).await;
        until_subscribed(&publisher, 1).await;
        Self {
            gateway,
            publisher,
            tokenizer: Tokenizer::load(model.path(), TokenizerOptions::default()).expect("loads"),
            blocks: 0,
            engines,
            _model: model,
        }
    }

    /// Publishes the blocks of a rendered prompt, with `more` fields for their number, and waits for the index. Returns
    /// the number of their tokens.
    async fn store(&mut self, text: &str, more: impl Fn(usize) -> Value) -> u64 {
        let body = json!({"prompt": text, "add_special_tokens": false}).to_string();
        let ids = self
            .tokenizer
            .token_ids(EngineDialect::Vllm, Api::Completions, body.as_bytes());
        let ids = ids.expect("token IDs");
        // An engine computes the last token again.
        let blocks = (ids.len() - 1) / BLOCK_TOKENS;
        let first = self.blocks;
        self.blocks += blocks;
        let mut event = more(blocks);
        event["type"] = "BlockStored".into();
        event["block_hashes"] = (first..self.blocks).collect();
        event["token_ids"] = ids[..blocks * BLOCK_TOKENS].into();
        event["block_size"] = BLOCK_TOKENS.into();
        self.publisher.publish(&[event]).await;
        let worker = WorkerId::new("w0", 0).expect("an ID");
        until("the index has the blocks", || {
            let feed = self.gateway.router().link().feed(&worker);
            feed.is_some_and(|feed| feed.blocks == self.blocks)
        })
        .await;
        (blocks * BLOCK_TOKENS) as u64
    }

    /// Sends a chat with one message and `more` fields. Returns the predicted tokens.
    async fn predicted(&self, model: &str, text: &str, mut more: Value) -> u64 {
        more["model"] = model.into();
        more["messages"] = json!([{"role": "user", "content": text}]);
        let request = self.gateway.post(CHAT);
        let response = response_of(request.header("x-request-id", "chat").json(&more)).await;
        assert_eq!(response.status(), 200);
        header(&response, "x-covey-predicted-tokens")
            .parse()
            .expect("a number")
    }
}

/// Returns a text that shares no block with those of other numbers. Its tokens are long, because the estimated length
/// of a prompt limits predictions until the self-check has passed.
fn text(number: u8) -> String {
    format!("{number}{}", " assistant".repeat(40))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chat_with_one_tool_is_rendered_as_the_engine_of_the_worker_does() {
    let tool =
        r#"{"type": "function", "function": {"name": "f", "description": "d", "parameters": {}}"#;
    let legacy_end = r#", "defer_loading": null}"#;
    for (dialect, version, lists_endpoint, end) in [
        (Dialect::Vllm, "", false, "}"),
        (Dialect::Sglang, "1.0.1", false, "}"),
        (Dialect::Sglang, "0.5.23", false, legacy_end),
        (Dialect::Sglang, "0.5.23", true, legacy_end),
    ] {
        let configure = |engine: &mut covey_worker::scripted::State| {
            engine.dialect = dialect;
            engine.sglang_version = version;
        };
        let mut setup = Setup::start_with(configure, lists_endpoint).await;
        let stored = setup
            .store(&format!("[{tool}{end}]{}", text(1)), |_| json!({}))
            .await;
        let tool: Value = serde_json::from_str(&format!("{tool}}}")).expect("JSON");
        let predicted = setup
            .predicted("a", &text(1), json!({"tools": [tool]}))
            .await;
        assert_eq!(predicted, stored, "{dialect:?} {version}, {lists_endpoint}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_of_sglang_are_found_only_with_their_salt_and_adapter() {
    let mut setup = Setup::start(Dialect::Sglang).await;
    let (salted, plain) = (json!({"cache_salt": "s"}), json!({}));
    let rendered = |number| format!("null{}", text(number));
    let stored = setup.store(&rendered(1), |_| salted.clone()).await;
    assert_eq!(setup.predicted("a", &text(1), plain.clone()).await, 0);
    assert_eq!(
        setup
            .predicted("a", &text(1), json!({"cache_salt": "t"}))
            .await,
        0
    );
    assert_eq!(setup.predicted("a", &text(1), salted).await, stored);
    let stored = setup
        .store(&rendered(2), |_| json!({"lora_name": "sql"}))
        .await;
    assert_eq!(setup.predicted("a", &text(2), plain.clone()).await, 0);
    assert_eq!(
        setup.predicted("a:sql", &text(2), plain.clone()).await,
        stored
    );
    // These events could also be those of another tenant.
    setup.store(&rendered(3), |_| plain.clone()).await;
    assert_eq!(
        setup
            .predicted("a", &text(3), json!({"extra_key": "k"}))
            .await,
        0
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_adapter_in_the_extra_keys_of_vllm_does_not_hide_its_blocks() {
    let mut setup = Setup::start(Dialect::Vllm).await;
    let fields = |blocks| {
        let mut keys = vec![json!(["sql"]); blocks];
        keys[0] = json!(["sql", "s"]);
        json!({"lora_name": "sql", "extra_keys": keys})
    };
    let stored = setup.store(&format!("null{}", text(1)), fields).await;
    let salted = json!({"cache_salt": "s"});
    assert_eq!(setup.predicted("a", &text(1), salted.clone()).await, 0);
    assert_eq!(setup.predicted("sql", &text(1), salted).await, stored);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_finds_only_the_blocks_with_the_salt_that_the_gateway_gave_it() {
    let mut setup = Setup::start(Dialect::Vllm).await;
    let path = setup.gateway.dir.path().join("covey.toml");
    let mut config = std::fs::read_to_string(&path).expect("a file");
    for name in ["a", "b"] {
        std::fs::write(path.with_file_name(name), name.repeat(16)).expect("written");
        config += &format!("[[keys]]\nname = '{name}'\nfile = '{name}'\n");
    }
    std::fs::write(&path, config).expect("written");
    assert_eq!(status_of(setup.gateway.admin_post("/reload")).await, 200);

    let predicted_for = async |setup: &Setup, name: &str, number| {
        let chat = json!({"model": "a", "messages": [{"role": "user", "content": text(number)}]});
        let request = setup.gateway.post(CHAT).bearer_auth(name.repeat(16));
        predicted(&response_of(request.json(&chat)).await)
    };
    predicted_for(&setup, "a", 1).await;
    let sent = setup.engines[0].requests().pop().expect("a request");
    let sent: Value = serde_json::from_slice(&sent.body).expect("JSON");

    let fields = |blocks| {
        let mut keys = vec![Value::Null; blocks];
        keys[0] = json!([sent["cache_salt"]]);
        json!({"extra_keys": keys})
    };
    let stored = setup.store(&format!("null{}", text(2)), fields).await;
    assert_eq!(predicted_for(&setup, "b", 2).await, 0);
    assert_eq!(predicted_for(&setup, "a", 2).await, stored);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_template_that_does_not_compile_is_only_a_warning() {
    let (model, engines) = (model("{% for %}"), FakeWorker::fleet(&["a"]).await);
    let path = model.path().to_str().expect("a path");
    let setting = format!("tokens.tokenizers.a = '{path}'");
    let dir = tempfile::tempdir().unwrap();
    settings("gateway", &urls(&engines))
        .with(&[&setting])
        .write(dir.path())
        .unwrap();
    let mut check = covey(&["gateway", "--check"]);
    let output = check
        .arg(dir.path().join("covey.toml"))
        .output()
        .expect("it runs");
    let warnings = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && warnings.contains("does not compile"),
        "{warnings}"
    );

    let gateway = gateway_for(&engines, &[&setting, "tokens.block_tokens = 4"]).await;
    let chat = json!({"model": "a", "messages": [{"role": "user", "content": "Hi"}]});
    let request = gateway.post(CHAT);
    assert_eq!(status_of(request.json(&chat)).await, 200);
    let report = gateway.json("/doctor").await;
    assert!(
        report["warnings"].to_string().contains("does not compile"),
        "{report}"
    );
    assert_eq!(report["untokenized"]["template"], 1, "{report}");
}

/// The engine counts other tokens than the gateway and stores other blocks, as with a wrong chat template.
#[tokio::test(flavor = "multi_thread")]
async fn a_failed_self_check_is_named_by_the_doctor_the_metrics_and_the_decision() {
    let mut setup = Setup::start(Dialect::Vllm).await;
    setup.store(&text(1), |_| json!({})).await;
    // The engine counts four bytes as a token.
    let labels = [("model", "a"), ("kind", "chat"), ("reason", "tokenization")];
    let read = async || {
        setup.predicted("a", &text(2), json!({})).await;
        metric(&setup.gateway, "covey_model_self_check_passed", &labels).await
    };
    until_read("the self-check fails", read, |it| *it == Some(0.0)).await;
    setup.predicted("a", &text(2), json!({})).await;
    let address = setup.gateway.running.admin_listen().to_string();
    let doctor = covey(&["doctor", &address]).output().expect("it runs");
    let text = String::from_utf8_lossy(&doctor.stdout);
    assert!(
        text.contains("self-check of chat requests: failed (tokenization)"),
        "{text}"
    );
    assert_eq!(doctor.status.code(), Some(1));
    let last = setup.gateway.json("/decisions?last=1").await;
    let sources = &last["decisions"][0]["sources"];
    assert_eq!(
        (&sources["self_check"], &sources["cause"]),
        (&json!("failed"), &json!("tokenization"))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_names_the_limiting_lane_and_the_doctor_a_missing_chunk_size() {
    let mut setup = Setup::start(Dialect::Vllm).await;
    let group = |number: u32, kind: &'static str| move |_| json!({"group_idx": number, "kv_cache_spec_kind": kind, "kv_cache_spec_sliding_window": (number == 0).then_some(8)});
    let rendered = |number| format!("null{}", text(number));
    let stored = setup.store(&rendered(1), group(1, "full_attention")).await;
    setup.store(&rendered(2), group(0, "sliding_window")).await;
    assert_eq!(setup.predicted("a", &text(1), json!({})).await, 0);
    let address = setup.gateway.running.admin_listen().to_string();
    let output = |args: &[&str]| {
        let output = covey(args).output().expect("it runs");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let explained = output(&["explain", "chat", "--admin", &address]);
    let row = format!("limited by sliding window: 0 of {stored} tokens");
    assert!(explained.contains(&row), "{explained}");

    setup
        .store(&rendered(3), group(2, "chunked_local_attention"))
        .await;
    setup.predicted("a", &text(3), json!({})).await;
    let doctor = output(&["doctor", &address]);
    let lanes = "lanes: sliding window of 8 tokens, full attention, chunked local attention";
    assert!(
        doctor.contains(lanes) && doctor.contains("set tokens.attention_chunks"),
        "{doctor}"
    );
    let name = "covey_gateway_unknown_lanes_requests_total";
    assert_eq!(
        metric(&setup.gateway, name, &[("reason", "chunk")]).await,
        Some(1.0)
    );
}
