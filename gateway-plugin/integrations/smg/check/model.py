"""A tiny model without weights. Each word is one token of four bytes, which is also what `covey-sim worker` assumes."""

import itertools
import json

MODEL = "my-model"
WORDS = ["".join(letters) for letters in itertools.product("bdfgklmnprst", "aeiou", "bdfgklmnprst")]
VOCABULARY = ["<unk>", "</s>", "user", "assistant", *WORDS]
CONTEXT_TOKENS = 4096
CHAT_TEMPLATE = (
    "{% for message in messages %}{{ message.role }} {{ message.content }} {% endfor %}"
    "{% if add_generation_prompt %}assistant {% endif %}"
)
FILES = {
    "tokenizer.json": {
        "version": "1.0",
        "added_tokens": [],
        "pre_tokenizer": {"type": "WhitespaceSplit"},
        "model": {
            "type": "WordLevel",
            "unk_token": "<unk>",
            "vocab": {word: token for token, word in enumerate(VOCABULARY)},
        },
    },
    "tokenizer_config.json": {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "eos_token": "</s>",
        "chat_template": CHAT_TEMPLATE,
    },
    "config.json": {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "torch_dtype": "float32",
        "vocab_size": len(VOCABULARY),
        "max_position_embeddings": CONTEXT_TOKENS,
        "bos_token_id": 0,
        "eos_token_id": 1,
        "hidden_size": 128,
        "intermediate_size": 128,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
        "num_key_value_heads": 1,
        "head_dim": 64,
    },
}


def write_model(lab):
    """Returns the model's directory."""
    directory = lab.directory / "model"
    if not directory.exists():
        directory.mkdir()
        for name, content in FILES.items():
            (directory / name).write_text(json.dumps(content))
    return str(directory)
