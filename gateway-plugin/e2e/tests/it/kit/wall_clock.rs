//! [`WallClock`] gives gateway processes a wrong date.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::process::Command;

use super::{FakeWorker, Process, covey, urls};

/// The wall clock of the gateways that are started through it.
pub(crate) struct WallClock {
    dir: tempfile::TempDir,
    offset: File,
}

impl WallClock {
    pub(crate) fn ahead_by(seconds: i64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/kit/wall_clock.c");
        let compiled = Command::new("cc")
            .args(["-shared", "-fPIC", source, "-o"])
            .arg(dir.path().join("wall_clock.so"))
            .status();
        assert!(compiled.expect("a C compiler").success());

        let offset = File::create(dir.path().join("offset")).unwrap();
        let clock = Self { dir, offset };
        clock.set_ahead_by(seconds);
        clock
    }

    pub(crate) fn set_ahead_by(&self, seconds: i64) {
        self.offset.write_all_at(&seconds.to_ne_bytes(), 0).unwrap();
    }

    /// Makes `command` read this clock.
    pub(crate) fn attach(&self, mut command: Command) -> Command {
        command.env("LD_PRELOAD", self.dir.path().join("wall_clock.so"));
        command.env("WALL_CLOCK_OFFSET_FILE", self.dir.path().join("offset"));
        command
    }

    pub(crate) async fn start(&self, workers: &[FakeWorker], settings: &str) -> Process {
        let settings = Process::settings("gateway", &urls(workers)).with(&[settings]);
        Process::launch(self.attach(covey(&[])), &settings).await
    }
}
