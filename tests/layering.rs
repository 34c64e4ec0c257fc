//! Checks the architecture's layering rules against the source code: which modules may depend on which, which
//! may perform I/O, and where `unsafe` and certain crates are allowed. Test code is exempt.

// Test helpers may panic, like the tests that call them.
#![allow(clippy::unwrap_used)]

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use std::fs;
use std::path::Path;

/// Each top-level module and the other top-level modules that it may use.
const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("main", &["cmd", "error", "stderr"]),
    ("cmd", &["client", "server", "cluster", "error", "reload", "stderr", "system"]),
    ("client", &["cluster", "error", "system", "tls"]),
    ("server", &["replica", "cluster", "error", "stderr", "system", "reload", "tls"]),
    ("replica", &["store", "cluster", "error", "system"]),
    ("store", &["cluster", "error", "system"]),
    ("cluster", &["error"]),
    ("system", &["error"]),
    ("tls", &["error", "reload"]),
    ("reload", &["error"]),
    ("error", &[]),
    ("stderr", &[]),
];

/// Restricted crates and the modules or files that may use them.
const RESTRICTED_CRATES: &[(&str, &[&str])] = &[
    ("leveldb", &["store/leveldb.rs"]),
    ("leveldb_sys", &["store/leveldb.rs"]),
    ("quick_cache", &["store/leveldb.rs"]),
    ("tikv_jemallocator", &["main"]),
    ("raft", &["store", "replica"]),
    ("protobuf", &["store", "replica"]),
    ("actix_web", &["cmd", "server"]),
    ("actix_http", &["server"]),
    ("actix_service", &["server"]),
    ("awc", &["server"]),
    ("ureq", &["client", "server", "tls"]),
    ("clap", &["cmd", "main"]),
];

/// Deterministic code. Its callers provide time, I/O and randomness.
const DETERMINISTIC: &[&str] = &[
    "cluster",
    "replica/core.rs",
    "replica/member.rs",
    "replica/machine.rs",
    "replica/keyspace.rs",
    "replica/changes.rs",
    "replica/sessions.rs",
    "replica/topology.rs",
    "replica/command.rs",
];

/// Paths that deterministic code must not use.
const NONDETERMINISTIC_PATHS: &[&str] = &[
    "std::fs",
    "std::net",
    "std::thread",
    "std::env",
    "std::process",
    "Instant::now",
    "SystemTime",
    "tokio::time",
    "tokio::net",
    "tokio::fs",
    "tokio::task",
    "tokio::spawn",
    "getrandom",
];

#[test]
fn sources_follow_the_layering_rules() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    collect_sources(&root, &root, &mut files);
    assert!(files.len() > 20, "found only {} files in src", files.len());
    let violations: Vec<String> = files.iter().flat_map(|(name, source)| check(name, source)).collect();
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

#[test]
fn checker_detects_violations() {
    for (name, source, expected) in [
        ("store/log.rs", "use crate::server::Thing;", "server"),
        ("store/log.rs", "fn f() { super::super::replica::go() }", "replica"),
        ("cmd/put.rs", "use crate::{client::Client, store::{keys, log}};", "store"),
        ("main.rs", "use catstore::store;", "store"),
        ("client/mod.rs", "use crate::*;", "*"),
        ("store/directory.rs", "use leveldb::database::Database;", "leveldb"),
        ("store/mod.rs", "fn f() { println!(\"{}\", ::leveldb::version()) }", "leveldb"),
        ("cluster/view.rs", "use std::{net::IpAddr, fmt};", "std::net"),
        ("replica/core.rs", "use std::time::Instant;\nfn f() { Instant::now(); }", "Instant::now"),
        ("replica/core.rs", "use std::thread as t;\nfn f() { t::sleep(x) }", "std::thread"),
        ("server/mod.rs", "fn f() { unsafe { g() } }", "unsafe"),
    ] {
        let violations = check(name, source);
        assert!(
            violations.iter().any(|line| line.contains(&format!("`{expected}`"))),
            "{name}: {source}\nexpected a violation for {expected}, got {violations:?}"
        );
    }
    for (name, source) in [
        ("store/leveldb.rs", "use leveldb::database::Database;\nfn f() { unsafe { leveldb_sys::x() } }"),
        ("server/mod.rs", "//! crate::store\n// unsafe\nfn f() { g(\"crate::store unsafe\", 'u') }"),
        (
            "server/mod.rs",
            "#[cfg(test)]\nmod tests { use crate::store; }\nuse crate::cluster::{view, slots};",
        ),
        ("replica/core.rs", "use std::time::Instant;\nfn f<'a>(now: Instant) -> &'a str { \"x\" }"),
    ] {
        assert_eq!(check(name, source), Vec::<String>::new(), "{name}: {source}");
    }
}

/// A test file without a `mod` declaration would be skipped silently.
#[test]
fn every_process_test_file_is_declared() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/processes");
    let main = fs::read_to_string(dir.join("main.rs")).unwrap();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        let declared = name == "main" || main.lines().any(|line| line == format!("mod {name};"));
        assert!(declared, "{} is not a module of tests/processes/main.rs", path.display());
    }
}

