//! Compiles `src/store/leveldb/env.cc`, and makes the linker redirect three of LevelDB's functions.
//!
//! Apple's linker cannot do that. There, LevelDB is used as it is: its files are the same, but have no Bloom filters.

use std::path::Path;

const ENV_SOURCE: &str = "src/store/leveldb/env.cc";

const WRAPPED_SYMBOLS: [&str; 3] = [
    // Wrapped in `env.cc`.
    "leveldb_open",
    // `leveldb::Version::UpdateStats` and `leveldb::Version::RecordReadSample`, wrapped in `overrides.rs`.
    "_ZN7leveldb7Version11UpdateStatsERKNS0_8GetStatsE",
    "_ZN7leveldb7Version16RecordReadSampleENS_5SliceE",
];

fn main() {
    println!("cargo::rerun-if-changed={ENV_SOURCE}");
    println!("cargo::rustc-check-cfg=cfg(linker_wraps)");
    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system == "macos") {
        return;
    }
    println!("cargo::rustc-cfg=linker_wraps");
    let leveldb =
        std::env::var_os("DEP_LEVELDB_ROOT").expect("leveldb-sys reports where it installed LevelDB");
    cc::Build::new()
        .cpp(true)
        .std("c++11")
        .flag("-isystem")
        .flag(Path::new(&leveldb).join("include"))
        .file(ENV_SOURCE)
        .compile("catstore_leveldb_env");
    for symbol in WRAPPED_SYMBOLS {
        // Without `-u`, GNU ld would have passed the wrapper by the time that it meets the first call.
        // Zig, which links a release, knows only these spellings.
        println!("cargo::rustc-link-arg=-Wl,-wrap,{symbol},-u,__wrap_{symbol}");
    }
}
