//! Checks that the links, make targets and metrics in the Markdown documents exist, and that the README stays short.
//!
//! The commands in the README are tested in `tests/processes/cli/readme.rs`.

// Test helpers may panic, like the tests that call them.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Reads a file, given an absolute path or one relative to the repository root.
fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(Path::new(ROOT).join(path)).unwrap()
}

/// Returns the Markdown files in the repository root and under `docs/`.
fn documents() -> Vec<PathBuf> {
    ["", "docs", "docs/architecture", "docs/decisions", "docs/operations"]
        .iter()
        .flat_map(|dir| fs::read_dir(Path::new(ROOT).join(dir)).unwrap())
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
        .collect()
}

/// Returns `markdown` without its fenced code blocks.
fn prose(markdown: &str) -> String {
    markdown.split("```").step_by(2).collect()
}

/// Returns the anchors that GitHub generates for the headings in `markdown`.
fn anchors(markdown: &str) -> BTreeSet<String> {
    let to_anchor = |heading: &str| {
        let mut anchor = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        anchor.retain(|character| character.is_alphanumeric() || matches!(character, '-' | '_'));
        anchor
    };
    prose(markdown).lines().filter(|line| line.starts_with('#')).map(to_anchor).collect()
}

/// Returns the identifier that follows each occurrence of `prefix` in `text`.
fn names_after<'a>(text: &'a str, prefix: &str) -> BTreeSet<&'a str> {
    let is_separator = |character: char| !character.is_alphanumeric() && !matches!(character, '-' | '_');
    text.split(prefix).skip(1).filter_map(|rest| rest.split(is_separator).next()).collect()
}

#[test]
fn relative_links_resolve() {
    let mut broken = Vec::new();
    for document in documents() {
        let text = prose(&read(&document));
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { document.clone() } else { document.with_file_name(file) };
            if !target.exists() || !(anchor.is_empty() || anchors(&read(&target)).contains(anchor)) {
                broken.push(format!("{}: {link}", document.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

#[test]
fn readme_is_short() {
    let words = read("README.md").split_whitespace().count();
    assert!(words < 800, "the README has {words} words, and must stay under 800");
}

#[test]
fn make_targets_exist() {
    let makefile = read("Makefile");
    for document in documents() {
        for target in names_after(&read(&document), "`make ") {
            let exists = makefile.contains(&format!("\n{target}:"));
            assert!(exists, "{} mentions the unknown make target {target}", document.display());
        }
    }
}

#[test]
fn long_suites_exist() {
    let table = read("tests/suites.sh");
    let suites = names_after(&table, "\nsuite ");
    for document in documents() {
        for name in names_after(&read(&document), "make qualify SUITES=") {
            let exists = suites.contains(name) || matches!(name, "list" | "NAME" | "");
            assert!(exists, "{} mentions the unknown suite {name}", document.display());
        }
    }
}

#[test]
fn operations_guide_lists_every_metric() {
    let source = read("src/node/monitoring/metrics.rs");
    let guide = read("docs/operations/monitor.md");
    let (source, _tests) = source.split_once("#[cfg(test)]").unwrap();
    // The encoder appends `_total` to the names of counters.
    let documented = names_after(&guide, "| `catstore_");
    let documented: BTreeSet<_> = documented.iter().map(|name| name.trim_end_matches("_total")).collect();
    assert_eq!(documented, names_after(source, "\"catstore_"));
}
