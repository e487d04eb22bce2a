//! Reads CSV traces, in which each row has an arrival time, a prompt length and an output length.
//!
//! Such a trace is a request log without any text, so its requests share no prefixes and form no conversations.

use std::io::{ErrorKind, Read};
use std::path::Path;

use csv::{ByteRecord, Reader, ReaderBuilder, Terminator, Trim};

use crate::workload::error::TraceProblem;
use crate::workload::generate::TOKENS_MAX;
use crate::workload::number::{DecimalMark, parse_number};
use crate::workload::records::Damage;
use crate::workload::timestamp::{Timestamp, UNITS};
use crate::workload::trace::entries::Entries;
use crate::workload::trace::entry::{Entry, LoggedOutput, Session};
use crate::workload::trace::skipped::SkipReason;

/// How many rows are searched for the header. Titles and Excel's `sep=` line can precede it.
const HEADER_ROWS_MAX: usize = 50;
/// The lead in rows that settles the decimal mark. A single damaged row must not.
const DECISIVE_VOTES: i32 = 10;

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

/// The row that names the columns.
pub(super) struct Header {
    dialect: Dialect,
    /// The number of rows up to and including the header.
    rows: usize,
    row: ByteRecord,
    time: Option<usize>,
    /// The time column's unit in microseconds, if its name states one.
    time_unit_us: Option<f64>,
    prompt: Option<usize>,
    output: Option<usize>,
    model: Option<usize>,
}

impl Header {
    /// Finds the first row that names the most columns. Returns `None` unless the file is meant to be a CSV trace.
    pub(super) fn find(path: &Path, head: &[u8]) -> Option<Self> {
        let count = |byte| head.iter().filter(|other| **other == byte).count();
        let ends_with_returns = count(b'\r') > 2 * count(b'\n');
        let terminator = if ends_with_returns { b'\r' } else { b'\n' };

        let mut candidates = Vec::new();
        for delimiter in *b",;\t|" {
            let dialect = Dialect {
                delimiter,
                terminator,
            };
            let rows = dialect.reader(head).into_byte_records().flatten();
            let rows = rows.take_while(|row| !row.as_slice().starts_with(b"{"));
            for (row, number) in rows.zip(1..=HEADER_ROWS_MAX) {
                candidates.push(Self::new(dialect, number, row));
            }
        }
        let best = candidates.into_iter().min_by_key(Self::missing_columns)?;

        let name = path.file_name()?.to_string_lossy().to_lowercase();
        let has_extension = name
            .split('.')
            .skip(1)
            .any(|part| matches!(part, "csv" | "tsv"));
        (has_extension || best.missing_columns() <= 1).then_some(best)
    }

    fn new(dialect: Dialect, rows: usize, row: ByteRecord) -> Self {
        let names: Vec<_> = row
            .iter()
            .map(|name| normalize(&String::from_utf8_lossy(name)))
            .collect();
        let find = |wanted: &str| {
            let wanted = normalize(wanted);
            names.iter().position(|name| *name == wanted)
        };
        let find_any = |wanted: &[&str]| wanted.iter().find_map(|name| find(name));

        let time = TIME_NAMES.iter().find_map(|name| {
            let with_unit = |&(unit, us)| Some((find(&format!("{name}_{unit}"))?, Some(us)));
            let without_unit = find(name).map(|index| (index, None));
            without_unit.or_else(|| UNITS.iter().find_map(with_unit))
        });
        Self {
            dialect,
            rows,
            row,
            time: time.map(|(index, _)| index),
            time_unit_us: time.and_then(|(_, unit_us)| unit_us),
            prompt: find_any(PROMPT_NAMES),
            output: find_any(OUTPUT_NAMES),
            model: find_any(MODEL_NAMES),
        }
    }

    fn missing_columns(&self) -> usize {
        let columns = [self.time, self.prompt, self.output];
        columns.iter().filter(|column| column.is_none()).count()
    }

