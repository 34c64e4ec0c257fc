//! The files in `/etc/catstore`. systemd passes them to the services as variables, and client commands read them here.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::iter::Peekable;
use std::path::{Path, PathBuf};
use std::str::Chars;

/// Names another directory, or none if it is empty.
const DIRECTORY_VARIABLE: &str = "CATSTORE_CONFIG_DIR";
const BYTE_ORDER_MARK: char = '\u{feff}';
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
/// Fails if it cannot be read, or has a line that systemd would silently leave out.
pub fn read(path: &Path) -> io::Result<Variables> {
    parse(&String::from_utf8_lossy(&std::fs::read(path)?))
        .map_err(|cause| io::Error::new(ErrorKind::InvalidData, cause))
}

fn parse(text: &str) -> Result<Variables, String> {
    if text.contains('\0') {
        return Err("it looks like UTF-16; save it as UTF-8".to_owned());
    }
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut variables = Variables::new();
    let mut input = text.chars().peekable();
    while let Some(first) = input.find(|next| !next.is_ascii_whitespace()) {
        let is_comment = matches!(first, '#' | ';');
        let mut name = String::from(first);
        while let Some(next) = input.next_if(|next| *next != '\n' && (is_comment || *next != '=')) {
            name.push(next);
        }
        let start = input.clone();
        let value = input.next_if_eq(&'=').map(|_| parse_value(&mut input));
        let name = name.trim_ascii_end();
        let is_idle =
            matches!(name.trim_start_matches(BYTE_ORDER_MARK).chars().next(), None | Some('#' | ';'));
        let problem = match value {
            _ if is_idle => continue,
            _ if first == BYTE_ORDER_MARK => {
                "starts with a byte order mark; save the file as UTF-8 without one"
            }
            _ if name.split_whitespace().next() == Some("export") => "starts with `export`; remove that word",
            Some(None) => "has a quote that is never closed",
            Some(Some(value)) if value.contains(char::REPLACEMENT_CHARACTER) => {
                "is not UTF-8; save the file as UTF-8"
            }
            Some(Some(value)) if name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') => {
                variables.insert(name.to_owned(), value);
                continue;
            }
            _ => "is not of the form NAME=VALUE",
        };
        let line = 1 + text.matches('\n').count() - start.filter(|next| *next == '\n').count();
        return Err(format!("line {line} {problem}"));
    }
    variables.retain(|_, value| !value.is_empty());
    Ok(variables)
}

/// Returns `None` if a quote is never closed.
fn parse_value(input: &mut Peekable<Chars<'_>>) -> Option<String> {
    // Quotes are special only before the first unquoted character.
    let mut value = String::new();
    while let Some(opening) = input.next_if(|next| matches!(next, ' ' | '\t' | '\'' | '"')) {
        if opening.is_whitespace() {
            continue;
        }
        while let Some(next) = Some(input.next()?).filter(|next| *next != opening) {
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
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syntax_is_that_of_systemd() {
        for (text, expected) in [
            (" A = b c \r\n", Some("b c")),
            ("A=old\nA=new\n#A='x\n;A=y", Some("new")),
            ("# it's=\"\nA=b=c # d", Some("b=c # d")),
            ("A=b,\\\nc", Some("b,c")),
            ("A='b\\\n c ' ", Some("b\\\n c ")),
            (r#"A="b\"\n\$" c"d""#, Some(r#"b"\n$c"d""#)),
            ("A=b\nA=\nB=c", None),
            ("\u{feff}# B=c\rA=b\rB=c", Some("b")),
        ] {
            assert_eq!(parse(text).unwrap().get("A").map(String::as_str), expected, "{text}");
        }
    }

    #[test]
    fn a_setting_that_systemd_would_miss_is_an_error() {
        for (text, cause) in [
            ("\u{feff}A=b", "line 1 starts with a byte order mark"),
            ("\u{fffd}\u{fffd}A\0=\0b\0", "UTF-16"),
            ("B=c\r\n\r\nexport A=b\r\n", "line 3 starts with `export`"),
            ("A: b\nB=c", "line 1 is not of the form"),
            ("set A=b", "line 1 is not of the form"),
            ("\u{a0}A=b", "line 1 is not of the form"),
            ("B='c\nA=b", "line 1 has a quote"),
            ("A=caf\u{fffd}", "line 1 is not UTF-8"),
        ] {
            assert!(parse(text).unwrap_err().contains(cause), "{text}");
        }
    }
}
