//! [`KeyFile`]: the format of a file with API keys or admin tokens.
//!
//! Each line has one key, and `#` starts a comment. A line `revoked KEY` has a key that is no longer accepted. It matters
//! because a tenant's cache salt derives from its first key. Keeping that line thus keeps the tenant's cached prompts, on
//! every gateway and across restarts, without any state other than the file.

use std::collections::HashSet;

use super::secrets::Secret;

/// Minimum length of keys and tokens, in bytes.
pub(super) const BYTES_MIN: usize = 16;

/// The keys in one file.
#[derive(Clone, Default)]
pub(super) struct KeyFile {
    /// The keys that are accepted.
    pub(super) valid: Vec<Secret>,
    /// The first key, whether it is valid or revoked.
    pub(super) first: Secret,
}

impl KeyFile {
    /// Parses a file. Returns `None` if it has no key at all, or a line that is not one.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let lines: Option<Vec<_>> = lines(text).map(Line::parse).collect();
        let first = lines?.first()?.key();

        Some(Self {
            valid: valid_keys(text).map(Secret::new).collect(),
            first: Secret::new(first),
        })
    }

    /// Revokes the keys that `text` no longer accepts, even if some of its lines are invalid.
    ///
    /// A file that has lines but not a single key revokes nothing. It is damaged rather than edited.
    pub(super) fn revoke_missing(&mut self, text: &str) {
        let listed: HashSet<_> = lines(text)
            .filter_map(Line::parse)
            .map(|line| Secret::new(line.key()))
            .collect();
        if listed.is_empty() && lines(text).next().is_some() {
            return;
        }

        let remaining: HashSet<_> = valid_keys(text).map(Secret::new).collect();
        self.valid.retain(|secret| remaining.contains(secret));
        if Self::parse(text).is_some() && !listed.contains(&self.first) {
            self.first = self.valid.first().cloned().unwrap_or_default();
        }
    }

    /// Returns the keys that no other tenant may have: those that identify this one, and the one that gives its salt.
    pub(super) fn reserved(&self) -> impl Iterator<Item = &Secret> {
        self.valid.iter().chain([&self.first])
    }
}

#[derive(Clone, Copy)]
enum Line<'a> {
    Valid(&'a str),
    Revoked(&'a str),
}

impl<'a> Line<'a> {
    const fn key(self) -> &'a str {
        let (Self::Valid(key) | Self::Revoked(key)) = self;
        key
    }

    fn parse(line: &'a str) -> Option<Self> {
        if is_key(line) {
            return Some(Self::Valid(line));
        }

        // A revocation must take effect even with a colon, a remark or another word order.
        let mut words = line.split_whitespace();
        let is_revocation = words
            .clone()
            .any(|word| word.trim_end_matches(':').eq_ignore_ascii_case("revoked"));
        let key = words.find(|word| is_key(word))?;
        is_revocation.then_some(Self::Revoked(key))
    }
}

/// A line of only symbols, such as dashes, is a separator that anyone could guess.
fn is_key(word: &str) -> bool {
    word.len() >= BYTES_MIN
        && word.bytes().all(|byte| byte.is_ascii_graphic())
        && word.bytes().any(|byte| byte.is_ascii_alphanumeric())
}

/// Returns the keys that a file accepts, in order. A revoked key stays revoked if it is also listed as valid.
pub(crate) fn valid_keys(text: &str) -> impl Iterator<Item = &str> {
    let mut valid = Vec::new();
    let mut revoked = HashSet::new();
    for line in lines(text).filter_map(Line::parse) {
        match line {
            Line::Valid(key) => valid.push(key),
            Line::Revoked(key) => _ = revoked.insert(key),
        }
    }
    valid.into_iter().filter(move |key| !revoked.contains(key))
}

/// Returns the lines that are not blank, without their comments.
fn lines(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().map(|line| without_comment(line).trim());
    lines.filter(|line| !line.is_empty())
}

/// A comment begins with `#`, at the start of a line or after whitespace.
fn without_comment(line: &str) -> &str {
    line.match_indices('#')
        .map(|(position, _)| &line[..position])
        .find(|before| before.is_empty() || before.ends_with(char::is_whitespace))
        .unwrap_or(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "old-0123456789abcdef";
    const NEW: &str = "new#0123456789abcdef";

    #[test]
    fn no_comment_is_a_key() {
        let text = format!("####################\n#{OLD}\n#old key\n  {NEW}\t# new\r\n");
        assert_eq!(Vec::from_iter(valid_keys(&text)), [NEW]);
        assert_eq!(
            KeyFile::parse(&text).expect("valid").first,
            Secret::new(NEW)
        );
    }

    #[test]
    fn an_invalid_line_is_no_key_and_changes_no_salt() {
        let mut file = KeyFile::parse(&format!("{OLD}\n{NEW}")).expect("valid");
        let text = format!("--------------------\n{NEW}");
        assert!(KeyFile::parse(&text).is_none());

        file.revoke_missing(&text);
        assert_eq!(file.valid, [Secret::new(NEW)]);
        assert_eq!(file.first, Secret::new(OLD));
    }

    #[test]
    fn a_revoked_key_is_not_accepted_but_stays_the_first() {
        for text in [
            format!("revoked {OLD}\n{NEW}"),
            format!("REVOKED\t{OLD} # leaked\n{NEW}"),
            format!("{OLD}\n{NEW}\nrevoked: {OLD} leaked"),
            format!("{OLD} revoked\n{NEW}"),
        ] {
            let file = KeyFile::parse(&text).expect("valid");
            assert_eq!(file.valid, [Secret::new(NEW)]);
            assert_eq!(file.first, Secret::new(OLD));
        }

        let only_revoked = KeyFile::parse(&format!("revoked {OLD}")).expect("valid");
        assert_eq!(only_revoked.valid, []);
    }
}
