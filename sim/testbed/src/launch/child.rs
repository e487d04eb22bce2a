//! [`Child`]: a child process with a temporary directory, in which its output is logged.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, anyhow};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tempfile::TempDir;

use super::wait::Wait;

/// How many lines from the end of the log an error message includes.
const TAIL_LINES: usize = 12;
const LOG_FILE: &str = "output.log";

/// A running program. Dropping this value kills the process, along with the process group that it leads, if any.
#[derive(Debug)]
pub struct Child {
    name: String,
    command: Command,
    process: std::process::Child,
    dir: TempDir,
}

impl Child {
    /// Starts `command` and logs its output in `dir`. `name` identifies the process in error messages.
    pub fn start(name: &str, mut command: Command, dir: TempDir) -> Result<Self> {
        Ok(Self {
            name: name.to_owned(),
            process: spawn(name, &mut command, &dir)?,
            command,
            dir,
        })
    }

    /// Kills the process, and runs its command again.
    pub fn restart(&mut self) -> Result<()> {
        self.kill();
        self.process = spawn(&self.name, &mut self.command, &self.dir)?;
        Ok(())
    }

    /// Restarts the process with a different binary and the same arguments, as an upgrade would.
    pub fn replace(&mut self, mut program: Command) -> Result<()> {
        program.args(self.command.get_args());
        self.command = program;
        self.restart()
    }

