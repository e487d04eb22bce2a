//! [`GatewayProcess`]: the `covey` binary under Callgrind, with the virtual clock of `virtual_clock.c`.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use super::TIMEOUT;
use crate::costs::callgrind;

const POLL_INTERVAL: Duration = Duration::from_micros(500);
/// The command byte that dumps the counts. Any other byte advances the clock by that many milliseconds.
const DUMP_COMMAND: u8 = 0;

/// The work of all gateway threads between two dumps.
pub(super) struct Profile {
    pub(super) instructions: u64,
    pub(super) path: PathBuf,
}

/// A running gateway. Dropping it kills the process.
pub(super) struct GatewayProcess {
    child: Child,
    clock_commands: ChildStdin,
    directory: PathBuf,
    dump_count: usize,
}

impl GatewayProcess {
    /// Starts a gateway with the `covey.toml` in `directory`, which also receives its log and its profiles.
    pub(super) fn start(binary: &Path, directory: &Path) -> io::Result<Self> {
        let mut command = callgrind::command(&directory.join("profile"));
        command
            .args(["--dump-before=dump_instruction_counts", "--vgdb=no"])
            .arg(binary)
            .args(["gateway", "--config", "covey.toml"])
            .current_dir(directory)
            .env("LD_PRELOAD", compile_virtual_clock(directory)?)
            // Work stealing would make the count depend on the number of cores and on the scheduler.
            .env("TOKIO_WORKER_THREADS", "1")
            .stdin(Stdio::piped())
            .stdout(File::create(directory.join("banner.txt"))?)
            .stderr(File::create(directory.join("gateway.log"))?);

        // These variables would override the configuration file.
        command.env_remove("RUST_LOG");
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("COVEY_") {
                command.env_remove(name);
            }
        }

        let mut child = command.spawn()?;
        let clock_commands = child.stdin.take().expect("standard input should be piped");
        Ok(Self {
            child,
            clock_commands,
            directory: directory.to_owned(),
            dump_count: 0,
        })
    }

    /// Waits until the gateway listens, and returns its address for clients.
    pub(super) fn wait_for_address(&mut self) -> io::Result<SocketAddr> {
        let banner_path = self.directory.join("banner.txt");
        self.wait_for("the gateway to listen", || {
            let banner = fs::read_to_string(&banner_path).ok()?;
            let (_, rest) = banner.split_once("clients http://")?;
            let (address, _) = rest.split_once(',')?;
            address.parse().ok()
        })
    }

    /// Advances the virtual clock, and waits for the work of all timers that expire.
    pub(super) fn advance_clock(&mut self, milliseconds: u8) -> io::Result<()> {
        assert_ne!(milliseconds, DUMP_COMMAND);
        self.send_command(milliseconds)
    }

    /// Returns the profile since the previous call, and resets the counts.
    pub(super) fn take_profile(&mut self) -> io::Result<Profile> {
        self.send_command(DUMP_COMMAND)?;
        self.dump_count += 1;

        let path = self.directory.join(format!("profile.{}", self.dump_count));
        let instructions = self.wait_for("a profile", || callgrind::total_instructions(&path))?;
        Ok(Profile { instructions, path })
    }

    /// Waits until the gateway has processed all of its input.
    pub(super) fn wait_until_idle(&mut self) -> io::Result<()> {
        let process_id = self.child.id();
        self.wait_for("the gateway to become idle", || {
            // A scan is not atomic: a thread can wake one that was already scanned, and then fall asleep itself.
            let first_scan = context_switches_if_asleep(process_id)?;
            let second_scan = context_switches_if_asleep(process_id)?;
            (first_scan == second_scan).then_some(())
        })
    }

    fn send_command(&mut self, command: u8) -> io::Result<()> {
        self.wait_until_idle()?;
        self.clock_commands.write_all(&[command])?;
        self.wait_until_idle()
    }

    /// Calls `poll` until it returns a value. Fails if the gateway exits or [`TIMEOUT`] passes.
    fn wait_for<T>(&mut self, description: &str, poll: impl Fn() -> Option<T>) -> io::Result<T> {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            if let Some(value) = poll() {
                return Ok(value);
            }
            if let Some(status) = self.child.try_wait()? {
                return Err(io::Error::other(format!("the gateway exited ({status})")));
            }
            sleep(POLL_INTERVAL);
        }

        Err(io::Error::other(format!(
            "timed out waiting for {description}"
        )))
    }
}

impl Drop for GatewayProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Compiles the preload library, and returns its path relative to `directory`.
fn compile_virtual_clock(directory: &Path) -> io::Result<&'static str> {
    let library = "./virtual_clock.so";
    fs::write(
        directory.join("virtual_clock.c"),
        include_str!("virtual_clock.c"),
    )?;

    let status = Command::new("cc")
        .args(["-O2", "-shared", "-fPIC", "-pthread"])
        .args(["virtual_clock.c", "-o", library])
        .current_dir(directory)
        .status()?;
    if !status.success() {
        return Err(io::Error::other("cannot compile the virtual clock"));
    }
    Ok(library)
}

/// Returns how often the threads of a process have blocked so far, or `None` if any thread is awake.
fn context_switches_if_asleep(process_id: u32) -> Option<u64> {
    let mut switches = 0;
    for thread in fs::read_dir(format!("/proc/{process_id}/task")).ok()? {
        let status = fs::read_to_string(thread.ok()?.path().join("status")).ok()?;
        if !status.contains("State:\tS") {
            return None;
        }

        let count = status
            .lines()
            .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:\t"))?;
        switches += count.parse::<u64>().ok()?;
    }
    Some(switches)
}
