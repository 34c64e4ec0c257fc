//! A time of day that is wrong for the nodes that see it. Their other clocks are right.

use super::{NodeSpec, TestEnv};
use std::fs;
use std::path::PathBuf;

/// What libfaketime tells the nodes.
pub struct FakeClock {
    library: PathBuf,
    shift: PathBuf,
}

impl FakeClock {
    /// The right one; none, with a word of why, if this machine has no libfaketime.
    pub fn new(home: &TestEnv) -> Option<FakeClock> {
        let folders = fs::read_dir("/usr/lib").into_iter().flatten().flatten();
        let mut libraries = folders.map(|folder| folder.path().join("faketime/libfaketimeMT.so.1"));
        let Some(library) = libraries.find(|library| library.exists()) else {
            println!("skipped: no libfaketime below /usr/lib; scripts/setup test installs it");
            return None;
        };
        let day = FakeClock { library, shift: home.path("time-of-day") };
        day.set_offset("+0");
        Some(day)
    }

    /// From now on it is wrong by `shift`: `+1h`, `-20000d`, or `+0`.
    pub fn set_offset(&self, shift: &str) {
        let new = self.shift.with_extension("new");
        fs::write(&new, shift).expect("the time of day");
        fs::rename(&new, &self.shift).expect("the time of day");
    }

    /// A node that sees it.
    pub fn apply_to(&self, launch: NodeSpec) -> NodeSpec {
        launch
            .env("LD_PRELOAD", &self.library.to_string_lossy())
            .env("FAKETIME_TIMESTAMP_FILE", &self.shift.to_string_lossy())
            .env("FAKETIME_NO_CACHE", "1")
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
            .env("DONT_FAKE_MONOTONIC", "1")
    }
}
