//! The entry point of every HTTP request: authentication, checks, dispatch and metrics.

use super::call::{Call, content_length, header};
use super::console::{self, CommandRunner};
use super::endpoint::{self, Access, Endpoint, Operation};
use super::guard::{Guard, check_browser, foreign_read, is_from_program, may_be_foreign_read, refuse_read};
use super::observed::{Observed, cause_of};
use super::{
    admin, batch, conditions, databases, delete_prefix, error, openapi, respond, shorthand, usage, values,
    watch,
};
use crate::access::{Caller, Role};
use crate::activity::Execution;
use crate::encoding::text::printable;
use crate::error::{Error, ErrorCode, ErrorOutcome, Result};
use crate::kv::Cost;
use crate::kv::STAGING_INFIX;
use crate::limits::{GaugeGuard, pools};
use crate::node::{Node, ReportKind};
use crate::router::metered;
use crate::server::admission::OpenConnection;
use crate::server::auth;
use crate::server::socket::{ReadAhead, Socket};
use crate::telemetry::latency::micros;
use actix_web::dev::{Extensions, Payload, ServiceRequest, ServiceResponse};
use actix_web::http::header::{
    ACCEPT, ALLOW, AUTHORIZATION, HOST, HeaderName, HeaderValue, WWW_AUTHENTICATE,
};
use actix_web::http::{ConnectionType, Method, StatusCode};
use actix_web::{HttpRequest, HttpResponse};
use std::cell::Cell;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// `Catstore-Cluster`: the ID of the cluster that a request is meant for, or that a response comes from.
const CLUSTER: HeaderName = HeaderName::from_static("catstore-cluster");
/// `Catstore-Epoch`: the epoch of this node's routes, returned if the request specifies a cluster ID.
const EPOCH: HeaderName = HeaderName::from_static("catstore-epoch");
/// `Catstore-Console`: marks a request of the console, for which the browser must not open its own dialog for
/// a password.
const CONSOLE: HeaderName = HeaderName::from_static("catstore-console");

/// After a request that takes longer than this, the task yields to the other connections on its thread.
const YIELD_AFTER: Duration = Duration::from_micros(100);
/// Paths that monitoring and `catstore status` need. They are answered even if all client permits are taken.
const MONITORING_PATHS: [&str; 8] =
    ["/top", "/slowlog", "/clients", "/health", "/metrics", "/cluster", "/master", "/worker"];

/// The state that all HTTP connections of a node share.
pub struct Handler {
    node: Arc<Node>,
    guard: Guard,
    run_command: CommandRunner,
}

/// A request that has passed all checks.
struct Authorized<'a> {
    endpoint: &'static Endpoint,
    /// The raw path after the endpoint's prefix.
    rest: &'a str,
    caller: Caller,
    /// Whether it reads one value with a valid `Bearer` token.
    is_embeddable: bool,
}

/// Makes the state of a new connection available to its requests.
pub fn on_connect(socket: &Socket, data: &mut Extensions) {
    data.insert(Arc::clone(&socket.connection));
    data.insert(socket.read_ahead.clone().unwrap_or_default());
}

impl Handler {
    /// Creates a handler for `node`.
    pub fn new(node: Arc<Node>, run_command: CommandRunner) -> Handler {
        let guard = Guard::new(node.options().tokens.is_some(), node.host_names.iter().cloned());
        Handler { node, guard, run_command }
    }

