//! Rejects three ways of packing several steps into one expression, and lines that are far too
//! long, in all Rust files of the repository.
//!
//! The first checks work on tokens, so they also see the code inside macros such as `select!` and `proptest!`.

// Test helpers may panic, like the tests that call them.
#![allow(clippy::unwrap_used)]

use proc_macro2::{Delimiter, Spacing, TokenStream, TokenTree};
use std::fs;
use std::path::{Path, PathBuf};

const TUPLE_LET: &str = "`let (a, b) = (x, y);`: write one `let` for each variable";
const TUPLE_ASSIGNMENT: &str = "`(a, b) = ...`: write one assignment for each variable";
const BLIND_FILTER: &str = "`.filter(|_| condition)`: write an `if`";
const LONG_LINE: &str =
    "far over the width of 110: wrap the comment, or continue the string with a backslash";

/// rustfmt wraps neither comments nor strings, so a few columns more than its width are tolerated.
const MAX_COLUMNS: usize = 120;

#[test]
fn sources_take_one_step_at_a_time() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut files = Vec::new();
    collect_sources(&root, &mut files);
    assert!(files.len() > 100, "found only {} files", files.len());
    files.sort();

    let mut violations = Vec::new();
    for file in &files {
        let name = file.strip_prefix(&root).unwrap().display();
        for (line, rule) in check(&fs::read_to_string(file).unwrap()) {
            violations.push(format!("{name}:{line}: {rule}"));
        }
    }
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}

#[test]
fn checker_detects_violations() {
    for (source, rule) in [
        ("let (a, mut b) = (x, y);", TUPLE_LET),
        ("let (a, b): (u8, Vec<u8>) =\n(x, y);", TUPLE_LET),
        ("proptest! { fn f(x in 0..9) { let (a, b) = (x, y); } }", TUPLE_LET),
        ("(self.a, self.b) = (x, y);", TUPLE_ASSIGNMENT),
        ("let a; (a, b) = call()?;", TUPLE_ASSIGNMENT),
        ("if c { f() } (a, b) = (b, a)", TUPLE_ASSIGNMENT),
        ("match x { 0 => (a, b) = call(), _ => {} }", TUPLE_ASSIGNMENT),
        ("let set = |x| (a, b) = x;", TUPLE_ASSIGNMENT),
        ("select! { x = f() => { (a, b) = x; } }", TUPLE_ASSIGNMENT),
        (&format!("f(\"{}\")", "x".repeat(MAX_COLUMNS)), LONG_LINE),
        ("x.filter(|_| c)", BLIND_FILTER),
        ("x.filter(move |_unused: &u8| c)", BLIND_FILTER),
        ("assert!(x.filter(|()| c).is_some())", BLIND_FILTER),
    ] {
        assert_eq!(check(&format!("fn f() {{\n{source} }}")), [(2, rule)], "{source}");
    }
}

#[test]
fn checker_accepts_ordinary_code() {
    for source in [
        "let (a, b) = call();",
        "let (a, b) = (x, y).into();",
        "let (a, b) = if c { (x, y) } else { (y, x) };",
        "let pair: (u8, u8) = (x, y);",
        "const PAIR: (u8, u8) = (1, 2);",
        "let (Some(a), Some(b)) = (x, y) else { return };",
        "if let (a, 0) | (0, a) = (x, y) {}",
        "match (x, y) { (0, b) => {} (a, b) => (a, b) == (1, 2) }",
        "*cell(a, b) = x;",
        "select! { (a, b) = f() => {} (a, b) = g(), if c => {} }",
        "x.filter(|(_, b)| *b).map(|_| 0)",
        "// (a, b) = (x, y);\nf(\"x.filter(|_| c)\")",
    ] {
        assert_eq!(check(source), [], "{source}");
    }
}

/// Collects the Rust files under `dir`, except in hidden directories and in build output.
fn collect_sources(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || name == "target" || path.join("CACHEDIR.TAG").exists() {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            collect_sources(&path, files);
        } else if name.ends_with(".rs") {
            files.push(path);
        }
    }
}

