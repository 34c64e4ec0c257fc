//! `DELETE /kv?prefix=P`: deletes all keys that start with a prefix.

use super::call::Call;
use super::params::bad_request;
use super::respond;
use crate::api::slots::{database_of_prefix, split_database};
use crate::encoding::codec::Blob;
use crate::encoding::text::excerpt;
use crate::error::Result;
use crate::kv::Key;
use crate::router::PrefixDeletion;
use actix_web::HttpResponse;

const MAX_LIMIT: usize = 10_000;

/// Handles the request.
pub async fn execute(mut call: Call<'_>) -> Result<HttpResponse> {
    // An unset shell variable must not delete all keys.
    let Some(prefix) = call.query.bytes("prefix").filter(|prefix| !prefix.is_empty()) else {
        return Err(bad_request("the prefix is missing or empty; nothing was deleted").hint(
            "use DELETE /kv?prefix=PREFIX, or POST /flush with the same `db` to delete all of its keys",
        ));
    };
    if call.unconditional_request_id("delete the keys one by one instead")?.is_some() {
        return Err(bad_request("Catstore-Request-Id is not supported when deleting by prefix")
            .hint("omit the header; a repeated request also deletes any keys written in the meantime"));
    }
    let prefix: Blob = call.caller.stored_prefix(call.database.0, &prefix)?.into();
    let after: Option<Blob> = call.query.bytes("after").map(|after| call.database.stored(after).into());
    for bound in after.iter().chain([&prefix]).filter(|bound| !bound.is_empty()) {
        Key::from_stored(bound.clone())?.check_length()?;
    }
    let limit = call.query.number("limit")?;
    if limit.is_some_and(|limit| !(1..=MAX_LIMIT).contains(&limit)) {
        return Err(bad_request(format!("limit must be between 1 and {MAX_LIMIT}")));
    }
    let (database, name) = split_database(&prefix);
    let mut what = format!("delete the keys of database {database} with the prefix {}", excerpt(name));
    let start = after.as_ref().map(|after| split_database(after).1).filter(|start| !start.is_empty());
    match start {
        // Only the time before the first page undoes the deletion.
        Some(start) => what += &format!(" after {}", excerpt(start)),
        None => {
            what = crate::server::auth::with_restore_point(
                call.node,
                call.caller,
                database_of_prefix(&prefix),
                what,
            )
            .await
        }
    }
    let deletion = PrefixDeletion { prefix, after, limit };
    let delete = call.node.router.delete_prefix(call.caller, deletion, call.options()?);
    let mut deleted = call.audited(what, delete).await?;
    if let Some(after) = &mut deleted.after {
        call.database.strip(&mut after.0);
    }
    Ok(respond::json(&deleted, false))
}
