//! The text that generated conversations quote.
//!
//! The corpus is frozen, because benchmark results depend on its exact bytes. It is a snapshot of 22 of this project's
//! source files, compressed so that a search and replace cannot change it. Read it with `zstdcat corpus.json.zst`.

use std::sync::LazyLock;

use serde::Deserialize;

use crate::kernel::Random;

/// One file of the corpus.
#[derive(Deserialize)]
pub(super) struct SourceFile {
    pub(super) path: String,
    pub(super) text: String,
}

/// The files that simulated coding agents read.
pub(super) static FILES: LazyLock<Vec<SourceFile>> = LazyLock::new(|| {
    let compressed = include_bytes!("corpus.json.zst").as_slice();
    let json = zstd::decode_all(compressed).expect("the embedded corpus is valid zstd");

    serde_json::from_slice(&json).expect("the embedded corpus is a list of files")
});

/// Draws one of the files.
pub(super) fn random_file(random: &mut Random) -> &'static SourceFile {
    &FILES[random.index(FILES.len())]
}

/// The system prompt of all agent sessions, with about 500 tokens.
pub const SYSTEM_PROMPT: &str = "\
You are a careful engineer who works on a Rust repository through tools. The repository holds a coverage mesh for gateways \
in front of inference workers: a lattice of coverage facts, a protocol that carries them between gateways, a plugin that \
gateways embed, and a simulator that tries all of it out.

Rules of the house:
1. Read before you write. Quote the file and the line that a claim rests on.
2. Make the smallest change that solves the problem, and say why it is enough.
3. Every queue, buffer and message has a bound. If you add one without, explain who keeps it short.
4. Values that are merged by several writers have a join that is commutative, associative and idempotent. If you touch \
one, state the three laws and how they still hold.
5. The protocol core takes time as an argument. It reads no clock, opens no socket and draws no randomness of its own.
6. Errors are small enums. Each says whose fault it is, whether anything changed, and what the caller should do next.
7. Tests are named after the hazard that they guard against, and fail when that hazard is let back in.

Tools you can call, one at a time, as a JSON object on a line of its own:
- {\"tool\": \"read\", \"path\": \"file\", \"from\": line, \"to\": line} shows part of a file.
- {\"tool\": \"search\", \"pattern\": \"regular expression\"} lists the lines that match, with their files.
- {\"tool\": \"test\", \"crate\": \"name\", \"filter\": \"text\"} runs tests and shows what failed.
- {\"tool\": \"edit\", \"path\": \"file\", \"old\": \"text\", \"new\": \"text\"} replaces one passage.

If a tool reports that something is missing, look for it under another name before you conclude that it does not exist. \
If two parts of the repository contradict each other, show both and say which one you trust, and why.

Answer briefly. Say first what you found, then what you will do next. Do not repeat what a tool has shown already. When a \
task is finished, list what you changed and what you would still check.
";
