//! Removes the conditions that catstore lacks from replicated commands. The source sends a command only if
//! its condition held, so the effect is the same.

use bytes::Bytes;

/// Removes such conditions from `command`, and returns the name of one, such as `SET IFDEQ`.
pub fn remove_unknown(command: &mut Vec<Bytes>) -> Option<&'static str> {
    let name = command.first()?;
    let is_set = name.eq_ignore_ascii_case(b"SET");
    if !is_set && !name.eq_ignore_ascii_case(b"XADD") {
        return None;
    }
    let mut index = if is_set { 3 } else { 2 };
    // The arguments before this index are kept. Those from there to `index` are removed.
    let mut kept = index;
    let mut removed = None;
    while let Some(option) = command.get(index) {
        let option = option[..option.len().min(16)].to_ascii_uppercase();
        let is_qualified = command.get(index + 1).is_some_and(|next| matches!(&next[..], b"=" | b"~"));
        let (length, unknown) = match &option[..] {
            b"IFDEQ" => (2, Some("SET IFDEQ")),
            b"IFDNE" => (2, Some("SET IFDNE")),
            b"IDMP" => (3, Some("XADD IDMP")),
            b"IDMPAUTO" => (2, Some("XADD IDMPAUTO")),
            b"MAXLEN" | b"MINID" if is_qualified => (3, None),
            b"MAXLEN" | b"MINID" | b"LIMIT" | b"EX" | b"PX" | b"EXAT" | b"PXAT" => (2, None),
            b"GET" | b"KEEPTTL" | b"NOMKSTREAM" | b"KEEPREF" | b"DELREF" | b"ACKED" => (1, None),
            _ => break,
        };
        let end = command.len().min(index + length);
        if unknown.is_none() {
            for argument in index..end {
                command.swap(kept, argument);
                kept += 1;
            }
        }
        removed = removed.or(unknown);
        index = end;
    }
    if removed.is_some() {
        command.drain(kept..index);
    }
    removed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_options_are_removed() {
        for (before, after) in [
            ("set k IFDEQ PXAT 5 ifdeq 0 GET", "set k IFDEQ PXAT 5 GET"),
            ("SET k v IFEQ IFDNE GET", "SET k v IFEQ IFDNE GET"),
            ("XADD k MAXLEN = 1 IDMP p i ACKED 1-0 IDMP v", "XADD k MAXLEN = 1 ACKED 1-0 IDMP v"),
            ("XADD k IDMP", "XADD k"),
            ("SET", "SET"),
        ] {
            let mut command = before.split(' ').map(Bytes::from).collect();
            assert_eq!(remove_unknown(&mut command).is_some(), before != after);
            assert_eq!(command, after.split(' ').collect::<Vec<_>>());
        }
    }
}
