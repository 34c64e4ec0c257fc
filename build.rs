//! Redirects calls made by LevelDB and its bindings to the wrappers in `src/store/leveldb/hooks.rs`.

const WRAPPED_SYMBOLS: [&str; 4] = [
    "leveldb_open",
    "pread",
    // `leveldb::Version::UpdateStats` and `leveldb::Version::RecordReadSample`.
    "_ZN7leveldb7Version11UpdateStatsERKNS0_8GetStatsE",
    "_ZN7leveldb7Version16RecordReadSampleENS_5SliceE",
];

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    for symbol in WRAPPED_SYMBOLS {
        println!("cargo::rustc-link-arg-bins=-Wl,--wrap={symbol}");
    }
}