    /// Serves a request on a connection that was initialized by [`on_connect`]. Never fails: errors become
    /// responses.
    pub async fn serve(&self, request: ServiceRequest) -> actix_web::Result<ServiceResponse> {
        let started = Instant::now();
        let node = &self.node;
        let (request, payload) = request.into_parts();
        let _in_flight = GaugeGuard::new(&node.metrics.http_in_flight);
        let connection: &Arc<OpenConnection> = request.conn_data().expect("set by on_connect");
        let read_ahead: &Arc<ReadAhead> = request.conn_data().expect("set by on_connect");

        // A client may repeat what it has sent after `Connection: close`, and does not read this response.
        if read_ahead.is_closing() {
            let response = HttpResponse::ServiceUnavailable().force_close().finish();
            return Ok(ServiceResponse::new(request, response));
        }
        self.guard.allow_advertised(node.address());
        connection.set_busy(true);
        let serving = read_ahead.begin_request(content_length(&request).unwrap_or(0) as usize);

        // Authorize the request, and run its endpoint.
        let mut cost = Cost::default();
        let mut elapsed = Duration::ZERO;
        let database = Cell::new(0);
        let mut is_embeddable = false;
        let (endpoint, mut response) = match self.authorize(&request, connection) {
            Ok(authorized) => {
                let result = metered(
                    &mut cost,
                    pin!(self.dispatch(&request, payload, connection, &authorized, &database)),
                )
                .await;
                is_embeddable = authorized.is_embeddable;
                let Authorized { endpoint, caller, rest, .. } = authorized;
                let (response, error) = match result {
                    Ok(response) => (response, None),
                    Err(error) => (error::respond(&error), Some(error)),
                };
                elapsed = started.elapsed();
                // Offer it to the slow log and the samples.
                if endpoint.is_observed() || endpoint.operation == Operation::Command && error.is_some() {
                    let status = response.status().as_u16();
                    let summary = error.as_ref().map(Error::summary).unwrap_or_default();
                    let failure = error
                        .as_ref()
                        .and_then(|error| Some((0, cause_of(error, status)?, summary.as_str())));
                    let observed =
                        Observed { node, request: &request, endpoint, rest, caller: &caller, connection };
                    node.activity.observe(
                        Execution { count: 1, duration_us: micros(elapsed), cost: &cost },
                        failure,
                        &observed,
                    );
                }
                if endpoint.reads_one_value() && respond::may_wait_for_reader(&response) {
                    read_ahead.expect_slow_reader();
                }
                let memory = pools::REPLIES.empty(caller.tenant());
                let response = respond::charge(response, memory, endpoint.modifies());
                (endpoint, response)
            }
            Err(error) => (&endpoint::OTHER, error::respond(&error)),
        };

        // Add the common headers. The epoch tells a client whether its routes are out of date.
        respond::add_security_headers(&mut response, endpoint.is_cacheable(), is_embeddable);
        if response.status() == StatusCode::UNAUTHORIZED && request.headers().contains_key(CONSOLE) {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        let is_authenticated = !endpoint.is_public() && response.status() != StatusCode::UNAUTHORIZED;
        if is_authenticated
            && request.headers().contains_key(CLUSTER)
            && let Some(Ok(cluster)) = node.cluster_id().map(HeaderValue::try_from)
        {
            response.headers_mut().insert(CLUSTER, cluster);
            response.headers_mut().insert(EPOCH, node.view().epoch.into());
        }

        if request.head().expect() {
            read_ahead.skip_continue();
        }

        // Decide whether the connection stays open.
        let has_permit = connection.is_admitted() && response.status() != StatusCode::UNAUTHORIZED;
        // The socket declines an upgrade, unless that line arrives in pieces. actix then parses no further requests.
        let is_last = request.head().upgrade() || request.head().connection_type() == ConnectionType::Close;
        if is_last || !has_permit || node.is_stopping() || node.is_cut_off() {
            read_ahead.close();
            response.head_mut().set_connection_type(ConnectionType::Close);
        }

        // Count the request, even if it was rejected.
        {
            let mut statistics = node.activity.statistics.lock();
            let is_observed = endpoint.is_observed();
            statistics.add_http(endpoint.label, !is_observed, response.status().as_u16(), micros(elapsed));
            if is_observed {
                statistics.add_cost(database.get(), 1, &cost);
            }
        }
        // actix handles pipelined requests back to back without yielding, and reads can complete without ever
        // waiting.
        if endpoint.access != Access::Write && elapsed > YIELD_AFTER {
            tokio::task::yield_now().await;
        }
        connection.set_busy(false);
        Ok(ServiceResponse::new(request, respond::keep_while_streaming(response, serving)))
    }

    /// Authenticates a request, admits its connection, finds its endpoint and checks that it may be served.
    fn authorize<'a>(&self, request: &'a HttpRequest, connection: &OpenConnection) -> Result<Authorized<'a>> {
        let method = request.method();
        let uri = request.uri();
        let headers = request.headers();
        // The console asks for the token itself.
        let public_path =
            if uri.path() == "/" && accepts_html(request) { "/ui/index.html" } else { uri.path() };
        if let Some((endpoint, rest)) = endpoint::find_public(method.as_str(), public_path) {
            // Public endpoints do not use the caller.
            return Ok(Authorized { endpoint, rest, caller: Caller::admin(), is_embeddable: false });
        }

