//! The subcommands of `CLIENT` for client-side caching. They change the session, and the connection then acts on that.

use super::{CommandResult, bulk, fields};
use crate::encoding::codec::Blob;
use crate::kv::types::args::{Args, SYNTAX, excerpt};
use crate::kv::{CommandError, Reply};
use crate::server::resp::clients;
use crate::server::resp::session::{Session, Tracking, TrackingMode};
use std::sync::Arc;

/// Each `CLIENT TRACKING` registers all of them again, which takes a few milliseconds.
const MAX_PREFIXES: usize = 16 << 10;
const MAX_PREFIX_BYTES: usize = 256;

/// `CLIENT TRACKING ON | OFF [REDIRECT id] [PREFIX prefix ...] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]`
pub(super) fn configure(session: &mut Session, args: &Args<'_>) -> CommandResult {
    let mut broadcast = false;
    let mut opt_in = false;
    let mut opt_out = false;
    let mut no_loop = false;
    let mut redirect = None;
    let mut prefixes = Vec::new();
    let mut index = 3;
    while index < args.len() {
        let option = args.option(index);
        let has_value = index + 1 < args.len();
        index += 1;
        match &option[..] {
            "BCAST" => broadcast = true,
            "OPTIN" => opt_in = true,
            "OPTOUT" => opt_out = true,
            "NOLOOP" => no_loop = true,
            "PREFIX" if has_value => {
                prefixes.push(args.get(index));
                index += 1;
            }
            "REDIRECT" if has_value => {
                if redirect.is_some() {
                    return Err(CommandError::new("ERR A client can only redirect to a single other client"));
                }
                let id = args.integer(index)?;
                clients::inbox(session, id)
                    .ok_or(CommandError::new("ERR The client ID you want redirect to does not exist"))?;
                redirect = Some(id);
                index += 1;
            }
            _ => return Err(SYNTAX),
        }
    }
    match &args.option(2)[..] {
        "ON" => {}
        "OFF" => {
            session.tracking = None;
            session.overrides_caching = false;
            return Ok(Reply::Ok);
        }
        _ => return Err(SYNTAX),
    }
    let current = session.tracking.as_deref();
    let cannot_switch = |what: &str| {
        let advice =
            "before disabling tracking for this client, and then re-enabling it with a different mode.";
        Err(format!("ERR You can't switch {what} {advice}").into())
    };
    if !broadcast && !prefixes.is_empty() {
        return Err(CommandError::new("ERR PREFIX option requires BCAST mode to be enabled"));
    }
    let mode = match (current.map(|current| current.mode), broadcast, opt_in, opt_out) {
        (Some(mode), ..) if (mode == TrackingMode::Broadcast) != broadcast => {
            return cannot_switch("BCAST mode on/off");
        }
        (_, true, false, false) => TrackingMode::Broadcast,
        (_, true, ..) => return Err(CommandError::new("ERR OPTIN and OPTOUT are not compatible with BCAST")),
        (_, _, true, true) => {
            return Err(CommandError::new("ERR You can't specify both OPTIN mode and OPTOUT mode"));
        }
        (Some(TrackingMode::OptOut), _, true, _) | (Some(TrackingMode::OptIn), _, _, true) => {
            return cannot_switch("OPTIN/OPTOUT mode");
        }
        (_, _, true, _) => TrackingMode::OptIn,
        (_, _, _, true) => TrackingMode::OptOut,
        _ => TrackingMode::Default,
    };
    let existing = current.map_or(&[][..], |current| &current.prefixes);
    let mut all = add_prefixes(existing, &prefixes)?;
    if broadcast && prefixes.is_empty() && !all.contains(&Blob::default()) {
        all.push(Blob::default());
    }
    session.tracking = Some(Arc::new(Tracking { mode, prefixes: all, redirect, no_loop }));
    Ok(Reply::Ok)
}

