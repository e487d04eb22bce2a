//! Reads CSV traces, in which each row has an arrival time, a prompt length and an output length.
//!
//! Such a trace is a request log without any text, so its requests share no prefixes and form no conversations.

use std::io::ErrorKind;
use std::path::Path;

use csv::{ByteRecord, ReaderBuilder, Terminator, Trim};

use super::entry::{Entry, LoggedOutput};
use super::prefix_tree::{BLOCK_TOKENS, PrefixTree, ROOT};
use super::skipped::{SkipReason, SkippedLines};
use super::{select_entries, sort_by_time, timestamp};
use crate::workload::error::{TraceError, TraceProblem};
use crate::workload::generate::TOKENS_MAX;
use crate::workload::lines::Lines;
use crate::workload::trace::ReadOptions;
use crate::workload::{ClientRequest, Requests};

// Column names in order of preference. They include those of the Azure, BurstGPT, Splitwise and Vidur traces.
const TIME_NAMES: &[&str] = &[
    "arrival_time",
    "arrival_timestamp",
    "arrived_at",
    "arrival",
    "start_time",
    "started_at",
    "timestamp",
    "datetime",
    "time",
    "ts",
    "created_at",
    "created",
    "date",
];
const PROMPT_NAMES: &[&str] = &[
    "prompt_tokens",
    "input_tokens",
    "context_tokens",
    "request_tokens",
    "prefill_tokens",
    "input_length",
    "prompt_length",
    "input_len",
    "prompt_len",
    "prompt_size",
    "tokens_in",
    "isl",
    "input",
    "prompt",
];
const OUTPUT_NAMES: &[&str] = &[
    "output_tokens",
    "completion_tokens",
    "generated_tokens",
    "response_tokens",
    "decode_tokens",
    "output_length",
    "completion_length",
    "response_length",
    "output_len",
    "token_size",
    "tokens_out",
    "osl",
    "output",
    "completion",
];
const MODEL_NAMES: &[&str] = &["model_group", "model", "model_name"];
/// The units that can follow the time column's name, in microseconds.
const TIME_UNITS: [(&str, f64); 6] = [
    ("s", 1e6),
    ("sec", 1e6),
    ("seconds", 1e6),
    ("ms", 1e3),
    ("us", 1.0),
    ("ns", 1e-3),
];

/// Returns whether a file is meant to be a CSV trace, even if its header is incomplete.
pub(in crate::workload::trace) fn is_table(path: &Path, first_line: &[u8]) -> bool {
    if first_line.trim_ascii_start().starts_with(b"{") {
        return false;
    }

    let file_name = path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase();
    let has_extension = file_name
        .split('.')
        .skip(1)
        .any(|extension| matches!(extension, "csv" | "tsv"));

    let header = Header::parse(first_line);
    let has_column = [
        header.find_time().is_some(),
        header.find(PROMPT_NAMES).is_some(),
        header.find(OUTPUT_NAMES).is_some(),
    ];
    has_extension
        || has_column
            .into_iter()
            .filter(|is_present| *is_present)
            .count()
            >= 2
}

/// Reads a trace whose header is the current line, and returns the successful requests for one model.
pub(in crate::workload::trace) fn read(
    file: &mut Lines<'_>,
    options: ReadOptions<'_>,
    warnings: &mut Vec<String>,
) -> Result<Requests, TraceError> {
    let header = Header::parse(file.current().unwrap_or_default());
    let columns = header
        .columns()
        .map_err(|problem| file.line_error(problem))?;

    let mut skipped = SkippedLines::default();
    let mut entries = read_rows(file, header.delimiter, &columns, &mut skipped)
        .map_err(|error| file.file_error(TraceProblem::Io(error.into())))?;
    select_entries(&mut entries, skipped, file, options, warnings)?;
    sort_by_time(&mut entries, &PrefixTree::default(), warnings);

    warnings.push(
        "a CSV trace has no prompt text, so every prompt is treated as unique and there are no cache hits; to evaluate \
         cache-aware routing, replay a request log"
            .to_owned(),
    );
    Ok(Requests {
        block_tokens: BLOCK_TOKENS,
        list: entries.iter().map(to_request).collect(),
    })
}

/// The first line of a file.
struct Header {
    delimiter: u8,
    /// The normalized column names.
    names: Vec<String>,
}

impl Header {
    /// Splits a line at the delimiter that gives the most columns.
    fn parse(line: &[u8]) -> Self {
        let candidates = b"\t;,".iter().map(|&delimiter| {
            let mut reader = dialect(delimiter).from_reader(line);
            let record = reader.byte_headers().cloned().unwrap_or_default();
            let names = record
                .iter()
                .map(|name| normalize(&String::from_utf8_lossy(name)))
                .collect();
            Self { delimiter, names }
        });
        candidates
            .max_by_key(|header| header.names.len())
            .expect("there should be several delimiters")
    }

