//! Real vLLM processes with a tiny model of random weights.
//!
//! The model's tokenizer and chat template are those of the fixture `tests/tokens/cases.json`, so nothing is downloaded.

use std::fs::File;
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::gateway::client;

/// Name of the second model. It has more layers than the first one, and the same tokenizer.
pub(crate) const OTHER_MODEL: &str = "other-model";
/// Tokens in one cache block. vLLM on a CPU needs a multiple of 32.
pub(crate) const BLOCK_TOKENS: usize = 32;
/// Blocks in the cache of each engine.
const CACHE_BLOCKS: usize = 1_024;
/// An engine needs a minute of CPU time to import its modules. The first start also compiles them.
const START_MAX: Duration = Duration::from_secs(1_200);

/// Directory of the model, and the fixture that it was written from.
pub(crate) struct Model {
    name: &'static str,
    dir: tempfile::TempDir,
    pub(crate) fixture: Value,
}

impl Model {
    /// Name of the model in the fixture that provides the chat template. The template supports tools and reasoning.
    pub(crate) const TEMPLATE: &str = "reasoning";

    pub(crate) fn write(name: &'static str, layers: u32) -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/tokens/cases.json");
        let fixture: Value =
            serde_json::from_slice(&std::fs::read(path).expect("a fixture")).expect("JSON");
        let models = fixture["models"].as_array().expect("models");
        let model = models
            .iter()
            .find(|model| model["name"] == Self::TEMPLATE)
            .expect("a model of that name");
        let tokenizer = &fixture["tokenizers"][model["tokenizer"].as_str().expect("a name")];
        let added = tokenizer["added_tokens"]
            .as_array()
            .expect("tokens")
            .iter()
            .filter_map(|token| token["id"].as_u64());
        let ids = tokenizer["model"]["vocab"]
            .as_object()
            .expect("tokens")
            .values()
            .filter_map(Value::as_u64);
        let config = json!({
            "architectures": ["LlamaForCausalLM"], "model_type": "llama", "torch_dtype": "float32",
            "vocab_size": ids.chain(added).max().expect("tokens") + 1, "max_position_embeddings": 8192,
            "hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": layers, "num_attention_heads": 2,
            "num_key_value_heads": 1, "head_dim": 32, "hidden_act": "silu", "rms_norm_eps": 1e-5,
            "bos_token_id": 0, "eos_token_id": 6,
        });
        let dir = tempfile::tempdir().expect("a directory");
        for (name, content) in [
            ("tokenizer.json", tokenizer),
            ("tokenizer_config.json", &model["config"]),
            ("config.json", &config),
        ] {
            std::fs::write(dir.path().join(name), content.to_string()).expect("written");
        }
        Self { name, dir, fixture }
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }
}

