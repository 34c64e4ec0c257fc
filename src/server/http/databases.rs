//! The endpoints that manage databases and their tokens. Status 202 says that a change is saved, but not yet in effect.

use super::call::Call;
use super::endpoint::DatabaseOperation;
use super::params::{bad_request, number};
use super::{body, respond};
use crate::api::{
    DatabaseChange, DatabaseDeclaration, DatabaseList, DatabaseProgress, IssuedToken, NewDatabase, NewToken,
    TokenSecret, check_database_name, check_name, split_sub_database,
};
use crate::encoding::{percent, text};
use crate::error::{Error, ErrorCode, Result};
use crate::node::{AdminRequest, AdminResponse, DatabaseRequest, FIRST_TOKEN_NAME, address};
use crate::server::auth;
use crate::telemetry::audit;
use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use actix_web::http::header::HOST;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// This is enough for the settings and the tokens of all databases.
const MAX_BODY_BYTES: usize = 512 << 10;

pub async fn execute(mut call: Call<'_>, operation: DatabaseOperation) -> Result<HttpResponse> {
    // Escaping changes no valid name, and makes an invalid one safe for the audit line.
    let database = text::escape(&percent::decode(call.rest.trim_end_matches('/').as_bytes())?);
    match operation {
        DatabaseOperation::List => {
            let mut databases = call.node.list_databases(call.caller).await?;
            for database in &mut databases {
                database.number = call.numbering.shown(database.number);
            }
            databases.sort_by_key(|database| database.number);
            Ok(respond::json(&DatabaseList { databases }, false))
        }
        DatabaseOperation::Describe => {
            let waits = call.query.choice("wait", ["false", "true"])?;
            let request =
                if waits { DatabaseRequest::Await(database) } else { DatabaseRequest::Describe(database) };
            Ok(respond::json(&send::<Value>(&call, request).await?, false))
        }
        DatabaseOperation::ListTokens => {
            Ok(respond::json(&send::<Value>(&call, DatabaseRequest::ListTokens(database)).await?, false))
        }
        DatabaseOperation::Create => {
            let mut new: NewDatabase = read_json(&mut call).await?;
            check_database_name(&new.name)?;
            let is_sub_database = split_sub_database(&new.name).is_some();
            let secret = new.secret.get_or_insert(TokenSecret::random()?).clone();
            let what = describe_change("create", &new.name, &new.change());
            let progress: DatabaseProgress =
                call.audited(what, send(&call, DatabaseRequest::Create(new))).await?;
            if is_sub_database {
                return Ok(report(&progress, progress.pending_groups.is_empty() && !progress.is_moving));
            }
            Ok(issue(&call, progress, FIRST_TOKEN_NAME, &secret))
        }
        DatabaseOperation::Apply => {
            check_database_name(&database)?;
            let declaration: DatabaseDeclaration = read_json(&mut call).await?;
            let mut what = describe_change("apply", &database, &declaration.change(&database));
            match declaration.tokens.as_ref().map(Vec::len) {
                None => {}
                Some(0) => {
                    return Err(bad_request("the list of tokens is empty").hint("omit it to change no token"));
                }
                Some(count) => what += &format!(", {}", text::pluralize(count as u64, "token")),
            }
            let progress: DatabaseProgress =
                call.audited(what, send(&call, DatabaseRequest::Apply(database, declaration))).await?;
            Ok(report(&progress, progress.pending_groups.is_empty() && !progress.is_moving))
        }
        DatabaseOperation::Set => {
            let change: DatabaseChange = read_json(&mut call).await?;
            change.name.as_deref().map(check_name).transpose()?;
            let what = describe_change("set", &label(&call, &database), &change);
            let progress: DatabaseProgress =
                call.audited(what, send(&call, DatabaseRequest::Set(database, change))).await?;
            Ok(report(&progress, progress.pending_groups.is_empty() && !progress.is_moving))
        }
        DatabaseOperation::Drop => {
            let revision = parse_revision(&call.query.text("revision")?.unwrap_or_default())?;
            let number = call.node.view().find_database(&database).ok();
            let what = auth::with_restore_point(
                call.node,
                call.caller,
                number,
                format!("drop database {}", label(&call, &database)),
            )
            .await;
            let progress: DatabaseProgress =
                call.audited(what, send(&call, DatabaseRequest::Drop { database, revision })).await?;
            Ok(report(
                &progress,
                progress.pending_groups.is_empty() && !progress.database.settings.policy.dropping,
            ))
        }
        DatabaseOperation::AddToken => {
            let mut new: NewToken = read_json(&mut call).await?;
            let name = new.name.clone();
            check_name(&name)?;
            let secret = new.secret.get_or_insert(TokenSecret::random()?).clone();
            let role = if new.read_only { "read" } else { "write" };
            let what = format!("add {role} token {name} to database {}", label(&call, &database));
            let progress = call.audited(what, send(&call, DatabaseRequest::AddToken(database, new))).await?;
            Ok(issue(&call, progress, &name, &secret))
        }
        DatabaseOperation::RevokeToken => {
            let (database, name) =
                database.rsplit_once('/').ok_or_else(|| bad_request("the path names no token"))?;
            check_name(name)?;
            let what = format!("revoke token {name} of database {}", label(&call, database));
            let request =
                DatabaseRequest::RevokeToken { database: database.to_owned(), name: name.to_owned() };
            let progress: DatabaseProgress = call.audited(what, send(&call, request)).await?;
            Ok(report(&progress, progress.unconfirmed.is_empty()))
        }
        DatabaseOperation::Restore => {
            let request = DatabaseRequest::Restore(read_json(&mut call).await?);
            let what = "restore the settings and the tokens of databases".to_owned();
            Ok(respond::json(&call.audited(what, send::<Value>(&call, request)).await?, false))
        }
    }
}

