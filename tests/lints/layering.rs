//! Checks the architecture's layering rules against the source code: which modules may depend on which, which
//! may perform I/O, and where `unsafe` and certain crates are allowed. Test code is exempt.

// Test helpers may panic, like the tests that call them.
#![allow(clippy::unwrap_used)]

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// The layers from top to bottom, and the other modules that each may use.
const LAYERS: &[(&str, &[&str])] = &[
    ("main", &["main"]),
    ("cmd", &["transfer", "client", "server", "node", "activity", "kv", "store"]),
    ("transfer", &["client", "kv", "store/record"]),
    (
        "server",
        &[
            "node",
            "activity",
            "push",
            "router",
            "rpc",
            "kv",
            "store/record",
            "transfer/backup",
            "transfer/rdb",
        ],
    ),
    ("node", &["activity", "push", "router", "rpc", "kv", "replica", "store"]),
    ("activity", &["push", "router", "kv"]),
    ("push", &["router", "rpc", "kv", "replica", "store/record"]),
    ("router", &["rpc", "kv", "replica", "store/prefetch", "store/record"]),
    ("rpc", &[]),
    ("kv", &["replica", "store"]),
    ("replica", &["store"]),
    ("store", &[]),
];

/// The directories of a layer from bottom to top. Each may use only those before it, and names them directly rather
/// than through the exports of the layer.
const SUBLAYERS: &[(&str, &[&str])] = &[
    (
        "kv",
        &[
            "model",
            "rdb",
            "tree",
            "txn",
            "migration",
            "script",
            "types",
            "eval",
            "changes",
            "dump",
            "history",
        ],
    ),
    ("replica", &["raft", "runtime"]),
];

/// Modules that all directories of their layer may use.
const SHARED_IN_LAYER: &[&str] = &["replica/machine"];

/// Modules that every layer may use. They depend on no layer.
const SHARED_MODULES: &[&str] = &[
    "access",
    "api",
    "telemetry",
    "clock",
    "cluster",
    "encoding",
    "error",
    "limits",
    "parallel",
    "reload",
    "system",
    "version",
    "backoff",
    "tls",
];

/// Modules whose submodules must not form a dependency cycle. The empty path is the crate root.
const ACYCLIC_MODULES: &[&str] = &[
    "",
    "clock",
    "push",
    "store",
    "transfer",
    "transfer/redis",
    "transfer/repository",
    "cluster/topology",
    "server",
    "server/http",
    "server/resp",
    "node",
    "router",
    "rpc",
    "kv",
];

/// Restricted crates and the modules that may use them.
const RESTRICTED_CRATES: &[(&str, &[&str])] = &[
    ("leveldb", &["store/leveldb"]),
    ("leveldb_sys", &["store/leveldb"]),
    ("quick_cache", &["store/leveldb", "store/block_sums", "kv/script/compiler", "kv/txn/published"]),
    ("tikv_jemallocator", &["main"]),
    ("raft", &["store", "replica", "node/storage/bootstrap"]),
    ("protobuf", &["store", "replica"]),
    ("actix_web", &["server/http", "server/listener"]),
    ("actix_http", &["server/http", "server/listener"]),
    ("actix_service", &["server/http", "server/listener"]),
    ("mlua", &["kv/script"]),
    ("catstore_client", &[]),
    ("clap", &["cmd"]),
    ("object_store", &["transfer/repository/objects"]),
];

/// The modules that may use `unsafe`.
const UNSAFE_MODULES: &[&str] = &["main", "store", "system", "kv/script/compiler/child", "kv/script/stack"];

/// The Redis protocol adapter, and the only module that may refer to it.
const RESP_ADAPTER: (&str, &str) = ("server/resp", "server/listener");

/// Modules that must be deterministic. Their callers provide time, I/O and randomness.
const DETERMINISTIC: &[&str] = &[
    "push/pubsub/lookout",
    "cluster",
    "kv",
    "node/storage/topology",
    "replica/machine",
    "replica/raft",
    "router/dispatcher",
    "transfer/undo/decision",
];

/// Exceptions to [`DETERMINISTIC`]: tools that read from a running replica, and the code that enforces script time
/// limits, which reads the clock only if it is configured to.
const NONDETERMINISTIC: &[&str] = &["kv/dump/export", "kv/script/compiler", "kv/script/meter"];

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
    "crate::clock",
];

/// Modules that wait for peers or enforce deadlines, and the paths that would make them count their own
/// pauses. They use `crate::clock` instead.
const WAITING_MODULES: &[&str] = &["kv", "node", "push", "replica", "router", "rpc"];
const PAUSE_COUNTING_PATHS: &[&str] =
    &["std::time::Instant", "tokio::time::Instant", "tokio::time::timeout", "tokio::time::timeout_at"];

fn sources() -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../src");
    let mut files = Vec::new();
    collect_sources(&root, &root, &mut files);
    assert!(files.len() > 20, "found only {} files in src", files.len());
    files
}

