//! Reads a model's Hugging Face tokenizer files: `tokenizer.json`, the special tokens and the chat templates.
//!
//! Each file's size is checked before the file is read.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use serde_json::{Map, Value};

/// The file size limit in bytes. The largest vocabularies take about 35 MB.
const FILE_BYTES_MAX: u64 = 256 << 20;
/// Special tokens that templates can use.
const NAMED_TOKENS: [&str; 7] = [
    "bos_token",
    "eos_token",
    "unk_token",
    "sep_token",
    "pad_token",
    "cls_token",
    "mask_token",
];

/// An error while loading a tokenizer. The operator has to fix the configured path or the files.
#[derive(Debug, thiserror::Error)]
pub enum LoadTokenizer {
    /// A file cannot be read.
    #[error("cannot read {path}: {error}; use the path of a tokenizer.json or of its directory")]
    Read {
        /// The file's path.
        path: PathBuf,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// A file is too large.
    #[error("{path} is {bytes} bytes long; the maximum is {FILE_BYTES_MAX}")]
    TooLarge {
        /// The file's path.
        path: PathBuf,
        /// Size in bytes.
        bytes: u64,
    },
    /// A file has invalid contents.
    #[error("{path} is not a valid tokenizer file: {reason}")]
    Malformed {
        /// The file's path.
        path: PathBuf,
        /// The parser's error message.
        reason: String,
    },
}

/// The contents of a model's tokenizer files.
#[derive(Clone, Debug, Default)]
pub(super) struct Files {
    pub(super) tokenizer: Vec<u8>,
    /// Path of `tokenizer.json`.
    pub(super) path: PathBuf,
    /// Special tokens by name.
    pub(super) named_tokens: Map<String, Value>,
    /// The name and source of each chat template. An unnamed template is called `default`.
    pub(super) templates: Vec<(String, String)>,
}

impl Files {
    /// Reads a `tokenizer.json`, or a directory that contains one.
    pub(super) fn read(path: &Path) -> Result<Self, LoadTokenizer> {
        if !path.is_dir() {
            return Ok(Self {
                tokenizer: read_bytes(path)?,
                path: path.to_owned(),
                ..Self::default()
            });
        }

        let tokenizer_path = path.join("tokenizer.json");
        let tokenizer = read_bytes(&tokenizer_path)?;
        let config =
            read_optional(&path.join("tokenizer_config.json"), read_json)?.unwrap_or_default();
        let token_map =
            read_optional(&path.join("special_tokens_map.json"), read_json)?.unwrap_or_default();

        let mut named_tokens = Map::new();
        for name in NAMED_TOKENS {
            let token = config
                .get(name)
                .and_then(token_text)
                .or_else(|| token_map.get(name).and_then(token_text));
            if let Some(token) = token {
                named_tokens.insert(name.to_owned(), Value::String(token));
            }
        }

        Ok(Self {
            tokenizer,
            path: tokenizer_path,
            named_tokens,
            templates: read_templates(path, &config)?,
        })
    }
}

/// Returns the text of a special token, which is a string or an object.
fn token_text(token: &Value) -> Option<String> {
    token
        .as_str()
        .or_else(|| token.get("content")?.as_str())
        .map(str::to_owned)
}

/// Returns the name and source of each chat template in `dir`.
///
/// Jinja files take precedence over the legacy `chat_template.json`, which in turn takes precedence over `config`, the
/// contents of `tokenizer_config.json`.
fn read_templates(
    dir: &Path,
    config: &Map<String, Value>,
) -> Result<Vec<(String, String)>, LoadTokenizer> {
    let mut templates = match config.get("chat_template") {
        Some(Value::String(template)) => vec![("default".to_owned(), template.clone())],
        Some(Value::Array(named)) => named.iter().filter_map(named_template).collect(),
        _ => Vec::new(),
    };

    let legacy = read_optional(&dir.join("chat_template.json"), read_json)?;
    if let Some(template) = legacy
        .as_ref()
        .and_then(|file| file.get("chat_template")?.as_str())
    {
        templates = vec![("default".to_owned(), template.to_owned())];
    }

    if let Some(template) = read_optional(&dir.join("chat_template.jinja"), read_text)? {
        templates = vec![("default".to_owned(), template)];

        let additional_dir = dir.join("additional_chat_templates");
        let entries = std::fs::read_dir(&additional_dir)
            .into_iter()
            .flatten()
            .flatten();
        let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
        paths.sort();

        for path in paths.iter().filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "jinja")
        }) {
            let name = path
                .file_stem()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            templates.push((name, read_text(path)?));
        }
    }

    Ok(templates)
}

/// Returns the name and source from one entry of a `chat_template` list.
fn named_template(entry: &Value) -> Option<(String, String)> {
    Some((
        entry.get("name")?.as_str()?.to_owned(),
        entry.get("template")?.as_str()?.to_owned(),
    ))
}

/// Reads `path` with `read`, or returns `None` if the file does not exist.
fn read_optional<T>(
    path: &Path,
    read: fn(&Path) -> Result<T, LoadTokenizer>,
) -> Result<Option<T>, LoadTokenizer> {
    if path.is_file() {
        read(path).map(Some)
    } else {
        Ok(None)
    }
}

/// Reads a file, unless it exceeds the size limit.
fn read_bytes(path: &Path) -> Result<Vec<u8>, LoadTokenizer> {
    let read_error = |error| LoadTokenizer::Read {
        path: path.to_owned(),
        error,
    };

    let bytes = std::fs::metadata(path).map_err(read_error)?.len();
    if bytes > FILE_BYTES_MAX {
        return Err(LoadTokenizer::TooLarge {
            path: path.to_owned(),
            bytes,
        });
    }

    std::fs::read(path).map_err(read_error)
}

fn read_text(path: &Path) -> Result<String, LoadTokenizer> {
    String::from_utf8(read_bytes(path)?).map_err(|error| malformed(path, &error))
}

fn read_json(path: &Path) -> Result<Map<String, Value>, LoadTokenizer> {
    serde_json::from_slice(&read_bytes(path)?).map_err(|error| malformed(path, &error))
}

/// Builds the error for a file that could not be parsed.
pub(super) fn malformed(path: &Path, error: &dyn fmt::Display) -> LoadTokenizer {
    LoadTokenizer::Malformed {
        path: path.to_owned(),
        reason: error.to_string(),
    }
}
