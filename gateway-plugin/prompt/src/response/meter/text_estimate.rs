//! [`TextEstimate`] estimates the tokens of a text without a tokenizer.
//!
//! BPE tokenizers first split a text into runs of letters, digits, punctuation and whitespace, and most runs become one
//! token. Counting runs is therefore more accurate than counting bytes: English has four to seven bytes per token,
//! and JSON fewer than three. The weights were chosen to match the tokenizers of Llama 3 and Qwen.

use std::hint::select_unpredictable;

/// A word of up to this many letters is usually one token.
const WORD_LETTERS_MAX: u8 = 10;
/// From this length on, the length of a run no longer affects the weight of a byte.
const RUN_LENGTH_MAX: u8 = WORD_LETTERS_MAX + 1;

/// The class and the weights of each byte value. Looking them up avoids unpredictable branches for every byte.
static BYTE_TABLE: [ByteEntry; 256] = {
    let mut table = [ByteEntry::new(0); 256];
    let mut byte = 0;
    while byte < table.len() {
        table[byte] = ByteEntry::new(byte as u8);
        byte += 1;
    }
    table
};

/// The estimated tokens of a text that arrives in pieces. The result does not depend on where the text is split.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TextEstimate {
    hundredths: u64,
    /// The class of the last byte, and the number of consecutive bytes of that class.
    class: ByteClass,
    run_length: u8,
}

#[derive(Clone, Copy)]
struct ByteEntry {
    class: ByteClass,
    /// The byte's cost in hundredths of a token, by the length of the run that it ends.
    weights: [u8; RUN_LENGTH_MAX as usize + 1],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ByteClass {
    Letter,
    Digit,
    Punctuation,
    #[default]
    Whitespace,
    NonAscii,
}

impl TextEstimate {
    /// Adds UTF-8 text, which may end within a character.
    pub(super) fn add(&mut self, text: &[u8]) {
        for &byte in text {
            let entry = &BYTE_TABLE[usize::from(byte)];
            let earlier_length =
                select_unpredictable(entry.class == self.class, self.run_length, 0);

            self.class = entry.class;
            self.run_length = (earlier_length + 1).min(RUN_LENGTH_MAX);
            self.hundredths += u64::from(entry.weights[usize::from(self.run_length)]);
        }
    }

    pub(super) fn tokens(&self) -> f64 {
        self.hundredths as f64 / 100.0
    }

    /// Returns an estimate for the text that follows. It starts at zero, within the current run.
    pub(super) const fn continuation(&self) -> Self {
        Self {
            hundredths: 0,
            ..*self
        }
    }
}

impl ByteEntry {
    const fn new(byte: u8) -> Self {
        let mut weights = [0; RUN_LENGTH_MAX as usize + 1];
        let mut run_length = 1;
        while run_length <= RUN_LENGTH_MAX {
            weights[run_length as usize] = Self::weight(byte, run_length);
            run_length += 1;
        }

        Self {
            class: ByteClass::from_byte(byte),
            weights,
        }
    }

    /// Returns the cost of a run's last byte, in hundredths of a token.
    const fn weight(byte: u8, run_length: u8) -> u8 {
        match (ByteClass::from_byte(byte), run_length) {
            (ByteClass::Letter | ByteClass::Digit, 1) => 100,
            (ByteClass::Letter, ..=WORD_LETTERS_MAX) => 1,
            (ByteClass::Digit, _) => 50,
            // Punctuation and line breaks often merge with their neighbours, and a single space always does.
            (ByteClass::Punctuation, 1) => 70,
            // A long run of punctuation is usually a horizontal rule, for which tokenizers have long tokens.
            (ByteClass::Punctuation, 9..) => 6,
            (ByteClass::Letter | ByteClass::Punctuation, _) => 25,
            (ByteClass::Whitespace, _) if byte == b'\n' => 30,
            (ByteClass::Whitespace, 1) => 1,
            (ByteClass::Whitespace, _) => 6,
            // The first byte of a character gives its length: two bytes for Cyrillic, three for Chinese, four for emoji.
            (ByteClass::NonAscii, _) => match byte.leading_ones() {
                1 => 0,
                2 => 33,
                3 => 70,
                _ => 140,
            },
        }
    }
}

impl ByteClass {
    const fn from_byte(byte: u8) -> Self {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' => Self::Letter,
            b'0'..=b'9' => Self::Digit,
            b' ' | b'\t' | b'\r' | b'\n' => Self::Whitespace,
            0x80.. => Self::NonAscii,
            _ => Self::Punctuation,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimates_are_within_a_fifth_of_the_llama_3_tokenizer() {
        let samples = [
            (
                "Once upon a time, a little girl lived in a small village at the edge of the woods. Every day she went \
                 out to look for her cat, but it was never there.",
                37.0,
            ),
            (
                "Artificial intelligence has transformed numerous industries, including healthcare, transportation, and \
                 education, by providing innovative solutions to increasingly complex problems.",
                25.0,
            ),
            (
                "def read_lines(path):\n    with open(path) as file:\n        return [line.strip() for line in file if line]\n",
                26.0,
            ),
            (
                r#"{"path": "src/main.rs", "start_line": 120, "pattern": "fn main"}"#,
                22.0,
            ),
            (
                "今天天气很好，我们一起去公园散步，然后在湖边的小店里喝茶。",
                22.0,
            ),
            (
                "Сегодня хорошая погода, и мы вместе пойдём гулять в парк.",
                20.0,
            ),
        ];

        for (text, real_tokens) in samples {
            let mut estimate = TextEstimate::default();
            estimate.add(text.as_bytes());

            let ratio = estimate.tokens() / real_tokens;
            assert!((0.8..=1.2).contains(&ratio), "{ratio:.2} for {text}");
        }
    }
}