    fn columns(&self) -> Result<Columns, TraceProblem> {
        let missing = |content, names| TraceProblem::MissingColumn { content, names };
        let (time, time_unit_us) = self
            .find_time()
            .ok_or_else(|| missing("arrival time", TIME_NAMES))?;

        Ok(Columns {
            count: self.names.len(),
            time,
            time_unit_us,
            prompt: self
                .find(PROMPT_NAMES)
                .ok_or_else(|| missing("prompt length", PROMPT_NAMES))?,
            output: self
                .find(OUTPUT_NAMES)
                .ok_or_else(|| missing("output length", OUTPUT_NAMES))?,
            model: self.find(MODEL_NAMES),
        })
    }

    /// Returns the index of the first of the `wanted` columns that exists.
    fn find(&self, wanted: &[&str]) -> Option<usize> {
        wanted.iter().find_map(|wanted| {
            let wanted = normalize(wanted);
            self.names.iter().position(|name| *name == wanted)
        })
    }

    /// Returns the time column's index, and its unit in microseconds if its name states one.
    fn find_time(&self) -> Option<(usize, Option<f64>)> {
        for name in TIME_NAMES {
            if let Some(index) = self.find(&[name]) {
                return Some((index, None));
            }
            for (unit, unit_us) in TIME_UNITS {
                if let Some(index) = self.find(&[&format!("{name}_{unit}")]) {
                    return Some((index, Some(unit_us)));
                }
            }
        }
        None
    }
}

/// The index of each value in a row.
struct Columns {
    count: usize,
    time: usize,
    time_unit_us: Option<f64>,
    prompt: usize,
    output: usize,
    model: Option<usize>,
}

impl Columns {
    fn parse(&self, row: &ByteRecord, line_number: usize) -> Result<Entry, SkipReason> {
        // An unquoted delimiter, as in 1,024, would shift values into the wrong columns.
        if row.len() < self.count || row.iter().skip(self.count).any(|field| !field.is_empty()) {
            return Err(SkipReason::WrongFieldCount);
        }
        let field = |index: usize| str::from_utf8(&row[index]).map_err(|_| SkipReason::InvalidUtf8);

        // Spreadsheets can write a decimal comma, and slashes in dates.
        let time = field(self.time)?.replace(',', ".").replace('/', "-");
        let at_us =
            timestamp::parse_us(&time, self.time_unit_us).ok_or(SkipReason::InvalidTimestamp)?;
        let model = self.model.map(field).transpose()?;

        Ok(Entry {
            line_number,
            at_us,
            model: model.filter(|name| !name.is_empty()).map(str::to_owned),
            tips: vec![ROOT],
            prompt_tokens: Some(parse_tokens(field(self.prompt)?)?),
            output: LoggedOutput::Exact(parse_tokens(field(self.output)?)?),
            ..Entry::default()
        })
    }
}

/// Parses the rows after the header. Fails only if the file itself cannot be read.
fn read_rows(
    file: &mut Lines<'_>,
    delimiter: u8,
    columns: &Columns,
    skipped: &mut SkippedLines,
) -> csv::Result<Vec<Entry>> {
    let header_line = file.line_number;
    let mut reader = dialect(delimiter).from_reader(file.remainder());
    let mut row = ByteRecord::new();
    let mut entries = Vec::new();

    loop {
        let result = reader.read_byte_record(&mut row);
        let next_line = header_line + reader.position().line() as usize;
        match result {
            Ok(true) if row.iter().all(<[u8]>::is_empty) => {}
            Ok(true) => match columns.parse(&row, next_line - 1) {
                Ok(entry) => entries.push(entry),
                Err(reason) => skipped.add(next_line - 1, reason),
            },
            Ok(false) => return Ok(entries),
            Err(error) if is_unexpected_end(&error) => {
                skipped.add(next_line, SkipReason::CutOff);
                return Ok(entries);
            }
            Err(error) => return Err(error),
        }
    }
}

/// Configures the parser. Only line feeds end a row, which keeps line numbers exact. Carriage returns are trimmed.
fn dialect(delimiter: u8) -> ReaderBuilder {
    let mut builder = ReaderBuilder::new();
    builder
        .delimiter(delimiter)
        .terminator(Terminator::Any(b'\n'))
        .trim(Trim::All)
        .has_headers(false)
        .flexible(true);
    builder
}

fn is_unexpected_end(error: &csv::Error) -> bool {
    matches!(error.kind(), csv::ErrorKind::Io(error) if error.kind() == ErrorKind::UnexpectedEof)
}

/// Makes spellings such as `InputTokens`, `Input tokens` and `num_input_tokens` equal.
fn normalize(name: &str) -> String {
    let mut name = name.to_lowercase().replace(['µ', 'μ'], "u");
    name.retain(char::is_alphanumeric);
    name.trim_start_matches("num").to_owned()
}