    /// Reads the rows after the header. `content` is the whole file.
    pub(super) fn read(
        &self,
        content: impl Read,
        entries: &mut Entries,
    ) -> Result<(), TraceProblem> {
        let missing = |content, names| TraceProblem::MissingColumn { content, names };
        let mut rows = Rows {
            count: self.row.len(),
            time: self.time.ok_or(missing("arrival time", TIME_NAMES))?,
            time_unit_us: self.time_unit_us,
            prompt: self.prompt.ok_or(missing("prompt length", PROMPT_NAMES))?,
            output: self.output.ok_or(missing("output length", OUTPUT_NAMES))?,
            model: self.model,
            votes_for_point: 0,
            undecided: Vec::new(),
        };

        // The last row needs a terminator too, to get the right line number.
        let terminator = [self.dialect.terminator];
        let mut reader = self.dialect.reader(content.chain(&terminator[..]));
        let mut row = ByteRecord::new();
        let mut previous_line = 0;
        loop {
            let result = reader.read_byte_record(&mut row);
            let position = reader.position();
            let line_number = (position.line() - 1).max(position.record()) as usize;
            match result {
                Ok(true) if position.record() as usize <= self.rows => {}
                // Concatenated files repeat the header.
                Ok(true) if row.as_slice().is_empty() || row == self.row => {}
                Ok(true) if rows.has_swallowed_rows(&row, self.dialect) => {
                    return Err(TraceProblem::UnclosedQuote {
                        line: previous_line + 1,
                    });
                }
                Ok(true) => rows.add(&row, line_number, entries),
                Ok(false) => break,
                Err(error) if is_unexpected_end(&error) => {
                    entries.add(line_number + 1, Err(SkipReason::Damaged(Damage::CutOff)));
                    break;
                }
                Err(error) => return Err(TraceProblem::Io(error.into())),
            }
            previous_line = line_number;
        }

        entries.warnings.push(
            "a CSV trace has no prompt text, so every prompt is treated as unique and there are no cache hits; to \
             evaluate cache-aware routing, replay a request log"
                .to_owned(),
        );
        rows.finish(self.dialect, entries)
    }
}

#[derive(Clone, Copy)]
struct Dialect {
    delimiter: u8,
    /// Only one byte ends a row, which keeps line numbers exact. A carriage return before a line feed is trimmed.
    terminator: u8,
}

impl Dialect {
    fn reader<R: Read>(self, content: R) -> Reader<R> {
        ReaderBuilder::new()
            .delimiter(self.delimiter)
            .terminator(Terminator::Any(self.terminator))
            .trim(Trim::All)
            .has_headers(false)
            .flexible(true)
            .from_reader(content)
    }
}

/// Parses rows, given the index of each value.
struct Rows {
    count: usize,
    time: usize,
    time_unit_us: Option<f64>,
    prompt: usize,
    output: usize,
    model: Option<usize>,
    /// How many more rows suggest a decimal point than a decimal comma.
    votes_for_point: i32,
    /// The rows that wait for the vote to be decided, with their line numbers.
    undecided: Vec<(ByteRecord, usize)>,
}

impl Rows {
    fn add(&mut self, row: &ByteRecord, line_number: usize, entries: &mut Entries) {
        let mut marks = [self.time, self.prompt, self.output].into_iter();
        if self.votes_for_point.abs() < DECISIVE_VOTES
            && let Some(mark) = marks.find_map(|column| mark_in(row, column))
        {
            self.votes_for_point += self.vote(row, mark);
            return self.undecided.push((row.clone(), line_number));
        }

        let mark = self.leading_mark().unwrap_or(DecimalMark::Point);
        entries.add(line_number, self.parse(row, line_number, mark));
    }

    /// Returns 1 if a row that contains `mark` suggests a decimal point, and -1 for a decimal comma. A length of 1.644
    /// cannot be a fraction, and one of 1644 shows that the file has no thousands separators.
    fn vote(&self, row: &ByteRecord, mark: DecimalMark) -> i32 {
        let is_valid = |mark| i32::from(self.parse(row, 0, mark).is_ok());
        let is_ungrouped = |column| {
            row.get(column)
                .is_some_and(|length| length.len() > 3 && length.iter().all(u8::is_ascii_digit))
        };

        let lead_of_point = is_valid(DecimalMark::Point) - is_valid(DecimalMark::Comma);
        match (lead_of_point, mark) {
            (0, _) if !is_ungrouped(self.prompt) && !is_ungrouped(self.output) => 0,
            (0, DecimalMark::Point) => 1,
            (0, DecimalMark::Comma) => -1,
            (vote, _) => vote,
        }
    }

    const fn leading_mark(&self) -> Option<DecimalMark> {
        match self.votes_for_point {
            0 => None,
            1.. => Some(DecimalMark::Point),
            _ => Some(DecimalMark::Comma),
        }
    }