        // Identify the caller. Monitoring must work even when no client permit is left.
        let mut caller = auth::login_http(&self.node, connection, header(request, AUTHORIZATION))?;
        if let Err(error) = connection.admit_client(caller.tenant())
            && !MONITORING_PATHS.contains(&uri.path())
        {
            return Err(error);
        }
        for cluster in headers.get_all(CLUSTER) {
            self.check_cluster(cluster)?;
        }

        // Find the endpoint, and check the request against it.
        let (endpoint, rest) = endpoint::find(method.as_str(), uri.path())?;
        caller.check_role(endpoint.role)?;
        conditions::check(headers, endpoint)?;

        // Until a restore has finished, only its own requests may touch keys.
        if let (Err(error), Access::Read | Access::Write) = (self.node.check_opened(), endpoint.access)
            && !matches!(endpoint.operation, Operation::Load | Operation::Database(_))
            && !percent_encoding::percent_decode_str(rest).decode_utf8_lossy().contains(STAGING_INFIX)
        {
            return Err(error);
        }

        // Refuse what a page of another site could have made a browser send.
        let has_bearer = auth::is_valid_bearer(&self.node, &caller, header(request, AUTHORIZATION));
        if let Err(error) = self.check_origin(request, endpoint, has_bearer, &mut caller) {
            self.node.refusals.record_suspect_request(connection.address, &error);
            return Err(error);
        }
        Ok(Authorized { endpoint, rest, caller, is_embeddable: has_bearer && endpoint.reads_one_value() })
    }

    /// Applies the checks of [`Guard`] to a request that has a valid `Bearer` token or not. May lower the
    /// role of `caller`.
    fn check_origin(
        &self,
        request: &HttpRequest,
        endpoint: &Endpoint,
        has_bearer: bool,
        caller: &mut Caller,
    ) -> Result<()> {
        let method = request.method();
        let headers = request.headers();
        let host = host(request);
        // Admin endpoints that only read still expose data and have side effects, such as pinning a snapshot.
        let is_admin = endpoint.role == Role::Admin;
        if endpoint.modifies() {
            let accepts_any_host = has_bearer && is_from_program(method, headers);
            self.guard.check_site(headers, if accepts_any_host { None } else { host })?;
        } else if (endpoint.access == Access::Read || is_admin) && !has_bearer {
            self.guard.check_reader(host)?;
        }
        if endpoint.modifies() || is_admin {
            match check_browser(method, headers, host) {
                // Without the admin role, `/master` and `/worker` still report status but do not reopen a closed node.
                Err(_) if (endpoint.access, endpoint.role) == (Access::Control, Role::Monitor) => {
                    caller.role = caller.role.min(Role::Write)
                }
                checked => checked?,
            }
        }
        Ok(())
    }

    fn check_cluster(&self, expected: &HeaderValue) -> Result<()> {
        // A starting node may turn out to belong to another cluster.
        let own = self.node.cluster_id().ok_or_else(|| self.node.starting_error())?;
        if *expected == *own {
            return Ok(());
        }
        let expected = printable(expected.as_bytes());
        let detail = format!("this node belongs to cluster {own}, not {expected}");
        Err(Error::new(ErrorCode::WrongCluster, detail)
            .outcome(ErrorOutcome::NotExecuted)
            .hint("refresh your routes from a node of your cluster, for example with `catstore status`"))
    }

    /// Calls the endpoint's function. The returned future is as large as the largest match arm, so all futures
    /// except the single-key read are boxed.
    async fn dispatch(
        &self,
        request: &HttpRequest,
        payload: Payload,
        connection: &OpenConnection,
        Authorized { endpoint, rest, caller, is_embeddable }: &Authorized<'_>,
        counted_database: &Cell<u8>,
    ) -> Result<HttpResponse> {
        if endpoint.access == Access::Read
            && !is_embeddable
            && may_be_foreign_read(request.headers(), host(request))
        {
            self.node.refusals.record_suspect_request(connection.address, &foreign_read());
            return Ok(refuse_read(request.headers()));
        }
        let mut query = endpoint.query(request.uri().query())?;
        let numbering = super::call::numbering(request, caller);
        let database = query.namespace(&self.node, caller, numbering)?;
        // The keys of the Rust client name their database themselves, and its token tells it well enough.
        counted_database.set(if database.0 == 0 { caller.own_database().unwrap_or(0) } else { database.0 });
        let call = Call { node: &self.node, request, payload, caller, rest, database, numbering, query };
        match endpoint.operation {
            Operation::Get => values::get(call).await,
            Operation::Put => Box::pin(values::put(call)).await,
            Operation::Delete => Box::pin(values::delete(call)).await,
            Operation::FinishUpload => match Box::pin(values::finish_upload(call)).await? {
                Some(response) => Ok(response),
                None => Ok(other_method(request)),
            },
            Operation::List => Box::pin(values::list(call)).await,
            Operation::Usage => Box::pin(usage::execute(call)).await,
            Operation::ListUploads => Box::pin(usage::list_uploads(call)).await,
            Operation::AbortUploads => Box::pin(usage::abort_uploads(call)).await,
            Operation::DeletePrefix => Box::pin(delete_prefix::execute(call)).await,
            Operation::Watch => Box::pin(watch::execute(call)).await,
            Operation::Batch => Box::pin(batch::execute(call)).await,
            Operation::Load => Box::pin(batch::load(call)).await,
            Operation::ShorthandGet => Box::pin(shorthand::get(call)).await,
            Operation::ShorthandPut => Box::pin(shorthand::put(call)).await,
            Operation::ShorthandPutFile => Box::pin(shorthand::put_file(call)).await,
            Operation::ShorthandDelete => Box::pin(shorthand::delete(call)).await,
            Operation::Clear => Box::pin(shorthand::clear(call)).await,
            Operation::Flush => Box::pin(shorthand::flush(call)).await,
            Operation::Command => Box::pin(console::command(call, self.run_command)).await,
            Operation::Session => Ok(Box::pin(console::session(call)).await),
            Operation::SlowLog => Box::pin(console::slow_log(call)).await,
            Operation::Events => Box::pin(console::report(call, ReportKind::Events)).await,
            Operation::Top => Box::pin(console::report(call, ReportKind::Top)).await,
            Operation::Clients => Box::pin(console::report(call, ReportKind::Clients)).await,
            Operation::Sizes => Box::pin(console::sizes(call)).await,
            Operation::UiFile => super::ui::file(call.rest),
            Operation::Live => Ok(admin::live()),
            Operation::Ready => admin::ready(call, connection),
            Operation::Health => Box::pin(admin::health(call, connection)).await,
            Operation::OpenApi => Ok(openapi::document()),
            Operation::Admin(operation) => Box::pin(admin::execute(call, operation)).await,
            Operation::Database(operation) => Box::pin(databases::execute(call, operation)).await,
            Operation::OtherMethod => Ok(other_method(request)),
        }
    }
}

fn accepts_html(request: &HttpRequest) -> bool {
    memchr::memmem::find(header(request, ACCEPT).unwrap_or_default(), b"text/html").is_some()
}

/// Returns the authority of an absolute request target, or else the `Host`.
fn host(request: &HttpRequest) -> Option<&[u8]> {
    request.uri().authority().map(|host| host.as_str().as_bytes()).or_else(|| header(request, HOST))
}

/// Responds to `OPTIONS`, and to a method that the path does not support.
fn other_method(request: &HttpRequest) -> HttpResponse {
    let allowed = endpoint::allowed_methods(request.path());
    let error = Error::new(ErrorCode::MethodNotAllowed, "this path does not support the method");
    let mut response = match *request.method() {
        Method::OPTIONS => HttpResponse::NoContent().finish(),
        Method::POST if request.path().starts_with("/kv/") => {
            error::respond(&error.hint("use PUT to store a value; POST only completes an upload"))
        }
        _ => error::respond(&error.hint(format!("use one of: {allowed}"))),
    };
    respond::set_header(&mut response, ALLOW, &allowed);
    response
}
