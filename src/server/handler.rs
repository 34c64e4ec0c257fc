//! One handler for every HTTP request: it guards, finds the endpoint, answers, counts. A plain read of our own key is answered here
//! and now; everything else goes on in a boxed future, so that the hot path carries no more than it needs.

use super::admission::{Caller, Connection};
use super::body::Budget;
use super::error;
use super::guard::check_browser;
use super::guarded_body::keep_while_streaming;
use super::metrics::UnderWay;
use super::node::Node;
use super::peers::{PROTOCOL, check_protocol};
use super::proxy::{self, CLUSTER, DEADLINE, EPOCH, FORWARDED, MOST_HOPS, OWNER, QUOTA, TENANT};
use super::respond;
use super::route::{self, Access, Call, Endpoint};
use super::tokens::{Grant, TokenRole};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::tenant::Tenant;
use actix_web::dev::{Payload, ServiceRequest, ServiceResponse};
use actix_web::http::header::{AUTHORIZATION, CONTENT_LENGTH, HOST, HeaderName, HeaderValue};
use actix_web::http::{ConnectionType, StatusCode};
use actix_web::{HttpRequest, HttpResponse};
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Every request ends within ten seconds of the last byte of its body; this leaves time to say so.
const LIMIT: Duration = Duration::from_millis(9000);
/// After a request that took longer than this, the other connections of the thread run first.
const YIELD_AFTER: Duration = Duration::from_micros(100);

/// A connection without a slot is closed after one response. This limits the requests pipelined behind it.
const MAX_REQUESTS_WITHOUT_SLOT: u32 = 16;
/// Paths that monitoring and `catstore status` need. They are answered even if all client slots are taken.
const MONITORING_PATHS: [&str; 5] = ["/health", "/metrics", "/cluster", "/master", "/worker"];

/// What one thread serves with.
pub struct Handler {
    pub node: Arc<Node>,
    /// This thread's connections to other nodes.
    pub client: awc::Client,
}

/// A request, and what is there to answer it.
pub struct Context<'a> {
    pub handler: &'a Handler,
    pub node: &'a Arc<Node>,
    /// The head of the request.
    pub request: &'a HttpRequest,
    /// What its token allows.
    pub grant: Grant,
    /// Whose quotas and namespaces the request uses.
    pub tenant: Tenant,
    payload: Cell<Payload>,
    /// What the answer says of who owns the slot ([`OWNER`]).
    pub owner: Cell<Option<HeaderValue>>,
}

impl<'a> Context<'a> {
    pub fn new(
        handler: &'a Handler,
        request: &'a HttpRequest,
        payload: Payload,
        grant: Grant,
    ) -> Context<'a> {
        let (node, payload, owner) = (&handler.node, Cell::new(payload), Cell::default());
        let tenant = tenant_of(node, request, &grant);
        Context { handler, node, request, grant, tenant, payload, owner }
    }

    /// The body, as it comes; empty the second time.
    pub fn take_payload(&self) -> Payload {
        self.payload.replace(Payload::None)
    }

    /// The token that this request's memory is charged to, if it has a quota.
    pub fn quota_id(&self) -> Option<u64> {
        quota_id(self.request, &self.grant)
    }

    /// The part of the budget for request bodies that this request may use.
    pub fn body_budget(&self) -> Arc<Budget> {
        self.node.budget.for_token(self.quota_id())
    }

    /// The bytes of a header.
    pub fn header(&self, name: HeaderName) -> Option<&'a [u8]> {
        self.request.headers().get(name).map(HeaderValue::as_bytes)
    }

    /// Through how many nodes the request came. What is no number stands for as many as are allowed.
    pub fn hops(&self) -> u32 {
        let Some(hops) = self.request.headers().get(FORWARDED) else { return 0 };
        hops.to_str().ok().and_then(|text| text.parse().ok()).unwrap_or(MOST_HOPS).max(1)
    }

    /// Whether another node forwarded the request. Unlike [`Context::hops`], a limited token cannot fake this.
    pub fn is_forwarded_by_node(&self) -> bool {
        is_forwarded_by_node(self.request, &self.grant)
    }

    /// When the request must be answered, counted from now: call it once the body is here.
    pub fn deadline(&self) -> Result<Instant> {
        let now = Instant::now();
        let Some(left) = self.request.headers().get(DEADLINE) else { return Ok(now + LIMIT) };
        match left.to_str().ok().and_then(|text| text.parse::<u64>().ok()) {
            Some(0) => Err(Error::new(ErrorCode::DeadlineExceeded, "the request's deadline has passed")
                .hint("retry later")),
            Some(left) => Ok(now + LIMIT.min(Duration::from_millis(left))),
            None => {
                Err(Error::new(ErrorCode::BadRequest, "Catstore-Deadline must be a number of milliseconds"))
            }
        }
    }

    /// Answers whatever has to wait.
    async fn answer(&self, endpoint: &Endpoint, rest: &str) -> Result<HttpResponse> {
        if matches!(endpoint.access, Access::Read | Access::Write) {
            // A master always serves keys, by forwarding.
            self.node.as_worker().map_or(Ok(()), |worker| worker.store.replica().map(drop))?;
        } else if !endpoint.is_public()
            && let Some(address) = proxy::other_node(self)
        {
            return Box::pin(proxy::relay(self, address, endpoint.changes())).await;
        }
        let query = endpoint.query(self.request.uri().query())?;
        (endpoint.run)(Call { context: self, rest, query, style: endpoint.style() }).await
    }
}

