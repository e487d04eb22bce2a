//! Tiny models in temporary directories.
//!
//! Their tokenizer and chat template are those of the fixture `tests/tokens/cases.json`. Only [`Model::pretrained`] is
//! downloaded.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::kit::*;

/// Name of the second model. It has more layers than the first one, and the same tokenizer.
pub(crate) const OTHER_MODEL: &str = "other-model";
const HIDDEN: usize = 64;
const INTERMEDIATE: usize = 128;
const HEAD: usize = 32;

/// Renders parts one by one. SGLang drops the images of a request if the template takes only strings.
const VISION_TEMPLATE: &str = "\
    {%- for message in messages -%}\
        {{- '<|im_start|>' + message.role + '\n' -}}\
        {%- if message.content is string -%}{{- message.content -}}{%- else -%}\
            {%- for part in message.content -%}\
                {{- part.text if part.type == 'text' else '<|vision_start|><|image_pad|><|vision_end|>' -}}\
            {%- endfor -%}\
        {%- endif -%}\
        {{- '<|im_end|>\n' -}}\
    {%- endfor -%}\
    {%- if add_generation_prompt -%}{{- '<|im_start|>assistant\n' -}}{%- endif -%}";

/// Directory of the model, and the fixture that it was written from.
pub(crate) struct Model {
    pub(crate) name: &'static str,
    dir: tempfile::TempDir,
    pub(crate) fixture: Value,
}

impl Model {
    /// Name of the model in the fixture that provides the chat template. The template supports tools and reasoning.
    pub(crate) const TEMPLATE: &str = "reasoning";

    /// Writes a Llama without weights.
    pub(crate) fn text(name: &'static str, layers: usize) -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/tokens/cases.json");
        let fixture: Value =
            serde_json::from_slice(&std::fs::read(path).expect("a fixture")).expect("JSON");
        let mut models = fixture["models"].as_array().expect("models").iter();
        let source = models
            .find(|model| model["name"] == Self::TEMPLATE)
            .expect("a model of that name")
            .clone();
        let dir = tempfile::tempdir().expect("a directory");
        let model = Self { name, dir, fixture };
        let tokenizer = &model.fixture["tokenizers"][source["tokenizer"].as_str().expect("a name")];
        model.write("tokenizer.json", tokenizer);
        model.write("tokenizer_config.json", &source["config"]);
        let config = json!({
            "architectures": ["LlamaForCausalLM"], "model_type": "llama", "torch_dtype": "float32",
            "vocab_size": vocabulary_size(tokenizer), "max_position_embeddings": 8192,
            "hidden_size": HIDDEN, "intermediate_size": INTERMEDIATE, "num_hidden_layers": layers,
            "num_attention_heads": HIDDEN / HEAD, "num_key_value_heads": 1, "head_dim": HEAD,
            "hidden_act": "silu", "rms_norm_eps": 1e-5, "bos_token_id": 0, "eos_token_id": 6,
        });
        model.write("config.json", &config);
        model
    }

    /// Writes a Llama of 13 million parameters without weights. Computing it takes longer than serving HTTP.
    pub(crate) fn wide() -> Self {
        let model = Self::text(MODEL, 4);
        let mut config = model.read("config.json");
        for (name, value) in [
            ("hidden_size", 512),
            ("intermediate_size", 1_536),
            ("head_dim", 64),
            ("num_attention_heads", 8),
            ("num_key_value_heads", 2),
        ] {
            config[name] = json!(value);
        }
        model.write("config.json", &config);
        model
    }

    /// Writes a Gemma 3 without weights. Three of its four layers have a sliding window.
    pub(crate) fn window() -> Self {
        Self::hybrid(
            "sliding_attention",
            &json!({
                "architectures": ["Gemma3ForCausalLM"], "model_type": "gemma3_text",
                "sliding_window": 128, "query_pre_attn_scalar": HEAD,
            }),
        )
    }

    /// Writes a Qwen3.5 without weights. Three of its four layers have a recurrent state. vLLM raises its blocks to 160
    /// tokens, so that a state fits into one.
    pub(crate) fn recurrent() -> Self {
        // The kernels for the CPU need this type and this size of a head.
        Self::hybrid(
            "linear_attention",
            &json!({
                "architectures": ["Qwen3_5ForCausalLM"], "model_type": "qwen3_5_text", "torch_dtype": "bfloat16",
                "head_dim": 128, "linear_key_head_dim": 128, "linear_value_head_dim": 128,
                "linear_num_key_heads": 1, "linear_num_value_heads": 1,
            }),
        )
    }

