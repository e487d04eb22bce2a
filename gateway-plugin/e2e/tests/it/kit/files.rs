//! Temporary secret and tokenizer files for gateways under test.

use std::path::{Path, PathBuf};

use covey_testbed::launch::write_private;
use serde_json::Value;

/// A secret file. Dropping it deletes the file.
pub(crate) struct Secret {
    _dir: tempfile::TempDir,
    pub(crate) path: PathBuf,
}

pub(crate) fn secret() -> Secret {
    secret_of(b's')
}

/// Creates a secret that repeats `byte`.
pub(crate) fn secret_of(byte: u8) -> Secret {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("secret");
    write_private(&path, &char::from(byte).to_string().repeat(48)).unwrap();
    Secret { _dir: dir, path }
}

/// Creates a directory with the tokenizer files of the model `name`, taken from `tests/tokens/cases.json`.
pub(crate) fn model_dir(name: &str) -> tempfile::TempDir {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/tokens/cases.json");
    let cases: Value =
        serde_json::from_slice(&std::fs::read(path).expect("a fixture")).expect("JSON");
    let model = cases["models"]
        .as_array()
        .expect("models")
        .iter()
        .find(|model| model["name"] == name);
    let model = model.expect("a model of that name");

    let dir = tempfile::tempdir().expect("a directory");
    let tokenizer = &cases["tokenizers"][model["tokenizer"].as_str().expect("a name")];
    std::fs::write(dir.path().join("tokenizer.json"), tokenizer.to_string()).expect("written");
    std::fs::write(
        dir.path().join("tokenizer_config.json"),
        model["config"].to_string(),
    )
    .expect("written");
    dir
}
