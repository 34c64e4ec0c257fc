//! Endpoints that inspect or control a node or the cluster: status, health, the web page and the CLI's operations.

use super::body;
use super::call::Call;
use super::endpoint::AdminOperation;
use super::params::{bad_request, number};
use super::respond;
use crate::api::ClusterSettings;
use crate::encoding::codec::Blob;
use crate::error::{Error, ErrorCode, Result};
use crate::node::{AdminRequest, AdminResponse, metrics};
use crate::server::admission::OpenConnection;
use crate::server::auth::describe_client;
use crate::telemetry::audit::describe_action;
use actix_web::HttpResponse;
use actix_web::http::header::HeaderName;
use serde::de::DeserializeOwned;

/// `Catstore-Node`: the address of the node that a request targets. A client that cannot reach that node, for
/// example behind a mapped port, sends the request to another node, which relays it.
const NODE: HeaderName = HeaderName::from_static("catstore-node");
const MAX_BODY_BYTES: usize = 64 << 10;
/// A position in a backup can contain the names of a consumer group and a consumer, in Base64.
const MAX_BACKUP_POSITION_BYTES: usize = 1 << 20;

/// Executes `operation` on the node.
pub async fn execute(mut call: Call<'_>, operation: AdminOperation) -> Result<HttpResponse> {
    let request = match operation {
        AdminOperation::Close => AdminRequest::Close { index: call.optional_index()? },
        AdminOperation::WorkerStatus => AdminRequest::WorkerStatus { index: call.optional_index()? },
        AdminOperation::MasterStatus => match call.query.bytes("reopen").as_deref() {
            None | Some(b"true") => AdminRequest::MasterStatus { reopen: true },
            Some(b"false") => AdminRequest::MasterStatus { reopen: false },
            Some(_) => return Err(bad_request("reopen must be true or false")),
        },
        AdminOperation::StartVerification => AdminRequest::StartVerification { index: call.index()? },
        AdminOperation::VerificationStatus => AdminRequest::VerificationStatus { index: call.index()? },
        AdminOperation::Cluster => AdminRequest::Cluster,
        AdminOperation::Metrics => AdminRequest::Metrics,
        AdminOperation::History => AdminRequest::History { since: call.query.number("since")?.unwrap_or(0) },
        AdminOperation::Promote => AdminRequest::Promote(read_json(&mut call).await?),
        AdminOperation::Recover => AdminRequest::Recover(read_json(&mut call).await?),
        AdminOperation::Settings => AdminRequest::Settings(read_json(&mut call).await?),
        AdminOperation::Rebalance => AdminRequest::Rebalance(read_json(&mut call).await?),
        AdminOperation::Drain => AdminRequest::Drain(read_json(&mut call).await?),
        AdminOperation::BeginBackup => {
            call.node.check_opened()?;
            AdminRequest::BeginBackup { group: call.query.required("group")?, is_for_client: false }
        }
        AdminOperation::ReadBackup => {
            let (position, _reservation) = body::read(&mut call, MAX_BACKUP_POSITION_BYTES).await?;
            AdminRequest::ReadBackup { id: number(call.rest)?, position: position.to_vec() }
        }
        AdminOperation::Archive => {
            AdminRequest::Archive(Blob(body::read(&mut call, MAX_BACKUP_POSITION_BYTES).await?.0.into()))
        }
        AdminOperation::SaveDatabases => AdminRequest::SaveDatabases,
        AdminOperation::FinishRestore => AdminRequest::FinishRestore,
        AdminOperation::EndBackup => AdminRequest::EndBackup { id: number(call.rest)? },
    };
    match describe_change(&request) {
        Some(what) => call.audited(what, send(&call, request)).await,
        None => send(&call, request).await,
    }
}