    /// Adds the undecided rows. Without votes, seconds have fractions, and a file with commas between its columns has
    /// decimal points.
    fn finish(&self, dialect: Dialect, entries: &mut Entries) -> Result<(), TraceProblem> {
        let is_in_seconds = self.time_unit_us.is_none_or(|us| us >= 1e6);
        for &(ref row, line) in &self.undecided {
            let mark = self
                .leading_mark()
                .or(mark_in(row, self.time).filter(|_| is_in_seconds))
                .or((dialect.delimiter == b',').then_some(DecimalMark::Point))
                .ok_or(TraceProblem::AmbiguousNumber { line })?;
            entries.add(line, self.parse(row, line, mark));
        }
        Ok(())
    }

    /// Returns whether a field has a line that is a valid row by itself.
    fn has_swallowed_rows(&self, row: &ByteRecord, dialect: Dialect) -> bool {
        if !row.as_slice().contains(&dialect.terminator) {
            return false;
        }
        let lines = row
            .iter()
            .flat_map(|field| dialect.reader(field).into_byte_records().skip(1));
        lines
            .flatten()
            .any(|line| self.parse(&line, 0, DecimalMark::Point).is_ok())
    }

    fn parse(
        &self,
        row: &ByteRecord,
        line_number: usize,
        mark: DecimalMark,
    ) -> Result<Entry, SkipReason> {
        // An unquoted delimiter, as in 1,024, would shift values into the wrong columns.
        if row.len() < self.count || row.iter().skip(self.count).any(|field| !field.is_empty()) {
            return Err(SkipReason::WrongFieldCount);
        }
        let field = |index: usize| str::from_utf8(&row[index]).map_err(|_| SkipReason::InvalidUtf8);

        let time = field(self.time)?;
        if time.contains("E+") && time.len() <= "1.77374E+12".len() {
            return Err(SkipReason::RoundedTimestamp);
        }
        let time = match parse_number(time, mark) {
            Some(number) => Timestamp::from_number(number, self.time_unit_us),
            None => Timestamp::from_date(time),
        };
        let model = self.model.map(field).transpose()?;

        Ok(Entry {
            line_number,
            time: time.ok_or(SkipReason::InvalidTimestamp)?,
            model: model.filter(|name| !name.is_empty()).map(Into::into),
            session: Session::Absent,
            prompt_tokens: Some(parse_tokens(field(self.prompt)?, mark)?),
            output: LoggedOutput::Exact(parse_tokens(field(self.output)?, mark)?),
            ..Entry::default()
        })
    }
}

/// Returns the point or the comma in a row's number. Dates do not count.
fn mark_in(row: &ByteRecord, column: usize) -> Option<DecimalMark> {
    let number = row.get(column).filter(|field| !field.contains(&b':'))?;
    number.iter().find_map(|byte| match byte {
        b'.' => Some(DecimalMark::Point),
        b',' => Some(DecimalMark::Comma),
        _ => None,
    })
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
fn parse_tokens(text: &str, mark: DecimalMark) -> Result<u64, SkipReason> {
    let tokens = parse_number(text, mark).filter(|tokens| *tokens >= 0.0 && tokens.fract() == 0.0);
    match tokens.ok_or(SkipReason::InvalidLength)? as u64 {
        0 => Err(SkipReason::Failed),
        tokens @ 1..=TOKENS_MAX => Ok(tokens),
        _ => Err(SkipReason::TooLarge),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::super::log::tests::{assert_mentions, read_bytes};

    #[test]
    fn bad_rows_are_listed_even_if_a_compressed_file_is_cut_off() {
        let text = "\ntime,isl,osl\r\n1,5,5\r\n\nnoon,5,5\r\n2,NaN,5\n2,-1,5\n3,5\n3,1,024,5\n4,5,0\n5,1e12,5\n";
        let text = format!("{text}{}6,5,5", "6,5,5\n".repeat(99));
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(text.as_bytes()).expect("written");
        encoder.flush().expect("flushed");
        let (requests, warnings) = read_bytes(encoder.get_ref());

        assert_eq!(requests.len(), 100);
        assert_mentions(
            &warnings,
            &[
                "line 5: the timestamp",
                "lines 6, 7: a length",
                "lines 8, 9: the number of fields",
                "failed requests are skipped: 1 (line 10)",
                "line 11: more than",
                "line 111: the file is cut off",
            ],
        );
    }
}
