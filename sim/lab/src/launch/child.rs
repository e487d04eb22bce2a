//! [`Child`]: a running program with its own directory and log.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tempfile::TempDir;

use super::wait::Wait;

/// Lines of output in an error.
const TAIL_LINES: usize = 12;
const LOG: &str = "output.log";

/// A running program. Dropping it kills the process, and its process group if it has its own.
#[derive(Debug)]
pub struct Child {
    name: String,
    command: Command,
    process: std::process::Child,
    dir: TempDir,
}

impl Child {
    /// Starts a program that has its files in `dir`.
    pub fn start(name: &str, mut command: Command, dir: TempDir) -> Result<Self, String> {
        Ok(Self {
            name: name.to_owned(),
            process: spawn(name, &mut command, &dir)?,
            command,
            dir,
        })
    }

    /// Kills the process, and runs its command again.
    pub fn restart(&mut self) -> Result<(), String> {
        self.kill();
        self.process = spawn(&self.name, &mut self.command, &self.dir)?;
        Ok(())
    }

    /// Restarts the process with the same arguments for another program.
    pub fn replace(&mut self, mut program: Command) -> Result<(), String> {
        program.args(self.command.get_args());
        self.command = program;
        self.restart()
    }

    /// Returns the path of a file in its directory.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the ID of the process.
    #[must_use]
    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.process)
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        // This fails only if the process has ended.
        let _ = kill_process(self.pid(), signal);
    }

    /// Sends SIGKILL, and waits until the process has ended.
    pub fn kill(&mut self) {
        // After the end has been seen, the ID can belong to another process.
        if matches!(self.process.try_wait(), Ok(None)) {
            let _ = kill_process_group(self.pid(), Signal::KILL);
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }

    /// Returns an error if the process has ended.
    pub fn check(&mut self) -> Result<(), String> {
        match self.process.try_wait() {
            Ok(None) => Ok(()),
            Ok(Some(status)) => Err(self.error(&format!("has ended ({status})"))),
            Err(why) => Err(format!("{}: {why}", self.name)),
        }
    }

    /// Waits until the process has ended. Returns its exit code, or `None` if a signal has killed it.
    pub async fn exit_code(&mut self) -> Result<Option<i32>, String> {
        let status = async || self.process.try_wait().ok().flatten();
        match Wait::DEFAULT
            .until("its end", status, Option::is_some)
            .await
        {
            Ok(status) => Ok(status.and_then(|status| status.code())),
            Err(why) => Err(self.error(&why)),
        }
    }

    /// Waits until the status and the text of a page meet a condition. Fails at once if the process ends.
    pub async fn until_page(
        &mut self,
        wait: Wait,
        url: &str,
        holds: impl Fn(u16, &str) -> bool,
    ) -> Result<(), String> {
        let http = super::http().timeout(wait.timeout).build();
        let http = http.map_err(|why| why.to_string())?;
        let page = async || {
            let response = http.get(url).send().await.ok()?;
            Some((response.status().as_u16(), response.text().await.ok()?))
        };
        let found = wait.until(url, page, |page| {
            self.check().is_err()
                || page
                    .as_ref()
                    .is_some_and(|(status, text)| holds(*status, text))
        });
        found.await.map_err(|why| self.error(&why))?;
        self.check()
    }

    /// Waits until a page has the status 200.
    pub async fn until_ok(&mut self, url: &str) -> Result<(), String> {
        self.until_page(Wait::PRECISE, url, |status, _| status == 200)
            .await
    }

    /// Returns standard output and standard error, also those before a restart.
    #[must_use]
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.path(LOG)).unwrap_or_default()).into_owned()
    }

    /// Returns the message for a problem, with the last lines of output.
    #[must_use]
    pub fn error(&self, problem: &str) -> String {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n  ");
        format!("{} {problem}. Its last output:\n  {tail}", self.name)
    }

    /// Returns the directory of the process in `/proc`, which only Linux has.
    #[must_use]
    pub fn proc_directory(&self) -> PathBuf {
        format!("/proc/{}", self.process.id()).into()
    }

    /// Returns the resident memory of the process. It needs `/proc`.
    pub fn resident_kib(&self) -> Result<f64, String> {
        resident_kib(&self.proc_directory()).ok_or_else(|| self.error("has ended"))
    }

    /// Returns the CPU time of its process group in seconds; `None` on systems without `/proc`.
    #[must_use]
    pub fn cpu_s(&self) -> Option<f64> {
        let processes = fs::read_dir("/proc").ok()?.flatten();
        let stats = processes.filter_map(|it| fs::read_to_string(it.path().join("stat")).ok());
        let ticks: u64 = stats
            .filter_map(|stat| ticks(&stat, self.process.id()))
            .sum();
        Some(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns the resident memory of the process with this directory in `/proc`; `None` after its end.
pub(crate) fn resident_kib(process: &Path) -> Option<f64> {
    let status = fs::read_to_string(process.join("status")).ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    line.trim_end_matches("kB").trim().parse().ok()
}

fn spawn(name: &str, command: &mut Command, dir: &TempDir) -> Result<std::process::Child, String> {
    let path = dir.path().join(LOG);
    let log = || File::options().create(true).append(true).open(&path);
    let mut spawn = || {
        command
            .stdin(Stdio::null())
            .stdout(log()?)
            .stderr(log()?)
            .spawn()
    };
    spawn().map_err(|why| {
        format!(
            "{name} ({}) cannot be started: {why}",
            command.get_program().display()
        )
    })
}

/// Returns the CPU time in `/proc/PID/stat`, including that of children that have ended; `None` for other process
/// groups.
fn ticks(stat: &str, group: u32) -> Option<u64> {
    // The name of the program may contain spaces and brackets.
    let fields: Vec<_> = stat.rsplit_once(") ")?.1.split(' ').collect();
    let number = |at: usize| fields.get(at)?.parse::<u64>().ok();
    (number(2)? == u64::from(group)).then(|| (11..15).filter_map(number).sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_read_after_a_name_with_brackets() {
        let stat = "7 (a) b (c) S 3 9 7 0 -1 4194304 100 0 0 0 11 22 33 44 20 0 4 0 99 1000 5";
        assert_eq!((ticks(stat, 9), ticks(stat, 7)), (Some(110), None));
        assert_eq!(ticks("7 (a) S 3", 7), None);
    }
}