    /// Returns the path of a file in the process's temporary directory.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the process ID.
    #[must_use]
    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.process)
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        // Sending fails only if the process has already exited.
        let _ = kill_process(self.pid(), signal);
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        // Once the process has been reaped, its ID may have been reused by an unrelated process.
        if matches!(self.process.try_wait(), Ok(None)) {
            let _ = kill_process_group(self.pid(), Signal::KILL);
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }

    /// Returns an error if the process is no longer running.
    pub fn check(&mut self) -> Result<()> {
        match self.process.try_wait() {
            Ok(None) => Ok(()),
            Ok(Some(status)) => Err(self.error(&format!("has exited ({status})"))),
            Err(error) => Err(error).context(self.name.clone()),
        }
    }

    /// Waits for the process to exit. Returns its exit code, or `None` if it was killed by a signal.
    pub async fn exit_code(&mut self) -> Result<Option<i32>> {
        let read_status = async || self.process.try_wait().ok().flatten();
        match Wait::DEFAULT
            .until("waiting for exit", read_status, Option::is_some)
            .await
        {
            Ok(status) => Ok(status.and_then(|status| status.code())),
            Err(timeout) => Err(self.error(&timeout.to_string())),
        }
    }

    /// Polls `url` until the response's status code and body satisfy `condition`.
    ///
    /// # Errors
    /// If the wait times out, or as soon as the process exits.
    pub async fn wait_for_response(
        &mut self,
        wait: Wait,
        url: &str,
        condition: impl Fn(u16, &str) -> bool,
    ) -> Result<()> {
        let http = super::http().timeout(wait.timeout).build()?;

        let polling = wait.until(
            url,
            async || fetch(&http, url).await,
            |page| {
                let has_exited = self.check().is_err();
                has_exited
                    || page
                        .as_ref()
                        .is_some_and(|(status, body)| condition(*status, body))
            },
        );
        polling
            .await
            .map_err(|timeout| self.error(&timeout.to_string()))?;

        self.check()
    }

    /// Polls `url` until it responds with status 200.
    pub async fn wait_for_ok(&mut self, url: &str) -> Result<()> {
        self.wait_for_response(Wait::PRECISE, url, |status, _| status == 200)
            .await
    }

    /// Returns everything written to standard output and standard error so far, across restarts.
    #[must_use]
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.path(LOG_FILE)).unwrap_or_default()).into_owned()
    }

    /// Builds an error from the process name, a `problem` such as "has exited", and the last lines of the log.
    #[must_use]
    pub fn error(&self, problem: &str) -> anyhow::Error {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n  ");
        anyhow!("{} {problem}. Its last output:\n  {tail}", self.name)
    }

    /// Returns `/proc/PID`, which exists only on Linux.
    #[must_use]
    pub fn proc_directory(&self) -> PathBuf {
        format!("/proc/{}", self.process.id()).into()
    }

    /// Returns the resident set size in KiB. Works only on Linux.
    pub fn resident_kib(&self) -> Result<f64> {
        resident_kib(&self.proc_directory()).ok_or_else(|| self.error("has exited"))
    }

    /// Returns the CPU seconds used by the process group that this process leads, or `None` on systems without `/proc`.
    #[must_use]
    pub fn cpu_s(&self) -> Option<f64> {
        let processes = fs::read_dir("/proc").ok()?.flatten();
        let ticks: u64 = processes
            .filter_map(|process| fs::read_to_string(process.path().join("stat")).ok())
            .filter_map(|stat| cpu_ticks(&stat, self.process.id()))
            .sum();
        Some(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
    }

    /// Waits until the program prints a URL after `label`, and returns it as `http://host:port/`.
    pub async fn wait_for_url(&self, label: &str) -> Result<String> {
        let find_url = |log: &str| {
            let (_, after_label) = log.split_once(label)?;
            let (_, after_scheme) = after_label.split_once("http://")?;
            let (address, _) = after_scheme.split_once('/')?;
            Some(format!("http://{address}/"))
        };

        let log = Wait::DEFAULT
            .until("a URL", async || self.log(), |log| find_url(log).is_some())
            .await?;
        find_url(&log).context("the program printed no URL")
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Reads a process's resident set size in KiB from its `/proc/PID` directory. Returns `None` if the process has exited.
#[must_use]
pub fn resident_kib(proc_directory: &Path) -> Option<f64> {
    let status = fs::read_to_string(proc_directory.join("status")).ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    line.trim_end_matches("kB").trim().parse().ok()
}

/// Returns the status code and body at `url`, or `None` if the request fails.
async fn fetch(http: &reqwest::Client, url: &str) -> Option<(u16, String)> {
    let response = http.get(url).send().await.ok()?;
    Some((response.status().as_u16(), response.text().await.ok()?))
}

fn spawn(name: &str, command: &mut Command, dir: &TempDir) -> Result<std::process::Child> {
    spawn_with_log(command, &dir.path().join(LOG_FILE))
        .with_context(|| format!("cannot start {name} ({})", command.get_program().display()))
}

/// Spawns a process that appends its standard output and standard error to the file at `path`.
fn spawn_with_log(command: &mut Command, path: &Path) -> io::Result<std::process::Child> {
    let log = File::options().create(true).append(true).open(path)?;
    command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
}

/// Parses the CPU time in clock ticks from the contents of `/proc/PID/stat`, including the time of reaped children.
/// Returns `None` if the process is not in the process group `group`.
fn cpu_ticks(stat: &str, group: u32) -> Option<u64> {
    // The positions of `pgrp` and of `utime` through `cstime` (see proc(5)), counted from after the program name.
    const GROUP_FIELD: usize = 2;
    const TIME_FIELDS: Range<usize> = 11..15;

    // Split at the last parenthesis, because the program name may itself contain spaces and parentheses.
    let (_, after_name) = stat.rsplit_once(") ")?;
    let fields: Vec<_> = after_name.split(' ').collect();
    let parse_field = |index: usize| fields.get(index)?.parse::<u64>().ok();

    if parse_field(GROUP_FIELD)? != u64::from(group) {
        return None;
    }
    Some(TIME_FIELDS.filter_map(parse_field).sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_read_after_a_name_with_brackets() {
        let stat = "7 (a) b (c) S 3 9 7 0 -1 4194304 100 0 0 0 11 22 33 44 20 0 4 0 99 1000 5";
        assert_eq!((cpu_ticks(stat, 9), cpu_ticks(stat, 7)), (Some(110), None));
        assert_eq!(cpu_ticks("7 (a) S 3", 7), None);
    }
}
