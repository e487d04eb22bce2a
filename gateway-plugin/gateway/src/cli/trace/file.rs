//! Writes the requests from all gateways to one trace file, in JSON Lines format.
//!
//! A prompt is stored as a chain of block hashes. To save space, each line lists only the blocks that are new to the
//! file, and refers to the last known block as its `parent`.
//!
//! A reader must not be able to confirm a guessed prompt or session ID. The gateways' hashes would allow that, because
//! a standalone gateway's hash key is public and session IDs are hashed without a key. Every hash is therefore hashed
//! again with HMAC, under a random key that never leaves this process.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use covey_mesh::inspection::Hex64;
use covey_status::trace::{Header, Line, Summary, TracedRequest};
use ring::hmac;
use ring::rand::SystemRandom;

use super::super::client::ToolError;
use crate::traffic::known_blocks::KnownBlocks;

/// The maximum number of models counted, which bounds memory use if a server sends arbitrary names.
const MODELS_MAX: usize = 1_000;

/// Statistics about the requests written so far.
#[derive(Debug, Default)]
pub(super) struct Totals {
    /// The file size.
    pub(super) bytes: u64,
    pub(super) requests: u64,
    pub(super) failed: u64,
    /// Successful requests whose token counts are estimates.
    pub(super) estimated: u64,
    pub(super) requests_by_model: BTreeMap<String, u64>,
    /// Prompt tokens in requests that reported their cached tokens. This is the denominator of the cache hit rate.
    pub(super) measured_tokens: f64,
    pub(super) cached_tokens: f64,
}

impl Totals {
    /// Counts a request that is being written to the file.
    fn add(&mut self, request: &TracedRequest) {
        self.requests += 1;
        self.failed += u64::from(request.has_failed());
        self.estimated += u64::from(request.is_estimated && !request.has_failed());

        if let Some(model) = &request.model
            && self.requests_by_model.len() < MODELS_MAX
        {
            *self.requests_by_model.entry(model.clone()).or_default() += 1;
        }
        if let Some(cached) = request.cached_tokens {
            self.measured_tokens += request.prompt_tokens as f64;
            self.cached_tokens += cached as f64;
        }
    }
}

/// A trace file that is being written.
pub(super) struct TraceFile {
    path: PathBuf,
    out: BufWriter<File>,
    key: hmac::Key,
    /// Blocks that the file already contains.
    known: KnownBlocks,
    /// If set, requests for other models are skipped.
    model: Option<String>,
    totals: Totals,
}

impl TraceFile {
    /// Creates a new file that only its owner can read, and writes the header.
    pub(super) fn create(
        path: &Path,
        header: Header,
        model: Option<String>,
    ) -> Result<Self, ToolError> {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new()).map_err(|_| {
            ToolError("cannot get random numbers from the operating system".to_owned())
        })?;

        let mut options = OpenOptions::new();
        let file = options.write(true).create_new(true).mode(0o600).open(path);
        let file = file.map_err(|error| {
            let advice = if error.kind() == io::ErrorKind::AlreadyExists {
                "; existing files are never overwritten, so choose another name"
            } else {
                ""
            };
            ToolError(format!(
                "{} cannot be created: {error}{advice}",
                path.display()
            ))
        })?;

        let mut file = Self {
            path: path.to_owned(),
            out: BufWriter::new(file),
            key,
            known: KnownBlocks::default(),
            model,
            totals: Totals::default(),
        };
        file.write_line(&Line::CoveyTrace(header))?;
        file.flush()?;
        Ok(file)
    }

    /// Deduplicates a request's blocks, anonymizes its hashes and appends it to the file.
    pub(super) fn write(&mut self, mut request: TracedRequest) -> Result<(), ToolError> {
        // Skipping a request cannot orphan a later line: models never share blocks, and requests for unknown models
        // have no blocks.
        if self.model.is_some() && request.model != self.model {
            return Ok(());
        }

        // A gateway omits only the blocks that it already sent, so deduplicate across gateways here.
        let (parent, blocks) = self.known.split(request.blocks.iter().map(|block| block.0));
        request.parent = parent.or(request.parent);
        request.blocks = blocks;

        let identifiers = [
            &mut request.session,
            &mut request.client,
            &mut request.parent,
        ];
        for hash in identifiers.into_iter().flatten().chain(&mut request.blocks) {
            *hash = rehash(&self.key, *hash);
        }

        self.totals.add(&request);
        self.write_line(&Line::Request(request))
    }

    pub(super) fn flush(&mut self) -> Result<(), ToolError> {
        self.out.flush().map_err(|error| self.write_error(&error))
    }

    /// Appends the summary line, flushes the file and returns its statistics.
    pub(super) fn finish(mut self, summary: &Summary) -> Result<Totals, ToolError> {
        self.write_line(&Line::Summary(summary.clone()))?;
        self.flush()?;
        Ok(self.totals)
    }

    fn write_line(&mut self, line: &Line) -> Result<(), ToolError> {
        let line = serde_json::to_string(line).expect("plain data should serialize to JSON") + "\n";
        self.totals.bytes += line.len() as u64;
        let written = self.out.write_all(line.as_bytes());
        written.map_err(|error| self.write_error(&error))
    }

    fn write_error(&self, error: &io::Error) -> ToolError {
        ToolError(format!(
            "{} cannot be written: {error}. The simulator can replay the part that was written",
            self.path.display()
        ))
    }
}

/// Returns the HMAC of `hash`, truncated to 64 bits.
fn rehash(key: &hmac::Key, hash: Hex64) -> Hex64 {
    let tag = hmac::sign(key, &hash.0.to_le_bytes());
    let prefix = tag
        .as_ref()
        .first_chunk()
        .expect("an HMAC tag should have 32 bytes");
    Hex64(u64::from_le_bytes(*prefix))
}
