//! Shifts the wall clock of selected nodes with libfaketime. Monotonic clocks are not affected.

use crate::{NodeSpec, TestEnv};
use std::fs;
use std::path::PathBuf;

/// A wall clock with an adjustable offset.
pub struct FakeClock {
    library: PathBuf,
    offset_file: PathBuf,
}

impl FakeClock {
    /// Creates a clock with no offset. If libfaketime is not installed, skips the test and returns `None`.
    pub fn new(env: &TestEnv) -> Option<FakeClock> {
        let dirs = fs::read_dir("/usr/lib").into_iter().flatten().flatten();
        let mut libraries = dirs.map(|dir| dir.path().join("faketime/libfaketimeMT.so.1"));
        let Some(library) = libraries.find(|library| library.exists()) else {
            crate::skip("no libfaketime under /usr/lib; scripts/setup test installs it");
            return None;
        };
        let clock = FakeClock { library, offset_file: env.path("clock-offset") };
        clock.set_offset("+0");
        Some(clock)
    }

    /// Sets the offset in libfaketime syntax, such as `+1h`, `-20000d` or `+0`.
    pub fn set_offset(&self, offset: &str) {
        let staged = self.offset_file.with_extension("new");
        fs::write(&staged, offset).expect("write the clock offset");
        fs::rename(&staged, &self.offset_file).expect("replace the clock offset");
    }

    /// Makes the node described by `spec` use this clock.
    pub fn apply_to(&self, spec: NodeSpec) -> NodeSpec {
        spec.env("LD_PRELOAD", &self.library.to_string_lossy())
            .env("FAKETIME_TIMESTAMP_FILE", &self.offset_file.to_string_lossy())
            .env("FAKETIME_NO_CACHE", "1")
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
            .env("DONT_FAKE_MONOTONIC", "1")
    }
}
