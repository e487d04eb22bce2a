//! Tokenizers, the block size, and adapters in the configuration.
//!
//! Not here: the tokenizers themselves, and block sizes in events (`covey::request`).

use std::path::Path;
use std::sync::Arc;

use covey::TokenSettings as Tokens;
use covey::request::{Tokenizer, TokenizerOptions};
use covey_crdt::id::ModelName;
use covey_crdt::limits::BLOCK_UNITS_MAX;

use super::error::ConfigError;
use super::model;
use super::settings::Settings;

/// Loads the tokenizers.
pub(super) fn parse(settings: &Settings, models: &[ModelName]) -> Result<Tokens, ConfigError> {
    let given = &settings.tokens;
    if given
        .block_tokens
        .is_some_and(|size| !(1..=BLOCK_UNITS_MAX).contains(&size))
    {
        let problem = "must be 1 to 65536, the block size of the workers; without this setting, the workers report it";
        return Err(ConfigError::new("tokens.block_tokens", problem));
    }
    let mut adapters = Vec::new();
    for name in &settings.adapters {
        let adapter = model("adapters", name)?;
        if models.contains(&adapter) {
            return Err(ConfigError::new(
                "adapters",
                format!("{name:?} is also in `models`; a name is either of them"),
            ));
        }
        adapters.push(adapter);
    }
    let options = TokenizerOptions {
        cache_bytes: usize::try_from(given.cache).unwrap_or(usize::MAX),
        trust_request_template: given.trust_request_chat_template,
    };
    let load = |path: &Path| {
        let tokenizer = Tokenizer::load(path, options)
            .map_err(|error| ConfigError::new("tokens.tokenizers", error))?;
        Ok(Arc::new(tokenizer))
    };
    let mut tokenizers: Vec<(ModelName, Arc<Tokenizer>)> = Vec::new();
    for (name, path) in given.tokenizers.iter().filter(|(name, _)| *name != "*") {
        let Some(model) = models.iter().find(|model| model.as_str() == name) else {
            let problem = format!("{name:?} is not in `models`; name a model, or `*` for all");
            return Err(ConfigError::new("tokens.tokenizers", problem));
        };
        tokenizers.push((model.clone(), load(path)?));
    }
    if let Some(path) = given.tokenizers.get("*") {
        let tokenizer = load(path)?;
        for model in models {
            if !tokenizers.iter().any(|(known, _)| known == model) {
                tokenizers.push((model.clone(), Arc::clone(&tokenizer)));
            }
        }
    }
    Ok(Tokens {
        tokenizers,
        block_tokens: given.block_tokens,
        adapters,
    })
}