/// Returns the line and the rule of each violation.
fn check(source: &str) -> Vec<(usize, &'static str)> {
    let mut violations = Vec::new();
    check_tokens(&tokenize(source.parse().expect("valid Rust source")), &mut violations);
    for (index, line) in source.lines().enumerate() {
        if is_too_long(line) {
            violations.push((index + 1, LONG_LINE));
        }
    }
    violations
}

/// A raw string and a row of a table cannot be wrapped.
fn is_too_long(line: &str) -> bool {
    let is_table_row = line.trim_start_matches([' ', '/', '!']).starts_with('|') && line.ends_with('|');
    line.chars().count() > MAX_COLUMNS && !is_table_row && !line.contains("r#\"")
}

struct Token {
    /// The source text. A group is `(,)` if it has the form of a tuple, and otherwise `()`, `{}` or `[]`.
    text: String,
    line: usize,
    /// The contents of a group.
    children: Vec<Token>,
}

/// Converts `stream` to tokens, among which `==` and `=>` are distinct from `=`.
fn tokenize(stream: TokenStream) -> Vec<Token> {
    let mut tokens = Vec::new();
    let mut trees = stream.into_iter();
    while let Some(tree) = trees.next() {
        let mut children = Vec::new();
        let text = match &tree {
            TokenTree::Group(group) => {
                children = tokenize(group.stream());
                let shape = match group.delimiter() {
                    Delimiter::Parenthesis if texts(&children).contains(&",") => "(,)",
                    Delimiter::Parenthesis | Delimiter::None => "()",
                    Delimiter::Brace => "{}",
                    Delimiter::Bracket => "[]",
                };
                shape.to_owned()
            }
            TokenTree::Punct(punct) if punct.as_char() == '=' && punct.spacing() == Spacing::Joint => {
                format!("={}", trees.next().unwrap())
            }
            _ => tree.to_string(),
        };
        tokens.push(Token { text, line: tree.span().start().line, children });
    }
    tokens
}

fn texts(tokens: &[Token]) -> Vec<&str> {
    tokens.iter().map(|token| token.text.as_str()).collect()
}

fn check_tokens(tokens: &[Token], violations: &mut Vec<(usize, &'static str)>) {
    let texts = texts(tokens);
    for (at, token) in tokens.iter().enumerate() {
        match &texts[at..] {
            ["let", "(,)", "=", "(,)", ";", ..] | ["let", "(,)", ":", _, "=", "(,)", ";", ..] => {
                violations.push((token.line, TUPLE_LET));
            }
            ["(,)", "=", after @ ..] if starts_expression(&texts[..at]) && !is_select_branch(after) => {
                violations.push((token.line, TUPLE_ASSIGNMENT));
            }
            [".", "filter", _, ..] if ignores_argument(&tokens[at + 2].children) => {
                violations.push((token.line, BLIND_FILTER));
            }
            _ => {}
        }
        check_tokens(&token.children, violations);
    }
}

/// Returns whether a statement, or the body of a match arm or a closure, starts after the tokens `before`.
fn starts_expression(before: &[&str]) -> bool {
    match before.last().copied() {
        None | Some(";" | "{}" | "=>") => true,
        // In the pattern of a `let`, a bar separates alternatives.
        Some("|") => before.iter().rfind(|text| matches!(**text, "let" | "=" | ";")) != Some(&"let"),
        Some(_) => false,
    }
}

/// Returns whether the tokens `after` an equals sign continue as in `pattern = future, if condition => handler`.
fn is_select_branch(after: &[&str]) -> bool {
    let end = after.iter().position(|text| matches!(*text, ";" | "," | "=>"));
    end.is_some_and(|end| matches!(after[end..], ["=>", ..] | [",", "if", ..]))
}

/// Returns whether `closure` is a closure that does not look at its argument.
fn ignores_argument(closure: &[Token]) -> bool {
    let parameter = match texts(closure)[..] {
        ["|", _, ..] => &closure[1],
        ["move", "|", _, ..] => &closure[2],
        _ => return false,
    };
    parameter.text.starts_with('_') || parameter.text == "()" && parameter.children.is_empty()
}