/// Returns an audit line such as `create database shop: max size 10.00 GiB, policy allkeys-lru`.
fn describe_change(verb: &str, database: &str, change: &DatabaseChange) -> String {
    let or_none = |value: Option<String>| value.unwrap_or_else(|| "none".to_owned());
    let DatabaseChange {
        name,
        max_size,
        evict,
        max_transaction_ms,
        pinned_to,
        layout,
        temporary_pin: _,
        if_revision: _,
    } = change;
    let mut parts = Vec::new();
    if let Some(name) = name
        && name != database
    {
        parts.push(format!("name {name}"));
    }
    if let Some(limit) = max_size {
        parts.push(format!("max size {}", or_none(limit.map(text::format_bytes))));
    }
    if let Some(evict) = evict {
        parts.push(format!("policy {}", evict.as_str()));
    }
    if let Some(limit) = max_transaction_ms {
        parts.push(format!("max transaction time {}", or_none(limit.map(|ms| format!("{ms} ms")))));
    }
    if let Some(group) = pinned_to {
        parts.push(format!("group {}", or_none(group.map(|group| group.to_string()))));
    }
    if let Some(layout) = layout {
        parts.push(format!("layout {layout:?}").to_lowercase());
    }
    audit::with_details(&format!("{verb} database {database}"), &parts)
}

/// Returns the name of a database for an audit line, even if the request has its number.
fn label(call: &Call<'_>, database: &str) -> String {
    let view = call.node.view();
    let name = database.parse::<u8>().ok().and_then(|number| view.databases.get(&number)?.name.clone());
    name.unwrap_or_else(|| database.to_owned())
}

fn parse_revision(text: &str) -> Result<(u64, u64)> {
    let Some((incarnation, epoch)) = text.split_once(',') else {
        return Err(bad_request(
            "a drop needs the revision of the database, so that a late one cannot delete another",
        )
        .hint("GET this path, and send the revision as in ?revision=1,42"));
    };
    Ok((number(incarnation)?, number(epoch)?))
}

async fn read_json<T: DeserializeOwned>(call: &mut Call<'_>) -> Result<T> {
    let (bytes, _reservation) = body::read(call, MAX_BODY_BYTES).await?;
    serde_json::from_slice(&bytes).map_err(|error| {
        // The message quotes a string that is in the wrong place, and that may be a token.
        let message = error.to_string();
        let unquoted: Vec<&str> = message.split('"').step_by(2).collect();
        bad_request(format!("malformed request body: {}", unquoted.join("\"...\"")))
    })
}

async fn send<T: DeserializeOwned>(call: &Call<'_>, request: DatabaseRequest) -> Result<T> {
    let who = auth::describe_client(call.node, call.connection());
    let request = AdminRequest::Database(Box::new(request));
    let malformed = || Error::new(ErrorCode::UnknownOutcome, "the reply of the master is malformed");
    match call.node.admin(call.caller, who, None, request, call.timeout()?).await? {
        AdminResponse::Json(json) => serde_json::from_str(&json).map_err(|error| malformed().cause(error)),
        _ => Err(malformed()),
    }
}

fn report(progress: &DatabaseProgress, is_complete: bool) -> HttpResponse {
    let mut response = respond::json(progress, false);
    if !is_complete {
        *response.status_mut() = StatusCode::ACCEPTED;
    }
    response
}

/// Returns the address that the client has used. Behind a mapped port, no other is reachable.
fn requested_address<'a>(call: &Call<'a>) -> &'a str {
    let host = call.header(HOST).and_then(|host| str::from_utf8(host).ok());
    host.filter(|host| address::split(host).1.is_some()).unwrap_or(call.node.address())
}

/// Returns the address that stands for all nodes, if this node knows one.
fn shared_address(call: &Call<'_>) -> Option<String> {
    let options = call.node.options();
    if options.shared_address.is_some() {
        return options.shared_address.clone();
    }
    let own = call.node.address();
    let name = options.tls.as_ref()?.shared_name(address::host_of(own))?;
    let port = address::split(own).1?;
    let is_port_mapped = address::split(requested_address(call)).1 != Some(port);
    (!is_port_mapped).then(|| address::join(&name, port))
}

/// Hands out a token, unless an earlier policy could still apply to what it writes.
fn issue(call: &Call<'_>, progress: DatabaseProgress, name: &str, secret: &TokenSecret) -> HttpResponse {
    if !progress.pending_groups.is_empty() {
        return report(&progress, false);
    }
    let options = call.node.options();
    let number = progress.database.number;
    let token = secret.token();
    let scheme = if options.tls.is_some() { "rediss" } else { "redis" };
    let shared = shared_address(call);
    let address = shared.as_deref().unwrap_or(requested_address(call));
    let issued = IssuedToken {
        number,
        name: progress.database.settings.name,
        token_name: name.to_owned(),
        url: format!("{scheme}://default:{token}@{address}"),
        is_address_shared: shared.is_some(),
        token,
        has_token_file: options.tokens.is_some(),
        unconfirmed: progress.unconfirmed,
    };
    respond::json(&issued, false)
}