    fn hybrid(layer_type: &str, settings: &Value) -> Self {
        let model = Self::text(MODEL, 4);
        let mut config = model.read("config.json");
        // As in the real models, full attention is the last group.
        config["layer_types"] = json!([layer_type, layer_type, layer_type, "full_attention"]);
        for (name, value) in settings.as_object().expect("settings") {
            config[name] = value.clone();
        }
        model.write("config.json", &config);
        model
    }

    /// Writes a Qwen2-VL without weights. It needs one token for 28 × 28 pixels.
    pub(crate) fn vision() -> Self {
        let model = Self::text(MODEL, 1);
        let (mut tokenizer, mut config) = (model.read("tokenizer.json"), model.read("config.json"));
        for (setting, text) in [
            ("vision_start_token_id", "<|vision_start|>"),
            ("vision_end_token_id", "<|vision_end|>"),
            ("image_token_id", "<|image_pad|>"),
            ("video_token_id", "<|video_pad|>"),
        ] {
            let id = vocabulary_size(&tokenizer);
            let added = tokenizer["added_tokens"].as_array_mut().expect("tokens");
            let mut token = added[0].clone();
            (token["id"], token["content"]) = (json!(id), json!(text));
            added.push(token);
            config[setting] = json!(id);
        }
        config["vocab_size"] = json!(vocabulary_size(&tokenizer));
        config["architectures"] = json!(["Qwen2VLForConditionalGeneration"]);
        config["model_type"] = json!("qwen2_vl");
        config["rope_theta"] = json!(10_000.0);
        // The sections add up to half of a head.
        config["rope_scaling"] = json!({"type": "mrope", "mrope_section": [4, 6, 6]});
        config["vision_config"] = json!({
            "depth": 1, "in_chans": 3, "embed_dim": HIDDEN, "hidden_size": HIDDEN, "num_heads": 2, "mlp_ratio": 2,
        });
        model.write("tokenizer.json", &tokenizer);
        model.write("config.json", &config);
        let preprocessor = json!({
            "image_processor_type": "Qwen2VLImageProcessor", "processor_class": "Qwen2VLProcessor",
            "min_pixels": 56 * 56, "max_pixels": 336 * 336,
        });
        model.write("preprocessor_config.json", &preprocessor);
        model.edit_template(|_| VISION_TEMPLATE.to_owned());
        model
    }

    /// Writes a Llama with random weights.
    ///
    /// The weights that engines generate themselves (`--load-format dummy`) are so small that the output depends only
    /// on the last token. It would not show a wrong KV cache.
    pub(crate) fn with_weights() -> Self {
        const LAYERS: usize = 2;
        let model = Self::text(MODEL, LAYERS);
        let vocabulary = vocabulary_size(&model.read("tokenizer.json"));
        let mut tensors = vec![
            ("model.embed_tokens".to_owned(), vec![vocabulary, HIDDEN]),
            ("model.norm".to_owned(), vec![HIDDEN]),
            ("lm_head".to_owned(), vec![vocabulary, HIDDEN]),
        ];
        for layer in 0..LAYERS {
            let of_layer = [
                ("input_layernorm", vec![HIDDEN]),
                ("self_attn.q_proj", vec![HIDDEN, HIDDEN]),
                ("self_attn.k_proj", vec![HEAD, HIDDEN]),
                ("self_attn.v_proj", vec![HEAD, HIDDEN]),
                ("self_attn.o_proj", vec![HIDDEN, HIDDEN]),
                ("post_attention_layernorm", vec![HIDDEN]),
                ("mlp.gate_proj", vec![INTERMEDIATE, HIDDEN]),
                ("mlp.up_proj", vec![INTERMEDIATE, HIDDEN]),
                ("mlp.down_proj", vec![HIDDEN, INTERMEDIATE]),
            ];
            tensors.extend(
                of_layer.map(|(name, shape)| (format!("model.layers.{layer}.{name}"), shape)),
            );
        }
        let file = model.path().join("model.safetensors");
        std::fs::write(file, random_safetensors(&tensors)).expect("written");
        model
    }

    /// Downloads SmolLM2-135M-Instruct, which writes English text. `python` must have `huggingface_hub`, which caches it.
    pub(crate) fn pretrained(python: &Path) -> Self {
        const DOWNLOAD: &str = "\
import shutil, sys
from huggingface_hub import hf_hub_download
for name in ['config.json', 'tokenizer.json', 'tokenizer_config.json', 'model.safetensors']:
    shutil.copyfile(hf_hub_download('HuggingFaceTB/SmolLM2-135M-Instruct', name), f'{sys.argv[1]}/{name}')";

        let model = Self {
            name: MODEL,
            dir: tempfile::tempdir().expect("a directory"),
            fixture: Value::Null,
        };
        let download = Command::new(python)
            .args(["-c", DOWNLOAD])
            .arg(model.path())
            .status();
        assert!(download.expect("Python").success(), "the download failed");

        // Many CPUs have to emulate bfloat16.
        model.with_dtype("float32")
    }

