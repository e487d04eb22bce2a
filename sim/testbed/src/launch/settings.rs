//! [`Settings`]: a builder for a gateway's configuration file and command-line flags.

use std::path::Path;

use anyhow::Result;

/// The subcommand, flags and configuration that `covey` is started with.
#[derive(Clone, Debug)]
pub struct Settings {
    command: &'static str,
    /// The workers' base URLs.
    urls: Vec<String>,
    /// Dotted TOML keys and their values.
    values: Vec<(String, String)>,
    flags: Vec<String>,
}

impl Settings {
    /// The name of the configuration file.
    pub const FILE: &str = "covey.toml";

    /// Creates settings for the `gateway` or `picker` command. The workers at `urls` are named w0, w1, and so on.
    #[must_use]
    pub fn new(command: &'static str, urls: &[String]) -> Self {
        let mut flags = Vec::new();
        if command == "picker" {
            flags.push("--grpc-health-port=0".to_owned());
        }

        Self {
            command,
            urls: urls.to_vec(),
            values: Vec::new(),
            flags,
        }
    }

    /// Adds settings and flags, one per line.
    ///
    /// A line that contains ` = ` is a setting, and overrides any earlier value. Per-worker settings start with the
    /// worker's name, as in `w0.data_parallel = 2`. All other lines are command-line flags.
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

    /// Returns whether the gateway is configured to join an existing mesh.
    #[must_use]
    pub fn has_seeds(&self) -> bool {
        self.values.iter().any(|(key, _)| key == "mesh.seeds")
            || self
                .flags
                .iter()
                .any(|flag| flag.starts_with("--mesh-seeds"))
    }

    /// Writes the configuration file into `dir` and returns the arguments for `covey`.
    pub fn write(&self, dir: &Path) -> Result<Vec<String>> {
        let file = dir.join(Self::FILE);
        super::write_private(&file, &self.text())?;

        let mut arguments = vec![
            self.command.to_owned(),
            format!("--config={}", file.display()),
        ];
        arguments.extend_from_slice(&self.flags);
        Ok(arguments)
    }

    /// Renders the configuration file: the top-level settings, followed by one table per worker.
    fn text(&self) -> String {
        let mut worker_tables = Vec::new();
        for (index, url) in self.urls.iter().enumerate() {
            worker_tables.push(format!("[[workers]]\nid = 'w{index}'\nurl = '{url}'\n"));
        }

        let mut top_level = String::new();
        for (key, value) in &self.values {
            match split_worker_key(key) {
                Some((index, key)) => worker_tables[index] += &format!("{key} = {value}\n"),
                None => top_level += &format!("{key} = {value}\n"),
            }
        }
        top_level + &worker_tables.concat()
    }
}

/// Splits a per-worker key such as `w0.events` into the worker's index and the rest. Returns `None` for other keys.
fn split_worker_key(key: &str) -> Option<(usize, &str)> {
    let (index, rest) = key.strip_prefix('w')?.split_once('.')?;
    Some((index.parse().ok()?, rest))
}