/// Returns the text of the audit line, if `request` needs one.
fn describe_change(request: &AdminRequest) -> Option<String> {
    match request {
        AdminRequest::Close { index: Some(index) } => Some(format!("close worker {index}")),
        AdminRequest::Close { index: None } => Some("close a master".to_owned()),
        AdminRequest::Promote(options) => {
            options.accept_data_loss.then(|| describe_action("promote", options))
        }
        AdminRequest::Recover(options) => (!options.dry_run).then(|| "recover the masters".to_owned()),
        AdminRequest::Settings(change) => {
            (*change != ClusterSettings::default()).then(|| describe_action("change the settings", change))
        }
        // The CLI follows the progress with dry runs.
        AdminRequest::Rebalance(options) if options.dry_run => None,
        AdminRequest::Drain(options) if options.dry_run => None,
        AdminRequest::Rebalance(options) => Some(describe_action("rebalance", options)),
        AdminRequest::Drain(options) => Some(describe_action("drain", options)),
        AdminRequest::BeginBackup { group, .. } => Some(format!("back up group {group}")),
        AdminRequest::FinishRestore => Some("open the restored cluster to applications".to_owned()),
        AdminRequest::Archive(_)
        | AdminRequest::Database(_)
        | AdminRequest::ListDatabases
        | AdminRequest::SaveDatabases
        | AdminRequest::AwaitTopology(_)
        | AdminRequest::WorkerStatus { .. }
        | AdminRequest::MasterStatus { .. }
        | AdminRequest::Cluster
        | AdminRequest::Health
        | AdminRequest::Metrics
        | AdminRequest::History { .. }
        | AdminRequest::StartVerification { .. }
        | AdminRequest::VerificationStatus { .. }
        | AdminRequest::SetNotifications(_)
        | AdminRequest::ReadBackup { .. }
        | AdminRequest::EndBackup { .. } => None,
    }
}

async fn read_json<T: DeserializeOwned>(call: &mut Call<'_>) -> Result<T> {
    let (bytes, _reservation) = body::read(call, MAX_BODY_BYTES).await?;
    serde_json::from_slice(&bytes).map_err(|error| bad_request("malformed request body").cause(error))
}

/// Returns the address of the node that the request targets, or `None` if it targets this node.
pub fn target<'a>(call: &Call<'a>) -> Option<&'a str> {
    str::from_utf8(call.header(NODE)?).ok().filter(|address| *address != call.node.address())
}

async fn send(call: &Call<'_>, request: AdminRequest) -> Result<HttpResponse> {
    let who = describe_client(call.node, call.connection());
    Ok(match call.node.admin(call.caller, who, target(call), request, call.timeout()?).await? {
        AdminResponse::Json(json) | AdminResponse::PrettyJson(json) => respond::json_bytes(json.into_bytes()),
        AdminResponse::Text(line) => respond::text(line),
        AdminResponse::Metrics(text) => HttpResponse::Ok().content_type(metrics::CONTENT_TYPE).body(text),
        AdminResponse::Bytes(bytes) => {
            HttpResponse::Ok().content_type("application/octet-stream").body(bytes.0)
        }
        AdminResponse::NoContent => HttpResponse::NoContent().finish(),
    })
}

/// Handles `GET /health`. Reports whether the node can serve requests and accept new clients, and if not, why.
pub async fn health(call: Call<'_>, connection: &OpenConnection) -> Result<HttpResponse> {
    let response = send(&call, AdminRequest::Health).await?;
    if target(&call).is_none() {
        connection.check_client_permits()?;
    }
    Ok(response)
}

/// Handles `GET /livez`, which succeeds as long as the process is responsive. It does not check the disk or other
/// nodes, because a restart would not fix them.
pub fn live() -> HttpResponse {
    respond::text("ok".to_owned())
}

/// Handles `GET /readyz`. It names only the kind of a wait to start, because the caller may have no token.
pub fn ready(mut call: Call<'_>, connection: &OpenConnection) -> Result<HttpResponse> {
    let node = call.node;
    let is_preferred = match call.query.text("leads")? {
        Some(database) => node.leads(&database),
        None => true,
    };
    let checked = node.check_ready().and_then(|()| connection.check_client_permits());
    match checked.map_err(|error| error.code()) {
        Ok(()) if is_preferred => Ok(live()),
        Err(ErrorCode::Starting) => Err(node.public_starting_error(ErrorCode::NotReady)),
        Ok(()) | Err(_) => {
            Err(Error::new(ErrorCode::NotReady, "not ready").hint("`catstore status` says why"))
        }
    }
}
