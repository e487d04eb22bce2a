//! Reads the Claude Code sessions of WEKA's [kv-cache-tester](https://github.com/callanjfox/kv-cache-tester), whose
//! documentation of `trace_replay_tester.py` describes the format.
//!
//! Each session is a JSON object, normally in a file of its own. The files can be in a folder or in a tar archive. A
//! session records the pauses between its requests, but not when it started. The format does not show how a response
//! is embedded in the next prompt, so only prompts count as reusable.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use covey_crdt::limits::BLOCK_UNITS_MAX;
use serde::Deserialize;
use walkdir::WalkDir;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::workload::error::{TraceError, TraceProblem};
use crate::workload::generate::TOKENS_MAX;
use crate::workload::lines::{open_decompressed, peek};
use crate::workload::trace::ReadOptions;
use crate::workload::trace::conversations::Conversations;
use crate::workload::{ClientRequest, RequestRole};

/// Where a tar archive has the text `ustar`.
const TAR_MAGIC_OFFSET: usize = 257;
/// The number of files between two progress messages.
const PROGRESS_FILES: usize = 200;

/// The sessions of each file. Sorting by name gives a folder and its archive the same order.
type Files = BTreeMap<PathBuf, Vec<Session>>;

#[derive(Deserialize)]
struct Session {
    /// Tokens per hash ID.
    block_size: u32,
    /// `global` if equal hash IDs in different sessions mean equal content.
    hash_id_scope: Option<String>,
    requests: Vec<Entry>,
}

/// A request, or a sub-agent with its requests. All times are in seconds, except for `duration_ms`.
#[derive(Deserialize)]
struct Entry {
    /// Time since the start of the conversation.
    t: f64,
    #[serde(rename = "in")]
    prompt_tokens: Option<u32>,
    #[serde(rename = "out")]
    output_tokens: Option<u32>,
    /// One ID for each complete block of the prompt.
    #[serde(default)]
    hash_ids: Vec<u64>,
    /// How long the response took.
    api_time: Option<f64>,
    /// Time between the previous response and this request, including any sub-agents that ran in between.
    think_time: Option<f64>,
    /// A sub-agent's conversation.
    requests: Option<Vec<Self>>,
    /// How long a sub-agent ran.
    duration_ms: Option<f64>,
}

/// Returns whether a file that starts with these bytes holds sessions, either directly or as an archive.
pub(in crate::workload::trace) fn is_recognized(head: &[u8]) -> bool {
    is_archive(head) || is_session(head)
}

/// Reads every session in a folder and its subfolders.
pub(in crate::workload::trace) fn read_folder(
    folder: &Path,
    options: ReadOptions<'_>,
) -> Result<Conversations, TraceError> {
    let mut files = Files::new();
    for entry in WalkDir::new(folder).follow_links(true) {
        let entry = entry.map_err(|error| TraceError::new(folder, io::Error::from(error)))?;
        let path = entry.path();
        if entry.file_type().is_file() && is_json_name(path) {
            let content = open_decompressed(path).map_err(|error| TraceError::new(path, error))?;
            add_file(&mut files, path, content, options)?;
        }
    }
    to_requests(folder, files, options)
}

/// Reads a tar archive, or a file with one or more sessions. `content` is the file at `path`, and starts with `head`.
pub(in crate::workload::trace) fn read_file(
    path: &Path,
    head: &[u8],
    content: impl Read,
    options: ReadOptions<'_>,
) -> Result<Conversations, TraceError> {
    let unreadable = |error: io::Error| TraceError::new(path, error);
    let mut files = Files::new();

    if is_archive(head) {
        let mut archive = tar::Archive::new(content);
        for entry in archive.entries().map_err(unreadable)? {
            let entry = entry.map_err(unreadable)?;
            let name = path.join(entry.path().map_err(unreadable)?);
            if is_json_name(&name) {
                add_file(&mut files, &name, entry, options)?;
            }
        }
    } else {
        add_file(&mut files, path, content, options)?;
    }
    to_requests(path, files, options)
}

fn is_archive(head: &[u8]) -> bool {
    head.get(TAR_MAGIC_OFFSET..)
        .is_some_and(|rest| rest.starts_with(b"ustar"))
}

/// Looks for two arrays that no other format has together. In a logged prompt, their names' quotes would be escaped.
fn is_session(head: &[u8]) -> bool {
    let mut text = String::from_utf8_lossy(head).into_owned();
    text.retain(|character| !character.is_whitespace());
    text.contains("\"requests\":[") && text.contains("\"hash_ids\":[")
}

fn is_json_name(path: &Path) -> bool {
    path.file_name()
        .is_some_and(|name| name.to_string_lossy().contains(".json"))
}

/// Parses a file's sessions. A checkout has other JSON files too, so a file that holds no session is ignored.
fn add_file(
    files: &mut Files,
    path: &Path,
    content: impl Read,
    options: ReadOptions<'_>,
) -> Result<(), TraceError> {
    let (head, content) = peek(content).map_err(|error| TraceError::new(path, error))?;
    if !is_session(&head) {
        return Ok(());
    }

    let sessions = serde_json::Deserializer::from_reader(content)
        .into_iter()
        .collect::<Result<_, _>>()
        .map_err(|error| TraceError::in_json_file(path, error))?;
    files.insert(path.to_owned(), sessions);

    if files.len().is_multiple_of(PROGRESS_FILES) {
        options.report(&format!("read {} files of sessions", files.len()));
    }
    Ok(())
}