/// An engine process with its subprocesses. Drop kills all of them.
pub(crate) struct Engine {
    child: Child,
    python: PathBuf,
    model: PathBuf,
    pub(crate) model_name: &'static str,
    log: PathBuf,
    port: u16,
    /// Port of the KV events. Replays are served at the next one.
    events_port: u16,
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Engine {
    /// Starts `vllm serve` from the virtual environment `python`. The engine logs to `NAME.log` in `logs`.
    pub(crate) fn start(python: &Path, model: &Model, logs: &Path, name: &str) -> Self {
        let (port, events_port) = (free_ports(1), free_ports(2));
        let log = logs.join(format!("{name}.log"));
        let child = spawn(python, model.path(), model.name, &log, port, events_port);
        let model_name = model.name;
        let (python, model) = (python.to_owned(), model.path().to_owned());
        Self {
            child,
            python,
            model,
            model_name,
            log,
            port,
            events_port,
        }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Returns the settings with which a gateway reads the events of worker `id`.
    pub(crate) fn event_settings(&self, id: &str) -> [String; 2] {
        let setting = |key: &str, port: u16| format!("{id}.{key} = 'tcp://127.0.0.1:{port}'");
        [
            setting("events", self.events_port),
            setting("replay", self.events_port + 1),
        ]
    }

    /// Waits until the engine answers health checks.
    pub(crate) async fn ready(&mut self) {
        let (http, start) = (client(), Instant::now());
        let is_healthy = async |url: String| {
            http.get(url)
                .send()
                .await
                .is_ok_and(|response| response.status() == 200)
        };
        while !is_healthy(format!("{}/health", self.url())).await {
            let exit = self.child.try_wait().expect("a child");
            assert!(
                exit.is_none() && start.elapsed() < START_MAX,
                "the engine does not start: see {}",
                self.log.display()
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Sends SIGKILL to the engine's whole process group.
    pub(crate) fn kill(&mut self) {
        let group = format!("-{}", self.child.id());
        let _ = Command::new("kill")
            .args(["-s", "KILL", "--", &group])
            .stderr(Stdio::null())
            .status();
        let _ = self.child.wait();
    }

    /// Starts the engine again at the same address.
    pub(crate) fn restart(&mut self) {
        self.kill();
        self.child = spawn(
            &self.python,
            &self.model,
            self.model_name,
            &self.log,
            self.port,
            self.events_port,
        );
    }

    /// Clears the prefix cache.
    pub(crate) async fn reset(&self) {
        let response = client()
            .post(format!("{}/reset_prefix_cache", self.url()))
            .send()
            .await
            .expect("answered");
        assert_eq!(response.status(), 200);
    }
}

fn spawn(
    python: &Path,
    model: &Path,
    name: &str,
    log: &Path,
    port: u16,
    events_port: u16,
) -> Child {
    let events = json!({
        "enable_kv_cache_events": true, "publisher": "zmq",
        // vLLM binds only `*` and `ipc://`. It connects to any other address.
        "endpoint": format!("tcp://*:{events_port}"), "replay_endpoint": format!("tcp://*:{}", events_port + 1),
    });
    let log = File::options()
        .create(true)
        .append(true)
        .open(log)
        .expect("a log file");
    let mut command = Command::new(python.with_file_name("vllm"));
    command.arg("serve").arg(model);
    command.args([
        "--served-model-name",
        name,
        "--host",
        "127.0.0.1",
        "--port",
        &port.to_string(),
    ]);
    command.args([
        "--load-format",
        "dummy",
        "--enforce-eager",
        "--dtype",
        "float32",
        "--max-model-len",
        "8192",
    ]);
    command.args([
        "--block-size",
        &BLOCK_TOKENS.to_string(),
        "--num-gpu-blocks-override",
        &CACHE_BLOCKS.to_string(),
    ]);
    command.args([
        "--enable-prompt-tokens-details",
        "--trust-request-chat-template",
        "--max-num-seqs",
        "16",
    ]);
    // Provides `/render`.
    command.arg("--enable-scale-out");
    command.args(["--enable-auto-tool-choice", "--tool-call-parser", "hermes"]);
    // A model of random weights would write blanks between JSON tokens until the response is cut off.
    command.args([
        "--structured-outputs-config",
        r#"{"backend": "xgrammar", "disable_any_whitespace": true}"#,
    ]);
    command.args(["--kv-events-config", &events.to_string()]);
    for (name, value) in [
        ("VLLM_CPU_KVCACHE_SPACE", "1"),
        ("VLLM_CPU_OMP_THREADS_BIND", "nobind"),
        ("OMP_NUM_THREADS", "1"),
        // Provides `/reset_prefix_cache`.
        ("VLLM_SERVER_DEV_MODE", "1"),
        // Responses can be retrieved and continued.
        ("VLLM_ENABLE_RESPONSES_API_STORE", "1"),
        // The first request for log probabilities would compile a function for half a minute.
        ("TORCHDYNAMO_DISABLE", "1"),
        ("VLLM_NO_USAGE_STATS", "1"),
        ("HF_HUB_OFFLINE", "1"),
    ] {
        command.env(name, value);
    }
    // Without bytecode files, each start compiles the engine's modules again.
    command.env_remove("PYTHONDONTWRITEBYTECODE");
    let errors = log.try_clone().expect("a log file");
    command
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(errors)
        .process_group(0)
        .spawn()
        .expect("the engine starts")
}

/// Returns the first of `count` successive free ports. They are below the range that the kernel uses for outgoing connections,
/// because the engine binds them only after several seconds.
fn free_ports(count: u16) -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let base = 20_000 + (std::process::id() % 10_000) as u16;
    let is_free = |port: u16| TcpListener::bind(("0.0.0.0", port)).is_ok();
    loop {
        let first = base + NEXT.fetch_add(count, Ordering::Relaxed);
        if (first..first + count).all(is_free) {
            return first;
        }
    }
}