/// Parses a length. Data frames write whole numbers as `374.0`, and traces record a failed request with length 0.
fn parse_tokens(text: &str) -> Result<u64, SkipReason> {
    let tokens: f64 = text.parse().map_err(|_| SkipReason::InvalidLength)?;
    if tokens < 0.0 || tokens.fract() != 0.0 {
        return Err(SkipReason::InvalidLength);
    }

    match tokens as u64 {
        0 => Err(SkipReason::Failed),
        tokens @ 1..=TOKENS_MAX => Ok(tokens),
        _ => Err(SkipReason::TooLarge),
    }
}

/// Converts a row to a request without block IDs, all of whose tokens are therefore unique.
fn to_request(entry: &Entry) -> ClientRequest {
    let (Some(prompt_tokens), LoggedOutput::Exact(output_tokens)) =
        (entry.prompt_tokens, entry.output)
    else {
        unreachable!("every row has both lengths");
    };
    ClientRequest {
        at_us: entry.at_us,
        prompt_tokens: prompt_tokens as u32,
        output_tokens: output_tokens as u32,
        ..ClientRequest::default()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::super::tests::{assert_mentions, column, read_bytes};
    use crate::workload::trace::Trace;

    #[test]
    fn common_headers_delimiters_and_time_formats_are_equivalent() {
        for text in [
            "TIMESTAMP,ContextTokens,GeneratedTokens\n2026-01-01 09:00:00.2500000,300,40\n2026-01-01 09:00:01.7500000,500,7",
            "Timestamp,Model,Request tokens,Response tokens\n5,a,300,40\n6,b,9,9\n6.5,a,500,7\n",
            ",arrived_at,num_prefill_tokens,num_decode_tokens\n0,1.5,500.0,7.0\n1,0.0,300.0,40.0\n",
            "\u{feff}\"Time (ms)\",\"ISL\",\"OSL\"\r\n\"0\",\"300\",\"40\"\r\n\r\n1500, 500, 7\r\n",
            "output_len\tinput_len\tarrival_us\n40\t300\t0\n7\t500\t1500000\n",
            "time;input;output\n2026/01/01 09:00:00;300;40\n2026/01/01 09:00:01,5;500;7\n",
            "ts,note,prompt_tokens,completion_tokens\n1767225600000,\"a,\nb\",300,40\n1767225601500,,500,7\n",
            "startTime,input_tokens,output_tokens\n2026-01-01T02:00:00+02:00,300,40\n2026-01-01 00:00:01.5+00,500,7\n",
        ] {
            let (requests, warnings) = read_bytes(text.as_bytes());
            let rows = column(&requests, |request| {
                (request.at_us, request.prompt_tokens, request.output_tokens)
            });

            assert_eq!(rows, [(0, 300, 40), (1_500_000, 500, 7)], "{text}");
            assert!(requests.iter().all(|request| request.blocks.is_empty()));
            assert!(
                warnings.contains("no cache hits") && !warnings.contains("skipped"),
                "{warnings}"
            );
        }
    }

    #[test]
    fn bad_rows_are_listed_even_if_a_compressed_file_is_cut_off() {
        let text = "\ntime,isl,osl\r\n1,5,5\r\n\nnoon,5,5\r\n2,NaN,5\n2,-1,5\n3,5\n3,1,024,5\n4,5,0\n5,1e12,5\n6,5,5";
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(text.as_bytes()).expect("written");
        encoder.flush().expect("flushed");
        let (requests, warnings) = read_bytes(encoder.get_ref());

        assert_eq!(requests.len(), 1);
        assert_mentions(
            &warnings,
            &[
                "line 5: the timestamp",
                "lines 6, 7: a length",
                "lines 8, 9: the number of fields",
                "failed requests are skipped: 1 (line 10)",
                "line 11: more than",
                "line 12: the file is cut off",
            ],
        );
    }

    #[test]
    fn errors_say_what_is_missing() {
        let folder = tempfile::tempdir().expect("a folder");
        for (name, text, expected) in [
            (
                "a.csv",
                "0,300,40\n",
                "line 1: the CSV header has no column for the arrival time",
            ),
            (
                "a.txt",
                "time,isl,total\n0,3,4\n",
                "output_tokens, completion_tokens",
            ),
            ("a.csv", "time,isl,osl\n", "no successful requests"),
            ("a.csv", "time,isl,osl\nnoon,3,4", "line 2: the timestamp"),
        ] {
            let path = folder.path().join(name);
            std::fs::write(&path, text).expect("written");
            assert_mentions(
                &Trace::read(&path).expect_err(expected).to_string(),
                &[expected],
            );
        }
    }
}
