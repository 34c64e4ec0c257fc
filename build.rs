//! Redirects two LevelDB functions to the wrappers in `src/store/seek_compaction.rs`.

/// `leveldb::Version::UpdateStats` and `leveldb::Version::RecordReadSample`.
const WRAPPED_SYMBOLS: [&str; 2] =
    ["_ZN7leveldb7Version11UpdateStatsERKNS0_8GetStatsE", "_ZN7leveldb7Version16RecordReadSampleENS_5SliceE"];

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    for symbol in WRAPPED_SYMBOLS {
        println!("cargo::rustc-link-arg-bins=-Wl,--wrap={symbol}");
    }
}
