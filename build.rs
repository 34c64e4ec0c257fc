//! Applies `patches/leveldb` to the LevelDB that `leveldb-sys` bundles, and compiles the project's own C++ files.
//!
//! Each patch changes one file, and starts with its reason and its test. Only the patched files are compiled again.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{env, fs};

const PATCHES: &str = "patches/leveldb";
const NUMBERS_SOURCE: &str = "src/kv/script/numbers.cc";
const ENV_SOURCE: &str = "src/store/leveldb/env.cc";

fn main() {
    // The tests check expensive invariants, although their quickest profile has no debug assertions.
    println!("cargo::rustc-check-cfg=cfg(expensive_checks)");
    let is_debug_profile = env::var("PROFILE").is_ok_and(|profile| profile == "debug");
    if is_debug_profile || env::var_os("CARGO_CFG_DEBUG_ASSERTIONS").is_some() {
        println!("cargo::rustc-cfg=expensive_checks");
    }
    compile_patched_leveldb();

    println!("cargo::rerun-if-changed={NUMBERS_SOURCE}");
    let mut numbers = cc::Build::new();
    numbers
        .cpp(true)
        .std("c++17")
        .file(NUMBERS_SOURCE)
        .link_lib_modifier("+whole-archive")
        .compile("catstore_numbers");
}

fn compile_patched_leveldb() {
    println!("cargo::rerun-if-changed={PATCHES}");
    println!("cargo::rerun-if-changed={ENV_SOURCE}");

    // `leveldb-sys` reports only where it has installed LevelDB. CMake has recorded the rest.
    let installed = PathBuf::from(env::var_os("DEP_LEVELDB_ROOT").expect("leveldb-sys has built LevelDB"));
    let cache = fs::read_to_string(installed.join("build/CMakeCache.txt")).expect("CMake has left its cache");
    let sources = Path::new(cmake_setting(&cache, "CMAKE_HOME_DIRECTORY:INTERNAL="));

    let mut build = cc::Build::new();
    build.cpp(true).std("c++11").warnings(false);
    build.include(sources).include(installed.join("include")).include(installed.join("build/include"));
    build.define("LEVELDB_PLATFORM_POSIX", "1");
    // The layout of LevelDB's classes depends on this macro.
    if cmake_setting(&cache, "CMAKE_BUILD_TYPE:STRING=") != "Debug" {
        build.define("NDEBUG", None);
    }

    let output = PathBuf::from(env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR"));
    for (file, text) in patched_files(sources) {
        let copy = output.join(file.replace('/', "-"));
        fs::write(&copy, text).expect("OUT_DIR is writable");
        build.file(copy);
    }
    // The copies are always linked, so the linker has no use for the originals. It would report duplicate symbols if it
    // took any of those.
    build.file(ENV_SOURCE).link_lib_modifier("+whole-archive").compile("catstore_leveldb");
}

fn cmake_setting<'a>(cache: &'a str, prefix: &str) -> &'a str {
    let value = cache.lines().find_map(|line| line.strip_prefix(prefix));
    value.unwrap_or_else(|| panic!("CMake's cache has no {prefix}"))
}

/// Applies the patches in the order of their numbers. Returns the new text of each file, by its path in `sources`.
fn patched_files(sources: &Path) -> BTreeMap<String, String> {
    let entries = fs::read_dir(PATCHES).expect("the patches can be listed");
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("a patch can be listed").path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "patch"));
    paths.sort_by_key(|path| path.file_name()?.to_str()?.split_once('-')?.0.parse::<u32>().ok());

    let mut files = BTreeMap::new();
    for path in paths {
        let text = fs::read_to_string(&path).expect("the patch can be read");
        let patch = diffy::Patch::from_str(&text).unwrap_or_else(|error| panic!("{path:?}: {error}"));
        let file = patch.modified().and_then(|name| name.strip_prefix("b/")).expect("the patch names a file");
        let before = match files.remove(file) {
            Some(patched) => patched,
            None => fs::read_to_string(sources.join(file)).expect("LevelDB has the file"),
        };
        let after = diffy::apply(&before, &patch).unwrap_or_else(|error| panic!("{path:?}: {error}"));
        files.insert(file.to_owned(), after);
    }
    files
}
