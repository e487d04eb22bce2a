//! [`TraceFile`]: writes the requests of all gateways, with new hashes.
//!
//! Upholds: the file has no hash that can be computed from a guessed prompt or session. The hashes of a gateway can:
//! its key is public without a mesh, and sessions are hashed without one. The key of the file exists only in this
//! process.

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

/// Most models that are counted. Any process may listen at an address.
const MODELS_MAX: usize = 1_000;

/// Sums over the written requests.
#[derive(Debug, Default)]
pub(super) struct Totals {
    pub(super) bytes: u64,
    pub(super) requests: u64,
    pub(super) failed: u64,
    pub(super) estimated: u64,
    pub(super) requests_by_model: BTreeMap<String, u64>,
    /// Prompt tokens of the requests for which cached tokens were reported.
    pub(super) measured_tokens: f64,
    pub(super) cached_tokens: f64,
}

impl Totals {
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
    known: KnownBlocks,
    /// The only model to record.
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
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new())
            .map_err(|_| ToolError("the system provides no random numbers".to_owned()))?;
        let mut options = OpenOptions::new();
        let file = options.write(true).create_new(true).mode(0o600).open(path);
        let file = file.map_err(|error| {
            let advice = if error.kind() == io::ErrorKind::AlreadyExists {
                "; a recording overwrites nothing, so name another file"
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

    /// Writes a request of a gateway's stream.
    pub(super) fn write(&mut self, mut request: TracedRequest) -> Result<(), ToolError> {
        // Models have no blocks in common, so no later line has its parent in a skipped one. A request for an unknown
        // model has no blocks.
        if self.model.is_some() && request.model != self.model {
            return Ok(());
        }
        // Each gateway knows only the blocks that it has sent itself.
        let (parent, blocks) = self.known.split(request.blocks.iter().map(|block| block.0));
        (request.parent, request.blocks) = (parent.or(request.parent), blocks);
        let names = [
            &mut request.session,
            &mut request.client,
            &mut request.parent,
        ];
        for hash in names.into_iter().flatten().chain(&mut request.blocks) {
            *hash = keyed(&self.key, *hash);
        }
        self.totals.add(&request);
        self.write_line(&Line::Request(request))
    }

    pub(super) fn flush(&mut self) -> Result<(), ToolError> {
        self.out.flush().map_err(|error| self.failed(&error))
    }

    /// Writes the last line.
    pub(super) fn finish(mut self, summary: &Summary) -> Result<Totals, ToolError> {
        self.write_line(&Line::Summary(summary.clone()))?;
        self.flush()?;
        Ok(self.totals)
    }

    fn write_line(&mut self, line: &Line) -> Result<(), ToolError> {
        let line = serde_json::to_string(line).expect("plain data serializes") + "\n";
        self.totals.bytes += line.len() as u64;
        let written = self.out.write_all(line.as_bytes());
        written.map_err(|error| self.failed(&error))
    }

    fn failed(&self, error: &io::Error) -> ToolError {
        ToolError(format!(
            "{} cannot be written: {error}. The simulator can replay the part that was written",
            self.path.display()
        ))
    }
}

fn keyed(key: &hmac::Key, hash: Hex64) -> Hex64 {
    let tag = hmac::sign(key, &hash.0.to_le_bytes());
    let start = tag.as_ref().first_chunk().expect("a tag has 32 bytes");
    Hex64(u64::from_le_bytes(*start))
}