/// Converts all sessions. Their requests all arrive at time 0, so only the pauses determine the timing.
fn to_requests(
    source: &Path,
    files: Files,
    options: ReadOptions<'_>,
) -> Result<Conversations, TraceError> {
    if options.model.is_some() {
        return Err(TraceError::new(source, TraceProblem::ModelNotSelectable));
    }
    let Some(first) = files.values().flatten().next() else {
        return Err(TraceError::new(source, TraceProblem::NoSessions));
    };
    let block_tokens = first.block_size;

    let mut converter = Converter {
        block_tokens,
        conversations: 0,
        block_salt: 0,
    };
    let mut conversations = Conversations::new(block_tokens);
    for (path, sessions) in files {
        for session in sessions {
            let turns = converter
                .session(session)
                .map_err(|problem| TraceError::new(&path, problem))?;
            let mut previous = None;
            for mut turn in turns {
                previous = Some(conversations.link(&mut turn, previous));
                conversations.requests.push(turn);
            }
        }
    }

    if converter.block_salt != 0 {
        conversations.warnings.push(
            "the hash IDs are local to each session, so sessions share no prefix, not even a system prompt"
                .to_owned(),
        );
    }
    Ok(conversations)
}

/// Turns sessions into requests, and keeps the IDs of different sessions apart.
struct Converter {
    block_tokens: u32,
    /// The number of conversations so far, including those of sub-agents. It provides their session IDs.
    conversations: u64,
    /// Mixed into the current session's hash IDs. It is 0 if these are global.
    block_salt: u64,
}

impl Converter {
    fn session(&mut self, session: Session) -> Result<Vec<ClientRequest>, TraceProblem> {
        let is_valid_size = (2..=BLOCK_UNITS_MAX).contains(&session.block_size);
        if !is_valid_size || session.block_size != self.block_tokens {
            return Err(TraceProblem::InvalidBlockSize {
                found: session.block_size,
            });
        }

        self.block_salt = match session.hash_id_scope.as_deref() {
            Some("global") => 0,
            _ => self.conversations + 1,
        };
        self.conversation(session.requests, RequestRole::Main)
    }

    /// Returns the turns of a conversation. Each turn waits for the sub-agents that precede it.
    fn conversation(
        &mut self,
        entries: Vec<Entry>,
        role: RequestRole,
    ) -> Result<Vec<ClientRequest>, TraceProblem> {
        self.conversations += 1;
        let session_id = self.conversations;

        let mut turns = Vec::<ClientRequest>::new();
        let mut sub_agents = Vec::new();
        let mut sub_agents_s = 0.0_f64;
        let mut previous_end_s = 0.0;

        for mut entry in entries {
            if let Some(nested) = entry.requests.take() {
                sub_agents.extend(self.sub_agent(nested)?);
                sub_agents_s = sub_agents_s.max(entry.duration_ms.unwrap_or(0.0) / 1e3);
                continue;
            }

            // The simulator runs the sub-agents itself, so their recorded time is not part of the pause.
            let think_s = entry.think_time.unwrap_or(entry.t - previous_end_s);
            let pause_s = (think_s - std::mem::take(&mut sub_agents_s)).max(0.0);
            previous_end_s = entry.t + entry.api_time.unwrap_or(0.0);

            turns.push(ClientRequest {
                pause_us: Some((pause_s * 1e6) as u64),
                session: Some(session_id),
                is_followup: !turns.is_empty(),
                role,
                children: std::mem::take(&mut sub_agents),
                ..self.request(&entry)?
            });
        }

        // A recording can end while sub-agents run. They still load the fleet, so the last turn waits for them.
        if let Some(last) = turns.last_mut() {
            last.children.append(&mut sub_agents);
        }
        Ok(turns)
    }

    /// Returns a sub-agent's conversation. The simulator has one level of sub-agents, so nested ones run alongside it.
    fn sub_agent(&mut self, entries: Vec<Entry>) -> Result<Vec<Vec<ClientRequest>>, TraceProblem> {
        let mut turns = self.conversation(entries, RequestRole::SubAgent)?;

        let mut conversations = Vec::new();
        for turn in &mut turns {
            conversations.append(&mut turn.children);
        }
        if !turns.is_empty() {
            conversations.push(turns);
        }
        Ok(conversations)
    }

    /// Returns a request with the entry's prompt and lengths.
    fn request(&self, entry: &Entry) -> Result<ClientRequest, TraceProblem> {
        let prompt_tokens = entry.prompt_tokens.ok_or(TraceProblem::NoPromptLength)?;
        let output_tokens = entry.output_tokens.unwrap_or(0);
        if u64::from(prompt_tokens.max(output_tokens)) > TOKENS_MAX {
            return Err(TraceProblem::RequestTooLong);
        }

        // The simulator needs each ID to identify the whole prefix, which the format does not promise.
        let complete_blocks = (prompt_tokens / self.block_tokens) as usize;
        let hash_ids = entry.hash_ids.iter().take(complete_blocks);
        let blocks = hash_ids.scan(self.block_salt, |prefix_hash, id| {
            *prefix_hash = xxh3_64_with_seed(&id.to_le_bytes(), *prefix_hash);
            Some(*prefix_hash)
        });

        Ok(ClientRequest {
            blocks: blocks.collect(),
            prompt_tokens: prompt_tokens.max(1),
            output_tokens: output_tokens.max(1),
            ..ClientRequest::default()
        })
    }
}

#[cfg(test)]
mod tests;