#[test]
fn sources_follow_the_layering_rules() {
    let violations: Vec<String> = sources().iter().flat_map(|(name, source)| check(name, source)).collect();
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

#[test]
fn modules_form_no_cycles() {
    let files = sources();
    let cycles: Vec<_> = ACYCLIC_MODULES.iter().filter_map(|parent| find_cycle(&files, parent)).collect();
    assert!(cycles.is_empty(), "{cycles:#?}");

    let files = [("node/a.rs", "use super::b::B;"), ("node/b/mod.rs", "use crate::node::a;")];
    let files = files.map(|(name, source)| (name.to_owned(), source.to_owned()));
    assert_eq!(find_cycle(&files, "node").as_deref(), Some("node: a -> b -> a"));
}

#[test]
fn checker_detects_violations() {
    for (name, source, expected) in [
        ("store/log.rs", "use crate::server::Thing;", "server"),
        ("store/log.rs", "fn f() { super::super::replica::go() }", "replica"),
        ("cmd/put.rs", "use crate::{client::Client, replica::{core, member}};", "replica"),
        ("main.rs", "use catstore::store;", "store"),
        ("rpc/mod.rs", "use crate::*;", "*"),
        ("server/mod.rs", "use crate::store::keys;", "store"),
        ("kv/txn/mod.rs", "use crate::kv::types::list;", "types"),
        ("kv/txn/mod.rs", "use crate::kv::Command;", "Command"),
        ("kv/mod.rs", "pub use crate::store::record::Meta;", "crate::store::record::Meta"),
        ("kv/txn/mod.rs", "pub(crate) use crate::kv::model::Key;", "crate::kv::model::Key"),
        ("store/directory.rs", "use leveldb::database::Database;", "leveldb"),
        ("store/mod.rs", "fn f() { println!(\"{}\", ::leveldb::version()) }", "leveldb"),
        ("cluster/planning.rs", "use std::{net::IpAddr, fmt};", "std::net"),
        ("replica/raft/core.rs", "use std::time::Instant;\nfn f() { Instant::now(); }", "Instant::now"),
        ("replica/raft/core.rs", "use std::thread as t;\nfn f() { t::sleep(x) }", "std::thread"),
        ("router/mod.rs", "use tokio::time::{sleep, timeout};", "tokio::time::timeout"),
        ("server/resp/mod.rs", "use actix_web::HttpRequest;", "actix_web"),
        ("server/http/mod.rs", "use super::resp::parser;", "server/resp"),
        ("access.rs", "use crate::kv::Key;", "kv"),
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
            "#[cfg(test)]\nmod tests { use crate::store; }\nuse crate::cluster::{planning, reports};",
        ),
        ("replica/raft/core.rs", "use std::time::Duration;\nfn f<'a>(now: Duration) -> &'a str { \"x\" }"),
    ] {
        assert_eq!(check(name, source), Vec::<String>::new(), "{name}: {source}");
    }
}

/// A test file without a `mod` declaration would be skipped silently.
#[test]
fn every_process_test_file_is_declared() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../processes");
    let mut files = Vec::new();
    collect_sources(&root, &root, &mut files);
    for (name, _) in files.iter().filter(|(name, _)| name != "main.rs") {
        let module = module_of(name);
        let (own, parent) = module.split_last().unwrap();
        let parent = if parent.is_empty() { &["main"] } else { parent };
        let declares = |(name, source): &(String, String)| {
            module_of(name) == parent && source.contains(&format!("mod {own};"))
        };
        assert!(files.iter().any(declares), "tests/processes/{name} is not declared as a module");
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

/// Splits a file name into its module path: `store/log.rs` is `store::log`, and `store/mod.rs` is `store`.
fn module_of(name: &str) -> Vec<&str> {
    name.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect()
}

fn is_test_code(name: &str) -> bool {
    module_of(name).iter().any(|module| ["tests", "test_machine", "doubles"].contains(module))
}

/// Returns the absolute paths that a file exports with `pub use`.
fn exports_of(name: &str, source: &str) -> Vec<Vec<String>> {
    let starts =
        source.match_indices("\npub").map(|(at, _)| at + 1).chain(source.starts_with("pub").then_some(0));
    let uses = starts.filter_map(|at| source[at..].split_once(' ')?.1.strip_prefix("use ")?.split_once(';'));
    uses.flat_map(|(tree, _)| paths_in(name, tree)).collect()
}

/// Returns the absolute paths that a file refers to. Files that contain only tests are skipped.
fn paths_in(name: &str, source: &str) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    if name != "lib.rs" && !is_test_code(name) {
        collect_paths(source.parse().expect("valid Rust source"), &[], &mut found);
    }
    found.into_iter().map(|path| absolute(path, &module_of(name))).collect()
}

