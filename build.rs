//! Corrects three faults in LevelDB, compiles `src/store/leveldb/env.cc`, and makes the linker redirect three of
//! LevelDB's functions.
//!
//! Apple's linker cannot redirect functions. There, LevelDB's files are the same, but have no Bloom filters.

use std::path::{Path, PathBuf};
use std::{env, fs};

const ENV_SOURCE: &str = "src/store/leveldb/env.cc";

const WRAPPED_SYMBOLS: [&str; 3] = [
    // Wrapped in `env.cc`.
    "leveldb_open",
    // `leveldb::Version::UpdateStats` and `leveldb::Version::RecordReadSample`, wrapped in `overrides.rs`.
    "_ZN7leveldb7Version11UpdateStatsERKNS0_8GetStatsE",
    "_ZN7leveldb7Version16RecordReadSampleENS_5SliceE",
];

/// A change to a file in LevelDB's `db` directory.
struct Patch {
    file: &'static str,
    /// Pairs of a text that occurs once in the file, and the text to insert after it.
    insertions: &'static [(&'static str, &'static str)],
}

/// Tested in `src/store/leveldb/tests/compaction.rs`, and by `requests_do_not_wait_for_the_deletion_of_files`.
const PATCHES: [Patch; 2] = [
    // A snapshot can leave the versions of a key in two adjacent tables. A compaction into their level must take both,
    // or it drops a tombstone and keeps the older value. This is LevelDB's commit 13e3c4e, which 1.23 also lacks.
    Patch {
        file: "version_set.cc",
        insertions: &[
            ("  &c->inputs_[1]);", " AddBoundaryInputs(icmp_, current_->files_[level + 1], &c->inputs_[1]);"),
            ("  &expanded1);", " AddBoundaryInputs(icmp_, current_->files_[level + 1], &expanded1);"),
        ],
    },
    Patch {
        file: "db_impl.cc",
        insertions: &[
            // The inputs of a manual compaction can have gaps, which its output then covers. A memtable that is flushed
            // meanwhile must stay in level 0. In a gap, it would overlap the output, and reads would search the wrong table.
            ("if (base != nullptr", " && manual_compaction_ == nullptr"),
            // Deleting the inputs of a compaction can take seconds, and every read needs the mutex. The files were listed
            // while it was held, and their names are never used again. LevelDB 1.23 also releases it.
            ("if (!keep) {", " mutex_.Unlock();"),
            (r#"env_->DeleteFile(dbname_ + "/" + filenames[i]);"#, " mutex_.Lock();"),
        ],
    },
];

fn main() {
    println!("cargo::rerun-if-changed={ENV_SOURCE}");
    println!("cargo::rustc-check-cfg=cfg(linker_wraps)");
    let leveldb = env::var_os("DEP_LEVELDB_ROOT").expect("leveldb-sys reports where it installed LevelDB");
    let leveldb = Path::new(&leveldb);
    compile_patched_files(leveldb);
    if env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system == "macos") {
        return;
    }
    println!("cargo::rustc-cfg=linker_wraps");
    compiler(leveldb).file(ENV_SOURCE).compile("catstore_leveldb_env");
    for symbol in WRAPPED_SYMBOLS {
        // Without `-u`, GNU ld would have passed the wrapper by the time that it meets the first call.
        // Zig, which links a release, knows only these spellings.
        println!("cargo::rustc-link-arg=-Wl,-wrap,{symbol},-u,__wrap_{symbol}");
    }
}

/// Returns a C++ compiler that finds the public headers of the LevelDB that is installed in `leveldb`.
fn compiler(leveldb: &Path) -> cc::Build {
    let mut build = cc::Build::new();
    build.cpp(true).std("c++11").flag("-isystem").flag(leveldb.join("include"));
    build
}

/// Compiles patched copies of the sources that `leveldb-sys` has built. They are always linked, so the linker has no
/// use for the originals, and would report duplicate symbols if it took them.
fn compile_patched_files(leveldb: &Path) {
    let cache = fs::read_to_string(leveldb.join("build/CMakeCache.txt")).expect("CMake has built LevelDB");
    let setting = |name: &str| cache.lines().find_map(|line| line.strip_prefix(name));
    let sources = setting("CMAKE_HOME_DIRECTORY:INTERNAL=").expect("CMake records where the sources are");
    let sources = Path::new(sources);
    let output = PathBuf::from(env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR"));

    let mut build = compiler(leveldb);
    build.include(sources).include(leveldb.join("build/include"));
    build.define("LEVELDB_PLATFORM_POSIX", "1").warnings(false);
    // The layout of LevelDB's classes depends on it.
    if setting("CMAKE_BUILD_TYPE:STRING=") != Some("Debug") {
        build.define("NDEBUG", None);
    }
    for Patch { file, insertions } in PATCHES {
        let mut text = fs::read_to_string(sources.join("db").join(file)).expect("LevelDB has the file");
        for (anchor, insertion) in insertions {
            assert_eq!(text.matches(anchor).count(), 1, "LevelDB's {file} has changed; review its patch");
            text = text.replace(anchor, &format!("{anchor}{insertion}"));
        }
        let patched = output.join(file);
        fs::write(&patched, text).expect("OUT_DIR is writable");
        build.file(patched);
    }
    build.link_lib_modifier("+whole-archive").compile("catstore_leveldb_patches");
}