/// The tenant of a request. Nodes forward with an admin token and name the original tenant in a header, which is ignored for any
/// other token. Without tokens there is only one tenant.
fn tenant_of(node: &Node, request: &HttpRequest, grant: &Grant) -> Tenant {
    if grant.role != TokenRole::Admin || node.guard.tokens.is_none() {
        return grant.tenant();
    }
    let named = request.headers().get(TENANT).and_then(|tenant| tenant.to_str().ok()?.parse().ok());
    named.map_or(Tenant::ADMIN, Tenant)
}

impl Handler {
    pub fn new(node: Arc<Node>) -> Handler {
        Handler { client: proxy::client(&node), node }
    }

    /// Answers a request. Never fails: errors are answers.
    pub async fn serve(self: Rc<Handler>, request: ServiceRequest) -> actix_web::Result<ServiceResponse> {
        let (began, node) = (Instant::now(), &self.node);
        let (request, payload) = request.into_parts();
        let under_way = UnderWay::begin(&node.metrics.in_flight);
        let connection = request.conn_data::<Arc<Connection>>();
        if let Some(connection) = connection.filter(|connection| !connection.is_admitted())
            && connection.count_request_without_slot() > MAX_REQUESTS_WITHOUT_SLOT
        {
            connection.abort();
            // The connection's task drops this future.
            return std::future::pending().await;
        }
        connection.iter().for_each(|connection| connection.set_busy(true));
        let length =
            request.headers().get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        let serving = connection.map(|connection| connection.read_ahead.begin_request(length.unwrap_or(0)));
        let admitted = self.admit(&request);
        let quota = admitted.as_ref().ok().and_then(|(_, _, grant)| quota_id(&request, grant));
        let is_internal = admitted
            .as_ref()
            .is_ok_and(|(endpoint, _, grant)| is_forwarded_by_node(&request, grant) && !endpoint.is_public());
        let (endpoint, response, owner) = match admitted {
            Ok((endpoint, rest, grant)) => match self.at_once(&request, endpoint, rest, &grant) {
                Some(response) => (endpoint, Ok(response), None),
                None => {
                    let context = Context::new(&self, &request, payload, grant);
                    (endpoint, context.answer(endpoint, rest).await, context.owner.take())
                }
            },
            Err(refused) => (&route::OTHER, Err(refused), None),
        };
        let response = response.unwrap_or_else(|error| error::respond(&error));
        let mut response = respond::hold(response, &node.answers.for_token(quota), endpoint.changes());
        respond::secure(&mut response, endpoint.style());
        let headers = response.headers_mut();
        if request.headers().contains_key(CLUSTER)
            && !endpoint.is_public()
            && let Some(own) = node.cluster()
        {
            headers.insert(CLUSTER, own);
            headers.insert(EPOCH, HeaderValue::from(node.view().epoch));
        }
        if let Some(owner) = owner {
            headers.insert(OWNER, owner);
        }
        let may_stay = response.status() != StatusCode::UNAUTHORIZED
            && connection.is_none_or(|connection| connection.may_stay_open());
        // A client that offers to speak another protocol hears that the connection ends behind the answer.
        if !may_stay || *node.stopping.borrow() || request.head().upgrade() {
            response.head_mut().set_connection_type(ConnectionType::Close);
        }
        // A request counts where it came in.
        let label = if is_internal { "internal" } else { endpoint.label };
        node.metrics.finish(1, label, response.status().as_u16(), began.elapsed());
        // actix handles pipelined requests back to back without yielding, and reads can complete without ever waiting.
        if endpoint.access != Access::Write && began.elapsed() > YIELD_AFTER {
            tokio::task::yield_now().await;
        }
        connection.iter().for_each(|connection| connection.set_busy(false));
        drop(under_way);
        Ok(ServiceResponse::new(request, keep_while_streaming(response, serving)))
    }