    pub(crate) fn with_dtype(self, dtype: &str) -> Self {
        let mut config = self.read("config.json");
        config["torch_dtype"] = json!(dtype);
        self.write("config.json", &config);
        self
    }

    /// Writes a LoRA adapter with random weights for [`Self::with_weights`], in PEFT's format. Returns its directory.
    pub(crate) fn write_adapter(&self, name: &str) -> PathBuf {
        const LORA_RANK: usize = 8;
        const MODULE: &str = "base_model.model.model.layers.0.self_attn.q_proj";

        let dir = self.path().join(name);
        std::fs::create_dir_all(&dir).expect("a directory");

        let config = json!({"peft_type": "LORA", "r": LORA_RANK, "lora_alpha": LORA_RANK, "target_modules": ["q_proj"]});
        self.write(&format!("{name}/adapter_config.json"), &config);

        let weights = random_safetensors(&[
            (format!("{MODULE}.lora_A"), vec![LORA_RANK, HIDDEN]),
            (format!("{MODULE}.lora_B"), vec![HIDDEN, LORA_RANK]),
        ]);
        std::fs::write(dir.join("adapter_model.safetensors"), weights).expect("written");
        dir
    }

    /// Returns a copy of the tokenizer with another chat template.
    pub(crate) fn with_template(&self, edit: impl Fn(&str) -> String) -> Self {
        let copy = Self::text(self.name, 1);
        for name in ["config.json", "tokenizer.json", "tokenizer_config.json"] {
            copy.write(name, &self.read(name));
        }
        copy.edit_template(edit);
        copy
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn dtype(&self) -> String {
        let config = self.read("config.json");
        config["torch_dtype"].as_str().expect("a type").to_owned()
    }

    pub(crate) fn has_weights(&self) -> bool {
        self.path().join("model.safetensors").exists()
    }

    fn edit_template(&self, edit: impl Fn(&str) -> String) {
        let mut config = self.read("tokenizer_config.json");
        let template = edit(config["chat_template"].as_str().expect("a template"));
        assert_ne!(config["chat_template"], template, "the edit has no effect");
        config["chat_template"] = json!(template);
        self.write("tokenizer_config.json", &config);
    }

    fn read(&self, name: &str) -> Value {
        let bytes = std::fs::read(self.path().join(name)).expect("a file");
        serde_json::from_slice(&bytes).expect("JSON")
    }

    fn write(&self, name: &str, content: &Value) {
        std::fs::write(self.path().join(name), content.to_string()).expect("written");
    }
}

fn vocabulary_size(tokenizer: &Value) -> usize {
    let added = tokenizer["added_tokens"].as_array().expect("tokens");
    let vocabulary = tokenizer["model"]["vocab"].as_object().expect("tokens");
    let ids = added.iter().map(|token| &token["id"]);
    let last = ids.chain(vocabulary.values()).filter_map(Value::as_u64);
    last.max().expect("tokens") as usize + 1
}

/// Encodes tensors of the given names and shapes in the [format](https://github.com/huggingface/safetensors#format) of
/// Hugging Face. Vectors are the scales of norms, and are 1. Matrices are uniform between -0.5 and 0.5.
fn random_safetensors(tensors: &[(String, Vec<usize>)]) -> Vec<u8> {
    let (mut header, mut data) = (json!({}), Vec::new());
    for (name, shape) in tensors {
        let start = data.len();
        for nth in 0..shape.iter().product::<usize>() {
            let random = xxh3_64_with_seed(name.as_bytes(), nth as u64) as u16;
            let weight = f32::from(random) / f32::from(u16::MAX) - 0.5;
            data.extend(if shape.len() == 1 { 1.0 } else { weight }.to_le_bytes());
        }
        header[format!("{name}.weight")] =
            json!({"dtype": "F32", "shape": shape, "data_offsets": [start, data.len()]});
    }
    let mut header = header.to_string().into_bytes();
    // Aligns the tensors.
    header.resize(header.len().next_multiple_of(8), b' ');
    [&(header.len() as u64).to_le_bytes()[..], &header, &data].concat()
}
