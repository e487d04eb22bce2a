//! [`Settings`]: the configuration file and the flags of a gateway.

use std::path::Path;

/// The command line of `covey` with its configuration file.
#[derive(Clone, Debug)]
pub struct Settings {
    command: &'static str,
    urls: Vec<String>,
    /// Keys and values.
    values: Vec<(String, String)>,
    flags: Vec<String>,
}

impl Settings {
    /// Name of the file.
    pub const FILE: &str = "covey.toml";

    /// Creates the settings of a `gateway` or a `picker` for the workers w0, w1, …
    #[must_use]
    pub fn new(command: &'static str, urls: &[String]) -> Self {
        let flags = (command == "picker").then(|| "--grpc-health-port=0".to_owned());
        Self {
            command,
            urls: urls.to_vec(),
            values: Vec::new(),
            flags: Vec::from_iter(flags),
        }
    }

    /// Adds the lines of `entries`. A line with ` = ` is a setting, and replaces an earlier one. The setting of a
    /// worker starts with its name, as in `w0.data_parallel = 2`. All other lines are flags.
    #[must_use]
    pub fn with(mut self, entries: &[&str]) -> Self {
        for line in entries.iter().flat_map(|entry| entry.lines()) {
            if let Some((key, value)) = line.split_once(" = ") {
                self.values.retain(|(other, _)| other != key);
                self.values.push((key.to_owned(), value.to_owned()));
            } else {
                self.flags.push(line.to_owned());
            }
        }
        self
    }

    /// Returns whether the gateway joins other gateways.
    #[must_use]
    pub fn has_seeds(&self) -> bool {
        self.values.iter().any(|(key, _)| key == "mesh.seeds")
            || self
                .flags
                .iter()
                .any(|flag| flag.starts_with("--mesh-seeds"))
    }

    /// Writes the file into a directory. Returns the arguments of `covey`.
    pub fn write(&self, dir: &Path) -> Result<Vec<String>, String> {
        let file = dir.join(Self::FILE);
        super::write_private(&file, &self.text())?;
        let first = [
            self.command.to_owned(),
            format!("--config={}", file.display()),
        ];
        Ok([&first[..], &self.flags].concat())
    }

    fn text(&self) -> String {
        let table = |(nth, url)| format!("[[workers]]\nid = 'w{nth}'\nurl = '{url}'\n");
        let mut workers: Vec<_> = self.urls.iter().enumerate().map(table).collect();
        let mut common = String::new();
        for (key, value) in &self.values {
            let parts = key.strip_prefix('w').and_then(|key| key.split_once('.'));
            match parts.and_then(|(nth, key)| Some((nth.parse::<usize>().ok()?, key))) {
                Some((nth, key)) => workers[nth] += &format!("{key} = {value}\n"),
                None => common += &format!("{key} = {value}\n"),
            }
        }
        common + &workers.concat()
    }
}
