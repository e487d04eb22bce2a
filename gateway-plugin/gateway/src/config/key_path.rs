//! [`KeyPath`]: the file with the API key of one worker or service. It is read once for each configuration.

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use axum::http::HeaderValue;
use serde::Deserialize;

/// The path of a worker's API key.
#[derive(Clone, Deserialize)]
#[serde(transparent)]
pub struct KeyPath {
    pub(super) path: PathBuf,
    /// The header, once the file was read. The workers of a service share it, so that discovery reads no file.
    #[serde(skip)]
    pub(super) header: Arc<OnceLock<HeaderValue>>,
}

impl fmt::Debug for KeyPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}
