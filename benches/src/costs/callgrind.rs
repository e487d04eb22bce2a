//! Starts Callgrind and reads its profiles.

use std::path::Path;
use std::process::Command;

/// Returns a Callgrind command that writes to `profile`. The caller appends further options and the program.
pub(super) fn command(profile: &Path) -> Command {
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--quiet", "--tool=callgrind"]);
    valgrind.arg(format!("--callgrind-out-file={}", profile.display()));

    // Above a size that depends on the processor, glibc would copy with an instruction that counts once per byte.
    valgrind.env(
        "GLIBC_TUNABLES",
        "glibc.cpu.x86_rep_movsb_threshold=0x1000000:glibc.cpu.x86_rep_stosb_threshold=0x1000000",
    );
    valgrind
}

/// Returns the total instruction count of a profile, or `None` if the profile is missing or incomplete.
pub(super) fn total_instructions(profile: &Path) -> Option<u64> {
    let text = std::fs::read_to_string(profile).ok()?;
    let total = text
        .lines()
        .find_map(|line| line.strip_prefix("totals: "))?;
    total.parse().ok()
}