    /// Asks for the token, compares the cluster, finds the endpoint, and guards what shows values or changes something.
    fn admit<'a>(&self, request: &'a HttpRequest) -> Result<(&'static Endpoint, &'a str, Grant)> {
        if let Some(endpoint) = route::find_public(request.method().as_str(), request.path()) {
            // Public endpoints do not use the grant.
            return Ok((endpoint, "", Grant::all()));
        }
        let headers = request.headers();
        let bytes = |name: HeaderName| headers.get(name).map(HeaderValue::as_bytes);
        let (mut grant, token) = self.node.guard.check_token(bytes(AUTHORIZATION)).inspect_err(|_| {
            // A request without credentials is not a login attempt: every browser starts with one.
            if headers.contains_key(AUTHORIZATION) {
                self.node.failed_logins.record("HTTP", request.peer_addr());
            }
        })?;
        if let Some(connection) = request.conn_data::<Arc<Connection>>() {
            connection.set_token(token);
        }
        take_slot(request, &grant)?;
        bytes(PROTOCOL).map_or(Ok(()), check_protocol)?;
        for given in headers.get_all(CLUSTER) {
            // While it starts, what it will serve may be of another cluster.
            let own = self.node.cluster().ok_or_else(proxy::starting)?;
            if own != given {
                let [own, given] = [&own, given].map(|id| respond::shown(id.as_bytes()));
                let detail = format!("this node belongs to cluster {own}, not {given}; nothing was done");
                return Err(Error::new(ErrorCode::WrongCluster, detail).hint(
                    "refresh your routes from a node of your cluster, for example with catstore status",
                ));
            }
        }
        let uri = request.uri();
        let (endpoint, rest) = route::find(request.method().as_str(), uri.path())?;
        grant.check_role(endpoint.role)?;
        proxy::check_forwarded_headers(headers)?;
        let host = uri.authority().map(|authority| authority.as_str().as_bytes()).or_else(|| bytes(HOST));
        // Admin endpoints that only read still expose data and have side effects, such as pinning a snapshot.
        let is_admin = endpoint.role == TokenRole::Admin;
        if endpoint.changes() {
            self.node.guard.check_site(headers, host)?;
        } else if endpoint.access == Access::Read || is_admin {
            self.node.guard.check_reader(host)?;
        }
        if endpoint.changes() || is_admin {
            match check_browser(request.method(), headers, host) {
                // `/master` and `/worker` still describe the node to a reader, but do not open it.
                Err(_) if endpoint.role == TokenRole::Read => grant.role = TokenRole::Read,
                checked => checked?,
            }
        }
        Ok((endpoint, rest, grant))
    }

    /// Answers a plain read of our own key, which needs no waiting. Whatever is in the way of that is looked at by who waits.
    fn at_once(
        &self,
        request: &HttpRequest,
        endpoint: &Endpoint,
        rest: &str,
        grant: &Grant,
    ) -> Option<HttpResponse> {
        if endpoint.label != "get" || request.uri().query().is_some() {
            return None;
        }
        let key = route::key(rest, endpoint.style()).ok()?;
        grant.check_key(&key).ok()?;
        let replica = self.node.as_worker()?.store.replica().ok()?;
        let record = replica.reader().ok()??.get(&key).ok()?;
        let whole = record.as_ref().is_none_or(|record| record.meta.chunks.is_none());
        let expires = record.as_ref().and_then(|record| record.meta.expires);
        let mut response = whole.then(|| respond::found(record, &key, request, endpoint.style()))?;
        respond::ttl(&mut response, expires, || replica.clock().ok());
        Some(response)
    }
}

fn is_from_node(request: &HttpRequest, grant: &Grant) -> bool {
    grant.role == TokenRole::Admin && request.headers().contains_key(PROTOCOL)
}

fn is_forwarded_by_node(request: &HttpRequest, grant: &Grant) -> bool {
    request.headers().contains_key(FORWARDED) && is_from_node(request, grant)
}

/// Admits the connection of an authenticated request.
///
/// # Errors
///
/// [`ErrorCode::Overloaded`] if no slot is left, unless the request must be served without one.
fn take_slot(request: &HttpRequest, grant: &Grant) -> Result<()> {
    let connection = request.conn_data::<Arc<Connection>>();
    let Some(connection) = connection.filter(|connection| !connection.is_admitted()) else { return Ok(()) };
    let caller = match (is_from_node(request, grant), request.headers().contains_key(FORWARDED)) {
        (true, true) => Caller::Forwarder(quota_id(request, grant)),
        (true, false) => Caller::Peer,
        (false, _) => Caller::Client(grant.quota_id),
    };
    // Also for a request that is relayed with its client's token.
    if request.headers().contains_key(FORWARDED) {
        connection.mark_as_forwarder();
    }
    let essential = matches!(caller, Caller::Peer) || MONITORING_PATHS.contains(&request.path());
    connection.admit(caller).or_else(|error| if essential { Ok(()) } else { Err(error) })
}

/// The token that a request's memory is charged to. Nodes forward with an admin token and name the client's.
fn quota_id(request: &HttpRequest, grant: &Grant) -> Option<u64> {
    grant.quota_id.or_else(|| request.headers().get(QUOTA)?.to_str().ok()?.parse().ok())
}