/// Describes a dependency cycle between the submodules of `parent`, if there is one.
fn find_cycle(files: &[(String, String)], parent: &str) -> Option<String> {
    let prefix: Vec<&str> = parent.split('/').filter(|segment| !segment.is_empty()).collect();
    let mut graph: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (name, source) in files {
        let module = module_of(name);
        let Some(child) = module.strip_prefix(&prefix[..]).and_then(<[_]>::first) else { continue };
        let targets = graph.entry((*child).to_owned()).or_default();
        for path in paths_in(name, source).iter().filter(|path| path[0] == "crate") {
            let path: Vec<&str> = path[1..].iter().map(String::as_str).collect();
            let target = path.strip_prefix(&prefix[..]).and_then(<[_]>::first);
            targets.extend(target.filter(|target| *target != child).map(|target| (*target).to_owned()));
        }
    }
    // Repeatedly remove the modules without dependencies. Every remaining module leads into a cycle.
    while let Some(leaf) = graph.keys().find(|name| !graph[*name].iter().any(|to| graph.contains_key(to))) {
        graph.remove(&leaf.clone());
    }
    let mut trail = vec![graph.keys().next()?.as_str()];
    loop {
        let next = graph[*trail.last()?].iter().find(|to| graph.contains_key(*to))?;
        if let Some(start) = trail.iter().position(|name| name == next) {
            return Some(format!("{parent}: {} -> {next}", trail[start..].join(" -> ")));
        }
        trail.push(next);
    }
}

/// Returns the violations in one file. `name` is its path relative to `src`.
fn check(name: &str, source: &str) -> Vec<String> {
    let mut violations = Vec::new();
    let module = module_of(name);
    let layer = module[0];
    let within =
        |locations: &[&str]| locations.iter().any(|location| module.starts_with(&module_of(location)));
    let allowed = LAYERS.iter().find(|(from, _)| *from == layer).map_or(&[][..], |(_, to)| to);
    let is_deterministic = within(DETERMINISTIC) && !within(NONDETERMINISTIC);
    // A re-export from elsewhere would hide a dependency from these checks.
    let home =
        &module[..module.len().min(if SUBLAYERS.iter().any(|(name, _)| *name == layer) { 2 } else { 1 })];
    for path in exports_of(name, source).iter().filter(|path| path[0] == "crate") {
        if !path[1..].iter().map(String::as_str).take(home.len()).eq(home.iter().copied()) {
            violations.push(format!("src/{name}: `{}` must not be re-exported", path.join("::")));
        }
    }
    for path in paths_in(name, source) {
        let text = path.join("::");
        if path[0] == "unsafe" && !within(UNSAFE_MODULES) {
            violations.push(format!("src/{name}: `unsafe` is allowed only in {UNSAFE_MODULES:?}"));
        }
        if path[0] == "crate"
            && let Some(target) = path.get(1)
            && target != layer
            && !allowed
                .iter()
                .any(|module| format!("{}/", path[1..].join("/")).starts_with(&format!("{module}/")))
            && !SHARED_MODULES.contains(&target.as_str())
        {
            violations.push(format!("src/{name}: {layer} must not depend on `{target}` ({text})"));
        }
        if let Some((_, order)) = SUBLAYERS.iter().find(|(name, _)| *name == layer)
            && let Some(own) = order.iter().position(|directory| module.get(1) == Some(directory))
            && let [root, same_layer, target, ..] = &path[..]
            && (root.as_str(), same_layer.as_str()) == ("crate", layer)
            && !order[..=own].contains(&target.as_str())
            && !SHARED_IN_LAYER.contains(&format!("{layer}/{target}").as_str())
        {
            violations
                .push(format!("src/{name}: {layer}/{} must not depend on `{target}` ({text})", order[own]));
        }
        let (adapter, listener) = RESP_ADAPTER;
        if path.join("/").starts_with(&format!("crate/{adapter}")) && !within(&[adapter, listener]) {
            violations.push(format!("src/{name}: only {listener} may use `{adapter}` ({text})"));
        }
        if let Some((_, locations)) =
            RESTRICTED_CRATES.iter().find(|(library, _)| path.len() > 1 && path[0] == *library)
            && !within(locations)
        {
            violations.push(format!("src/{name}: only {locations:?} may use `{}` ({text})", path[0]));
        }
        let is_used = |forbidden: &&&str| format!("::{text}::").contains(&format!("::{forbidden}::"));
        if is_deterministic && let Some(forbidden) = NONDETERMINISTIC_PATHS.iter().find(is_used) {
            violations.push(format!("src/{name}: deterministic code must not use `{forbidden}` ({text})"));
        }
        if within(WAITING_MODULES)
            && let Some(forbidden) = PAUSE_COUNTING_PATHS.iter().find(is_used)
        {
            violations.push(format!("src/{name}: `{forbidden}` counts pauses; use crate::clock"));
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
