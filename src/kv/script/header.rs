//! The first line of a library, such as `#!lua name=jobs`.

use super::shebang;
use crate::kv::model::CommandError;
use crate::kv::model::libraries::MAX_CATALOG_BYTES;

/// Returns the name of the library with this source.
///
/// # Errors
///
/// Fails if the source is too long, or its first line is invalid.
pub fn library_name(source: &[u8]) -> Result<String, CommandError> {
    if source.len() > MAX_CATALOG_BYTES {
        return Err(CommandError::limit(format_args!("the library exceeds {MAX_CATALOG_BYTES} bytes")));
    }
    let line = shebang(source).ok_or(CommandError::new("ERR Missing library metadata"))?;
    if line.len() == source.len() {
        return Err(CommandError::new("ERR Invalid library metadata"));
    }
    let line = String::from_utf8_lossy(line);
    let mut words = line.split_ascii_whitespace();
    let engine = words.next().and_then(|word| word.strip_prefix("#!")).unwrap_or_default();
    let mut name = None;
    for word in words {
        let Some((_, value)) = word.split_once('=').filter(|(key, _)| key.eq_ignore_ascii_case("name"))
        else {
            return Err(format!("ERR Invalid metadata value given: {word:.128}").into());
        };
        if name.replace(unquote(value)).is_some() {
            return Err(CommandError::new(
                "ERR Invalid metadata value, name argument was given multiple times",
            ));
        }
    }
    let name = name.ok_or(CommandError::new("ERR Library name was not given"))?;
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        return Err(CommandError::new(
            "ERR Library names can only contain letters, numbers, or underscores(_) and must be at least \
             one character long",
        ));
    }
    if !engine.eq_ignore_ascii_case("lua") {
        return Err(format!("ERR Engine '{engine:.128}' not found").into());
    }
    Ok(name.to_owned())
}

fn unquote(text: &str) -> &str {
    ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote)).unwrap_or(text)
}
