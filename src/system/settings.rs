//! The files in `/etc/catstore`. systemd passes them to the services as variables, and client commands read them here.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::iter::Peekable;
use std::path::{Path, PathBuf};
use std::str::Chars;

/// Names another directory, or none if it is empty.
const DIRECTORY_VARIABLE: &str = "CATSTORE_CONFIG_DIR";
const DEFAULT_DIRECTORY: &str = "/etc/catstore";

/// The settings of the server.
pub const SERVER_FILE: &str = "catstore.env";
/// The settings of the archiver.
pub const BACKUP_FILE: &str = "backup.env";
/// The variable in [`BACKUP_FILE`] with the location of the repository.
pub const REPOSITORY: &str = "REPOSITORY";

/// Values by name.
pub type Variables = BTreeMap<String, String>;

/// Returns the path of the settings file with this name, unless it is known not to exist.
pub fn find(name: &str) -> Option<PathBuf> {
    let directory = std::env::var_os(DIRECTORY_VARIABLE).unwrap_or_else(|| DEFAULT_DIRECTORY.into());
    if directory.is_empty() {
        return None;
    }
    let path = Path::new(&directory).join(name);
    let is_absent = path.metadata().is_err_and(|error| error.kind() != ErrorKind::PermissionDenied);
    if is_absent { None } else { Some(path) }
}

/// Reads a file with the syntax of `EnvironmentFile=` in systemd.exec(5). Empty values are left out.
///
/// # Errors
///
/// Fails only if it cannot be read. Like systemd, this ignores lines that assign nothing.
pub fn read(path: &Path) -> io::Result<Variables> {
    Ok(parse(&String::from_utf8_lossy(&std::fs::read(path)?)))
}

fn parse(text: &str) -> Variables {
    let mut variables = Variables::new();
    let mut input = text.chars().peekable();
    while let Some(first) = input.find(|next| !next.is_whitespace()) {
        let is_comment = matches!(first, '#' | ';');
        let mut name = String::from(first);
        while let Some(next) = input.next_if(|next| *next != '\n' && (is_comment || *next != '=')) {
            name.push(next);
        }
        if input.next() == Some('=') {
            variables.insert(name.trim_end().to_owned(), parse_value(&mut input));
        }
    }
    variables.retain(|_, value| !value.is_empty());
    variables
}

fn parse_value(input: &mut Peekable<Chars<'_>>) -> String {
    // Quotes are special only before the first unquoted character.
    let mut value = String::new();
    while let Some(opening) = input.next_if(|next| matches!(next, ' ' | '\t' | '\'' | '"')) {
        if opening.is_whitespace() {
            continue;
        }
        while let Some(next) = input.next().filter(|next| *next != opening) {
            if next != '\\' || opening == '\'' {
                value.push(next);
            } else if input.next_if_eq(&'\n').is_none() {
                value.push(input.next_if(|next| "\"\\`$".contains(*next)).unwrap_or('\\'));
            }
        }
    }

    // The rest of the line counts up to its trailing whitespace.
    let mut length = value.len();
    while let Some(next) = input.next().filter(|next| *next != '\n') {
        if next == '\\' {
            value.extend(input.next().filter(|escaped| *escaped != '\n'));
        } else {
            value.push(next);
        }
        if !next.is_whitespace() {
            length = value.len();
        }
    }
    value.truncate(length);
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syntax_is_that_of_systemd() {
        for (text, expected) in [
            (" A = b c \r\n", Some("b c")),
            ("A=old\nA=new\n#A='x\n;A=y", Some("new")),
            ("# it's=\"\nnothing\nA=b=c # d", Some("b=c # d")),
            ("A=b,\\\nc", Some("b,c")),
            ("A='b\\\n c ' ", Some("b\\\n c ")),
            (r#"A="b\"\n\$" c"d""#, Some(r#"b"\n$c"d""#)),
            ("A=b\nA=\nB=c", None),
            ("export A=b", None),
        ] {
            assert_eq!(parse(text).get("A").map(String::as_str), expected, "{text}");
        }
    }
}