fn collect_sources(root: &Path, dir: &Path, files: &mut Vec<(String, String)>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect_sources(root, &path, files);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let name = path.strip_prefix(root).unwrap().display().to_string();
            files.push((name, fs::read_to_string(&path).unwrap()));
        }
    }
}

/// Returns the violations in one file. `name` is its path relative to `src`.
fn check(name: &str, source: &str) -> Vec<String> {
    let mut violations = Vec::new();
    let is_test = name.ends_with("/tests.rs") || name.contains("/tests/");
    if name == "lib.rs" || is_test {
        return violations;
    }
    // `store/log.rs` is the module `store::log`; `store/mod.rs` is `store`.
    let module: Vec<&str> = name.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect();
    let layer = module[0];
    let within =
        |locations: &[&str]| locations.iter().any(|location| *location == layer || *location == name);
    let allowed = ALLOWED_DEPENDENCIES.iter().find(|(from, _)| *from == layer).map_or(&[][..], |(_, to)| to);
    let mut found = Vec::new();
    collect_paths(source.parse().expect("valid Rust source"), &[], &mut found);
    for path in found {
        let path = absolute(path, &module);
        let text = path.join("::");
        if path[0] == "unsafe" && layer != "store" {
            violations.push(format!("src/{name}: `unsafe` is allowed only in src/store"));
        }
        if let Some(target) = path.get(1).filter(|_| path[0] == "crate")
            && target != layer
            && !allowed.contains(&target.as_str())
        {
            violations.push(format!("src/{name}: {layer} must not depend on `{target}` ({text})"));
        }
        if let Some((_, locations)) =
            RESTRICTED_CRATES.iter().find(|(library, _)| path.len() > 1 && path[0] == *library)
            && !within(locations)
        {
            violations.push(format!("src/{name}: only {locations:?} may use `{}` ({text})", path[0]));
        }
        let is_used = |forbidden: &&&str| format!("::{text}::").contains(&format!("::{forbidden}::"));
        if let Some(forbidden) = NONDETERMINISTIC_PATHS.iter().find(is_used).filter(|_| within(DETERMINISTIC))
        {
            violations.push(format!("src/{name}: deterministic code must not use `{forbidden}` ({text})"));
        }
    }
    violations
}

/// Resolves `self`, `super` and `catstore` in a path that occurs in the module `current`.
fn absolute(path: Vec<String>, current: &[&str]) -> Vec<String> {
    let supers = path.iter().take_while(|segment| *segment == "super").count();
    let (up, skip) = match path[0].as_str() {
        "catstore" => (current.len(), 1),
        "self" => (0, 1),
        "super" => (supers, supers),
        _ => return path,
    };
    let base = current[..current.len().saturating_sub(up)].iter().map(|segment| (*segment).to_owned());
    ["crate".to_owned()].into_iter().chain(base).chain(path.into_iter().skip(skip)).collect()
}

/// Collects every path in `tokens`, including single identifiers. Paths in a `use` tree start with `prefix`.
/// Attributes and `#[cfg(test)]` items are skipped.
fn collect_paths(tokens: TokenStream, prefix: &[String], found: &mut Vec<Vec<String>>) {
    let mut path = prefix.to_vec();
    // Whether the previous token was `::`.
    let mut continues = !prefix.is_empty();
    let mut tokens = tokens.into_iter().peekable();
    while let Some(token) = tokens.next() {
        let before_colon = tokens.peek().is_some_and(|next| next.to_string() == ":");
        match token {
            TokenTree::Punct(punct) if punct.as_char() == ':' && before_colon => {
                tokens.next();
                continues = true;
                continue;
            }
            TokenTree::Punct(punct) if punct.as_char() == '*' && continues => path.push("*".to_owned()),
            TokenTree::Punct(punct) if punct.as_char() == '#' => {
                let attribute = tokens.next_if(|next| matches!(next, TokenTree::Group(_)));
                if attribute.is_some_and(|attribute| attribute.to_string().replace(' ', "") == "[cfg(test)]")
                {
                    let ends = |token: &TokenTree| match token {
                        TokenTree::Group(group) => group.delimiter() == Delimiter::Brace,
                        token => token.to_string() == ";",
                    };
                    tokens.by_ref().find(ends);
                }
            }
            TokenTree::Ident(segment) => {
                if !continues && !path.is_empty() {
                    found.push(std::mem::take(&mut path));
                }
                path.push(segment.to_string());
                continues = false;
                continue;
            }
            TokenTree::Group(group) if continues => {
                collect_paths(group.stream(), &std::mem::take(&mut path), found)
            }
            TokenTree::Group(group) => collect_paths(group.stream(), &[], found),
            _ => {}
        }
        // Any other token ends the path. In a `use` tree, the next path starts with the same prefix.
        if path.len() > prefix.len() {
            found.push(path);
        }
        path = prefix.to_vec();
        continues = !prefix.is_empty();
    }
    if path.len() > prefix.len() {
        found.push(path);
    }
}
