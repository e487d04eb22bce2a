//! Child processes, their CPU time, and free loopback ports.
//!
//! Not here: what the processes serve (`fleet`). Upholds: dropping a process kills it.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

/// Lines of a process's output in an error.
const TAIL_LINES: usize = 12;
/// First port that is tried. Operating systems use ports above the last one for outgoing connections, which could take the port of a
/// gateway that restarts.
const PORT_FIRST: u32 = 20_000;
const PORTS: u32 = 12_000;
/// Distance between the first ports of processes with neighbouring ids, which often run at the same time.
const PORT_STRIDE: u32 = 211;

/// A running program. It has its own process group, so that only this program receives Ctrl-C from the terminal.
#[derive(Debug)]
pub(super) struct Process {
    pub(super) name: String,
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts a program. Appends its output to `<logs>/<name>.log`.
    pub(super) fn start(name: &str, command: &[String], logs: &Path) -> Result<Self, String> {
        let log = logs.join(format!("{name}.log"));
        let cannot =
            |why: std::io::Error| format!("{name} ({}) cannot be started: {why}", command[0]);
        let out = File::options()
            .create(true)
            .append(true)
            .open(&log)
            .map_err(cannot)?;
        let err = out.try_clone().map_err(cannot)?;
        let mut child = Command::new(&command[0]);
        // Settings of the user's own gateways.
        for (key, _) in
            std::env::vars_os().filter(|(key, _)| key.to_string_lossy().starts_with("COVEY_"))
        {
            child.env_remove(key);
        }
        child
            .args(&command[1..])
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(err)
            .kill_on_drop(true)
            .process_group(0);
        Ok(Self {
            name: name.to_owned(),
            child: child.spawn().map_err(cannot)?,
            log,
        })
    }

    /// Returns an error with the last output if the process has ended.
    pub(super) fn check(&mut self) -> Result<(), String> {
        match self.child.try_wait() {
            Ok(None) => Ok(()),
            Ok(Some(status)) => Err(format!(
                "{} has ended ({status}). {}",
                self.name,
                self.tail()
            )),
            Err(why) => Err(format!("{}: {why}", self.name)),
        }
    }

    /// Kills the process (SIGKILL) and waits until it has ended.
    pub(super) async fn kill(&mut self) -> Result<(), String> {
        self.child
            .kill()
            .await
            .map_err(|why| format!("{} cannot be killed: {why}", self.name))
    }

    /// Sends SIGINT and waits until the process has ended. Returns an error with the last output unless its exit code is 0.
    pub(super) async fn interrupt(&mut self) -> Result<(), String> {
        if let Some(pid) = self.child.id().and_then(|id| Pid::from_raw(id as i32)) {
            // This fails only if it has ended already.
            let _ = kill_process(pid, Signal::INT);
        }
        match self.child.wait().await {
            Ok(status) if status.success() => Ok(()),
            Ok(_) | Err(_) => self.check(),
        }
    }

    /// Returns the last lines of output.
    pub(super) fn tail(&self) -> String {
        let output = fs::read(&self.log).unwrap_or_default();
        let output = String::from_utf8_lossy(&output);
        let lines: Vec<_> = output.lines().collect();
        format!(
            "Its last output:\n  {}",
            lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n  ")
        )
    }

    /// Returns the directory of the process in `/proc`.
    pub(super) fn proc_directory(&self) -> Result<PathBuf, String> {
        let id = self.child.id();
        id.map(|id| format!("/proc/{id}").into())
            .ok_or_else(|| format!("{} has ended", self.name))
    }

    /// Returns the CPU time of the process and of those that it has started, in seconds.
    pub(super) fn cpu_s(&self) -> Result<f64, String> {
        let group = self
            .child
            .id()
            .ok_or_else(|| format!("{} has ended", self.name))?;
        let processes =
            fs::read_dir("/proc").map_err(|why| format!("/proc cannot be read: {why}"))?;
        let stats = processes
            .flatten()
            .filter_map(|process| fs::read_to_string(process.path().join("stat")).ok());
        let ticks: u64 = stats.filter_map(|stat| ticks(&stat, group)).sum();
        Ok(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
    }
}

/// Returns the CPU time in `/proc/PID/stat`, including that of children that have ended; `None` for other process groups.
fn ticks(stat: &str, group: u32) -> Option<u64> {
    // The name of the program may contain spaces and brackets.
    let fields: Vec<_> = stat.rsplit_once(") ")?.1.split(' ').collect();
    let number = |at: usize| fields.get(at)?.parse::<u64>().ok();
    (number(2)? == u64::from(group)).then(|| (11..15).filter_map(number).sum())
}

/// Returns loopback addresses that are free for TCP and UDP. Another process may take one before it is used: then the program that
/// needs it reports an error.
pub(super) fn free_addresses(wanted: usize) -> Result<Vec<SocketAddr>, String> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let first = std::process::id().wrapping_mul(PORT_STRIDE) % PORTS;
    let ports =
        (0..PORTS).map(|_| PORT_FIRST + (first + NEXT.fetch_add(1, Ordering::Relaxed)) % PORTS);
    let addresses = ports.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port as u16)));
    let is_free = |at: &SocketAddr| TcpListener::bind(at).is_ok() && UdpSocket::bind(at).is_ok();
    let free: Vec<_> = addresses.filter(is_free).take(wanted).collect();
    if free.len() < wanted {
        return Err(format!(
            "only {} of {wanted} loopback ports are free",
            free.len()
        ));
    }
    Ok(free)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_used_port_is_not_offered() {
        let first = free_addresses(1).expect("a free port")[0];
        let used = UdpSocket::bind(first).expect("it is free");
        let more = free_addresses(20).expect("free ports");
        assert!(!more.contains(&used.local_addr().expect("bound")));
        assert_eq!(
            more.iter().collect::<std::collections::BTreeSet<_>>().len(),
            20
        );
    }

    #[test]
    fn cpu_time_is_read_after_a_name_with_brackets() {
        let stat = "7 (a) b (c) S 3 9 7 0 -1 4194304 100 0 0 0 11 22 33 44 20 0 4 0 99 1000 5";
        assert_eq!((ticks(stat, 9), ticks(stat, 7)), (Some(110), None));
        assert_eq!(ticks("7 (a) S 3", 7), None);
    }
}
