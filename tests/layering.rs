//! The arrows between the rooms of the house, checked on the sources: who may name whom, who may do I/O, and where
//! `unsafe` and the storage libraries live. Code below `#[cfg(test)]` may look where it
//! wants and is left out.

// A test stops at the first surprise, in its helpers too.
#![allow(clippy::unwrap_used)]

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use std::fs;
use std::path::Path;

/// Room, and the other rooms that it may name.
const ARROWS: &[(&str, &[&str])] = &[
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

/// Crate, and the places (a room, or a file of one) that may name it.
const CRATES: &[(&str, &[&str])] = &[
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

/// What decides takes time, disk, network and chance from outside.
const PURE: &[&str] = &[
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

/// What pure code may not name.
const OUTSIDE: &[&str] = &[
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
fn the_sources_keep_the_arrows() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    collect(&root, &root, &mut files);
    assert!(files.len() > 20, "only {} files of src were found", files.len());
    let violations: Vec<String> = files.iter().flat_map(|(name, source)| check(name, source)).collect();
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

#[test]
fn planted_violations_are_seen() {
    for (name, source, seen) in [
        ("store/log.rs", "use crate::server::Thing;", "server"),
        ("store/log.rs", "fn f() { super::super::replica::go() }", "replica"),
        ("cmd/put.rs", "use crate::{client::Client, store::{keys, log}};", "store"),
        ("main.rs", "use catstore::store;", "store"),
        ("client/mod.rs", "use crate::*;", "*"),
        ("store/folder.rs", "use leveldb::database::Database;", "leveldb"),
        ("store/mod.rs", "fn f() { println!(\"{}\", ::leveldb::version()) }", "leveldb"),
        ("cluster/view.rs", "use std::{net::IpAddr, fmt};", "std::net"),
        ("replica/core.rs", "use std::time::Instant;\nfn f() { Instant::now(); }", "Instant::now"),
        ("replica/core.rs", "use std::thread as t;\nfn f() { t::sleep(x) }", "std::thread"),
        ("server/mod.rs", "fn f() { unsafe { g() } }", "unsafe"),
    ] {
        let violations = check(name, source);
        assert!(
            violations.iter().any(|line| line.contains(&format!("`{seen}`"))),
            "{name}: {source}\nshould have been refused for {seen}; got {violations:?}"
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

/// A file that no `mod` names is not compiled, and nobody would miss its tests.
#[test]
fn every_file_with_tests_of_processes_is_run() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/processes");
    let main = fs::read_to_string(folder.join("main.rs")).unwrap();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        let named = name == "main" || main.lines().any(|line| line == format!("mod {name};"));
        assert!(named, "{} is not a module of tests/processes/main.rs", path.display());
    }
}

fn collect(root: &Path, folder: &Path, files: &mut Vec<(String, String)>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect(root, &path, files);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let name = path.strip_prefix(root).unwrap().display().to_string();
            files.push((name, fs::read_to_string(&path).unwrap()));
        }
    }
}

/// What is wrong with one file; `name` is its path below `src`.
fn check(name: &str, source: &str) -> Vec<String> {
    let mut wrong = Vec::new();
    let is_test = name.ends_with("/tests.rs") || name.contains("/tests/");
    if name == "lib.rs" || is_test {
        return wrong;
    }
    // `store/log.rs` is the module `store::log`, `store/mod.rs` is `store`.
    let module: Vec<&str> = name.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect();
    let room = module[0];
    let within = |places: &[&str]| places.iter().any(|place| *place == room || *place == name);
    let may = ARROWS.iter().find(|(from, _)| *from == room).map_or(&[][..], |(_, to)| to);
    let mut found = Vec::new();
    paths(source.parse().expect("a source of Rust"), &[], &mut found);
    for path in found {
        let path = absolute(path, &module);
        let text = path.join("::");
        if path[0] == "unsafe" && room != "store" {
            wrong.push(format!("src/{name}: `unsafe` lives in src/store only"));
        }
        if let Some(target) = path.get(1).filter(|_| path[0] == "crate")
            && target != room
            && !may.contains(&target.as_str())
        {
            wrong.push(format!("src/{name}: {room} may not name `{target}` ({text})"));
        }
        if let Some((_, places)) = CRATES.iter().find(|(library, _)| path.len() > 1 && path[0] == *library)
            && !within(places)
        {
            wrong.push(format!("src/{name}: only {places:?} may name `{}` ({text})", path[0]));
        }
        let names = |outside: &&&str| format!("::{text}::").contains(&format!("::{outside}::"));
        if let Some(outside) = OUTSIDE.iter().find(names).filter(|_| within(PURE)) {
            wrong.push(format!("src/{name}: decides, and may not name `{outside}` ({text})"));
        }
    }
    wrong
}

/// The path as the crate sees it, from the module `here`.
fn absolute(path: Vec<String>, here: &[&str]) -> Vec<String> {
    let supers = path.iter().take_while(|word| *word == "super").count();
    let (up, skip) = match path[0].as_str() {
        "catstore" => (here.len(), 1),
        "self" => (0, 1),
        "super" => (supers, supers),
        _ => return path,
    };
    let base = here[..here.len().saturating_sub(up)].iter().map(|word| (*word).to_owned());
    ["crate".to_owned()].into_iter().chain(base).chain(path.into_iter().skip(skip)).collect()
}

/// Every path that the tokens name: single words too, and those of `use` trees, which go on from `prefix`. Attributes
/// are left out, with all that one for tests stands above.
fn paths(tokens: TokenStream, prefix: &[String], found: &mut Vec<Vec<String>>) {
    let mut path = prefix.to_vec();
    // Whether `::` was the last token.
    let mut goes_on = !prefix.is_empty();
    let mut tokens = tokens.into_iter().peekable();
    while let Some(token) = tokens.next() {
        let before_colon = tokens.peek().is_some_and(|next| next.to_string() == ":");
        match token {
            TokenTree::Punct(mark) if mark.as_char() == ':' && before_colon => {
                tokens.next();
                goes_on = true;
                continue;
            }
            TokenTree::Punct(mark) if mark.as_char() == '*' && goes_on => path.push("*".to_owned()),
            TokenTree::Punct(mark) if mark.as_char() == '#' => {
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
            TokenTree::Ident(word) => {
                if !goes_on && !path.is_empty() {
                    found.push(std::mem::take(&mut path));
                }
                path.push(word.to_string());
                goes_on = false;
                continue;
            }
            TokenTree::Group(group) if goes_on => paths(group.stream(), &std::mem::take(&mut path), found),
            TokenTree::Group(group) => paths(group.stream(), &[], found),
            _ => {}
        }
        // Whatever else comes ends a path; in a `use` tree the next one begins where this one did.
        if path.len() > prefix.len() {
            found.push(path);
        }
        path = prefix.to_vec();
        goes_on = !prefix.is_empty();
    }
    if path.len() > prefix.len() {
        found.push(path);
    }
}
