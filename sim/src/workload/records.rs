//! Splits a JSON file into *records*: its lines, the items of its arrays, or its indented objects.

use std::fmt;
use std::io::BufRead;
use std::path::Path;

use serde::Deserializer as _;
use serde::de::{SeqAccess, Visitor};
use serde_json::Deserializer;
use serde_json::value::RawValue;

use super::error::{LINE_MIB_MAX, TraceError, TraceProblem};
use super::lines::Lines;

/// How a file arranges its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// One record per line. A damaged line does not affect the others.
    Lines,
    /// Arrays of records.
    Arrays,
    /// Records that line feeds do not separate, such as indented objects.
    Objects,
}

/// Why a record's bytes are not available.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum Damage {
    #[error("longer than {LINE_MIB_MAX} MiB")]
    TooLong,
    /// The file ends within the record, for example because it is still being written.
    #[error("the file is cut off")]
    CutOff,
}

impl Layout {
    /// Recognizes the layout from the first bytes of a file.
    pub(super) fn detect(head: &[u8]) -> Self {
        let head = head.trim_ascii_start();
        let first_line = head.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let first_line = first_line.trim_ascii();

        match head {
            [b'[', rest @ ..] if matches!(rest.trim_ascii_start(), [b'{', ..]) => Self::Arrays,
            [b'{', ..] if first_line == b"{" || first_line.contains(&b'\r') => Self::Objects,
            _ => Self::Lines,
        }
    }

    /// Calls `visit` with each record and its number, starting from 1. In [`Self::Lines`], that is the line number.
    pub(super) fn for_each(
        self,
        path: &Path,
        content: impl BufRead,
        mut visit: impl FnMut(usize, Result<&[u8], Damage>) -> Result<(), TraceProblem>,
    ) -> Result<(), TraceError> {
        if self == Self::Lines {
            return for_each_line(Lines::new(path, content), visit);
        }

        let mut count = 0;
        let mut visited = Ok(());
        let parsed = self.for_each_value(content, &mut |record| {
            count += 1;
            if visited.is_ok() {
                visited = visit(count, Ok(record.get().as_bytes()));
            }
        });

        match parsed {
            Ok(()) => {}
            Err(error) if error.is_eof() => {
                visited = visited.and_then(|()| visit(count + 1, Err(Damage::CutOff)));
            }
            Err(error) => return Err(TraceError::in_json_file(path, error)),
        }
        visited.map_err(|problem| TraceError::new(path, problem))
    }

    fn for_each_value(
        self,
        content: impl BufRead,
        visit: &mut dyn FnMut(&RawValue),
    ) -> serde_json::Result<()> {
        let mut parser = Deserializer::from_reader(content);
        if self == Self::Objects {
            for record in parser.into_iter::<Box<RawValue>>() {
                visit(&record?);
            }
            return Ok(());
        }

        while parser.end().is_err() {
            parser.deserialize_seq(Items(visit))?;
        }
        Ok(())
    }
}

fn for_each_line(
    mut lines: Lines<'_, impl BufRead>,
    mut visit: impl FnMut(usize, Result<&[u8], Damage>) -> Result<(), TraceProblem>,
) -> Result<(), TraceError> {
    loop {
        let record = match lines.advance() {
            Ok(true) => lines.current().ok_or(Damage::TooLong),
            Ok(false) => return Ok(()),
            Err(error) if error.is_unexpected_end() => Err(Damage::CutOff),
            Err(error) => return Err(error),
        };

        visit(lines.line_number, record).map_err(|problem| lines.line_error(problem))?;
        if matches!(record, Err(Damage::CutOff)) {
            return Ok(());
        }
    }
}

/// Hands over an array's items one by one, so that the array need not fit into memory.
struct Items<'a>(&'a mut dyn FnMut(&RawValue));

impl<'de> Visitor<'de> for Items<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of requests")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while let Some(item) = items.next_element::<Box<RawValue>>()? {
            self.0(&item);
        }
        Ok(())
    }
}