fn add_prefixes(existing: &[Blob], new: &[&[u8]]) -> Result<Vec<Blob>, CommandError> {
    if existing.len() + new.len() > MAX_PREFIXES || new.iter().any(|prefix| prefix.len() > MAX_PREFIX_BYTES) {
        return Err(format!(
            "ERR a client can track {MAX_PREFIXES} prefixes of up to {MAX_PREFIX_BYTES} bytes"
        )
        .into());
    }
    let all: Vec<Blob> =
        existing.iter().cloned().chain(new.iter().map(|prefix| prefix.to_vec().into())).collect();
    let Some((earlier, later)) = find_overlap(&all, existing.len()) else { return Ok(all) };
    let (prefix, kind, other) = if earlier < existing.len() {
        (later, "an existing", earlier)
    } else {
        (earlier, "another provided", later)
    };
    let prefix = excerpt(&all[prefix]);
    let other = excerpt(&all[other]);
    let rule = "Prefixes for a single client must not overlap.";
    Err(format!("ERR Prefix '{prefix}' overlaps with {kind} prefix '{other}'. {rule}").into())
}

/// Returns the positions of two prefixes of which one starts with the other. Those before `first_new` may overlap
/// among themselves.
fn find_overlap(prefixes: &[Blob], first_new: usize) -> Option<(usize, usize)> {
    let mut sorted = Vec::from_iter(0..prefixes.len());
    sorted.sort_by_key(|position| &prefixes[*position]);
    // In this order, all that start with a prefix follow it directly.
    let mut shortest = *sorted.first()?;
    for &position in &sorted[1..] {
        if !prefixes[position].starts_with(&prefixes[shortest]) {
            shortest = position;
        } else if position.max(shortest) >= first_new {
            return Some((position.min(shortest), position.max(shortest)));
        }
    }
    None
}

/// `CLIENT CACHING YES | NO`
pub(super) fn override_next(session: &mut Session, args: &Args<'_>) -> CommandResult {
    let error = match (session.tracking.as_ref().map(|tracking| tracking.mode), &args.option(2)[..]) {
        (Some(TrackingMode::OptIn), "YES") | (Some(TrackingMode::OptOut), "NO") => {
            session.overrides_caching = true;
            return Ok(Reply::Ok);
        }
        (None, _) => {
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT \
             mode enabled"
        }
        (_, "YES") => "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.",
        (_, "NO") => "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
        _ => return Err(SYNTAX),
    };
    Err(CommandError::new(error))
}

/// `CLIENT GETREDIR`
pub(super) fn redirection(session: &Session) -> Reply {
    Reply::Integer(session.tracking.as_ref().map_or(-1, |tracking| tracking.redirect.unwrap_or(0)))
}

/// `CLIENT TRACKINGINFO`
pub(super) fn describe(session: &Session) -> Reply {
    let mut flags = vec!["off"];
    let mut prefixes = Vec::new();
    if let Some(tracking) = &session.tracking {
        flags = match (tracking.mode, session.overrides_caching) {
            (TrackingMode::Default, _) => vec!["on"],
            (TrackingMode::Broadcast, _) => vec!["on", "bcast"],
            (TrackingMode::OptIn, false) => vec!["on", "optin"],
            (TrackingMode::OptIn, true) => vec!["on", "optin", "caching-yes"],
            (TrackingMode::OptOut, false) => vec!["on", "optout"],
            (TrackingMode::OptOut, true) => vec!["on", "optout", "caching-no"],
        };
        flags.extend(tracking.no_loop.then_some("noloop"));
        flags.extend(
            tracking.redirect.filter(|id| clients::inbox(session, *id).is_none()).map(|_| "broken_redirect"),
        );
        prefixes.clone_from(&tracking.prefixes);
        prefixes.sort();
    }
    fields([
        ("flags", Reply::Set(flags.into_iter().map(bulk).collect())),
        ("redirect", redirection(session)),
        ("prefixes", Reply::Array(prefixes.into_iter().map(Reply::Bytes).collect())),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn new_prefixes_are_refused_if_they_overlap_any_other(
            texts in prop::collection::vec("[ab]{0,4}", 0..6),
            first_new in 0..6usize,
        ) {
            let prefixes = Vec::from_iter(texts.iter().map(|text| Blob::from(text.as_bytes().to_vec())));
            let overlaps = |left: &String, right: &String| left.starts_with(right) || right.starts_with(left);
            let expected =
                (first_new..texts.len()).any(|new| texts[..new].iter().any(|old| overlaps(old, &texts[new])));
            prop_assert_eq!(find_overlap(&prefixes, first_new).is_some(), expected);
        }
    }
}
