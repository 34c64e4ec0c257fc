//! The paths of a node: one row for each of them, with its methods, its parameters, who may ask, and what answers.
//!
//! The raw path is split before it is decoded, so that `%2F` stays inside a key. The first row that fits counts.

use super::handler::Context;
use super::master::requests;
use super::openapi::Shape::{Any, Empty, Json};
use super::openapi::{self, Shape};
use super::params::{Query, decode, number};
use super::tokens::TokenRole;
use super::upload::{self, UploadRequest};
use super::{batch, error, health, lists, metrics, migration, operate, peers, redis, status, values, verify};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::reader::ListQuery;
use Access::{Control, Look, Read, Write};
use actix_web::HttpResponse;
use actix_web::http::Method;
use actix_web::http::header::{ALLOW, HeaderValue};
use futures_util::future::LocalBoxFuture;

/// The longest key in bytes.
pub const LONGEST_KEY: usize = 4096;
/// The longest name of an upload in bytes.
const LONGEST_NAME: usize = 128;
/// The most keys of one page of a list.
pub const LONGEST_PAGE: usize = 10_000;

/// Which of the two interfaces a request came through; they word the same outcome differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// The paths that can be typed by hand.
    Classic,
    /// `/kv`.
    Resource,
}

/// What a request does, for those who decide whether it may.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Shows keys or values.
    Read,
    /// Changes keys or values.
    Write,
    /// Shows something of the node or the cluster.
    Look,
    /// Changes something of the node or the cluster.
    Control,
}

/// A path with some of its methods.
pub struct Endpoint {
    /// With blanks between them.
    pub methods: &'static str,
    /// As OpenAPI writes it: `/kv/{key}`.
    pub template: &'static str,
    /// What stands before the first brace. If it ends with a slash, it goes on with what the request is about.
    path: &'static str,
    pub parameters: &'static [&'static str],
    pub access: Access,
    /// The role that a token needs.
    pub role: TokenRole,
    /// What it does; empty for what only nodes and commands ask.
    pub summary: &'static str,
    /// Its statuses, besides those that every request may get.
    pub statuses: &'static [u16],
    /// The bodies of the request and of a success.
    pub bodies: (Shape, Shape),
    /// By which name it is counted.
    pub label: &'static str,
    /// What answers.
    pub run: Answerer,
}

type Answerer = for<'a> fn(Call<'a>) -> LocalBoxFuture<'a, Result<HttpResponse>>;

/// A request for an endpoint.
pub struct Call<'a> {
    pub context: &'a Context<'a>,
    /// The raw path behind that of the endpoint.
    pub rest: &'a str,
    /// Its parameters.
    pub query: Query,
    /// How its answer is worded.
    pub style: Style,
}

/// The label of the endpoints that need no token.
const PROBE: &str = "probe";
const LIST: &[&str] = &["prefix", "after", "limit", "values", "consistency"];
const FINISH: &[&str] = &["upload", "size", "checksum", "ttl"];
const FOUND: &[u16] = &[200, 206, 304, 404, 412, 416];
const TEXT: (Shape, Shape) = (Empty, Shape::Text);
const OBJECT: (Shape, Shape) = (Empty, Json("Object"));
const INTERNAL: &[&str] = &["prefix", "after", "limit", "values", "consistency", "group"];

/// Every endpoint. `GET /openapi.json` is made of this table.
pub static ENDPOINTS: &[Endpoint] = &[
    // With a slash, as each path may have one behind it.
    on("GET HEAD", "", &[], Look, "page", |it| Box::pin(status::front(it))).does(
        "Get the web page (for browsers) or the routing table (for other clients)",
        &[200],
        (Empty, Any),
    ),
    on("GET HEAD", "/kv/{key}", &["consistency", "upload"], Read, "get", |it| Box::pin(values::get(it)))
        .does("Get a value, or the number of the next chunk of an upload", FOUND, (Empty, Any)),
    on("PUT", "/kv/{key}", &["ttl", "upload", "part"], Write, "put", |it| Box::pin(values::put(it))).does(
        "Store a value, or one chunk of an upload",
        &[200, 201, 204, 404, 411, 412],
        (Any, Empty),
    ),
    on("DELETE", "/kv/{key}", &["upload"], Write, "delete", |it| Box::pin(values::delete(it))).does(
        "Delete a key, or abort an upload",
        &[204, 404, 412],
        (Empty, Empty),
    ),
    on("POST", "/kv/{key}", FINISH, Write, "put", |it| Box::pin(upload::finish(it))).does(
        "Complete an upload",
        &[200, 201, 404, 405, 412],
        (Empty, Empty),
    ),
    on("GET HEAD", "/kv", LIST, Read, "list", |it| Box::pin(list(it))).does(
        "List keys in byte order, one page at a time",
        &[200],
        (Empty, Json("ListPage")),
    ),
    on("POST", "/batch", &[], Write, "batch", |it| Box::pin(batch::batch(it))).does(
        "Apply several operations on keys of one slot atomically",
        &[200, 412],
        (Json("Batch"), Json("BatchReply")),
    ),
    on("GET HEAD", "/get/{key}", &["consistency"], Read, "get", |it| Box::pin(values::get(it))).does(
        "Get a value",
        FOUND,
        (Empty, Any),
    ),
    on("GET PUT POST", "/put/{key}/{value}", &["ttl"], Write, "put", |it| Box::pin(values::put_typed(it)))
        .does("Store the rest of the path as the value", &[200, 412], TEXT),
    // The files of a worker are not those of everybody who may write: its tokens may be among them.
    on("GET PUT POST", "/put_file/{key}/{path}", &[], Write, "put_file", |it| Box::pin(upload::put_file(it)))
        .does("Store a file from the worker's disk", &[200, 404, 412], TEXT)
        .needs(TokenRole::Admin),
    on("GET DELETE POST", "/delete/{key}", &[], Write, "delete", |it| Box::pin(values::delete(it))).does(
        "Delete a key",
        &[200, 404, 412],
        TEXT,
    ),
    on("GET DELETE POST", "/clear/{index}", &[], Write, "clear", |it| Box::pin(batch::clear(it))).does(
        "Delete all keys of a group",
        &[200, 404],
        OBJECT,
    ),
    on("GET POST", "/close", &[], Control, "close", |it| Box::pin(status::close(it))).does(
        "Close this master's store",
        &[200],
        TEXT,
    ),
    on("GET POST", "/close/{index}", &[], Control, "close", |it| Box::pin(status::close(it))).does(
        "Close this worker's store",
        &[200],
        TEXT,
    ),
    on("GET POST", "/worker", &[], Control, "open", |it| Box::pin(status::worker(it)))
        .does(
            "Get this worker's status; reopens a closed worker if the caller is an admin",
            &[200, 404],
            OBJECT,
        )
        .needs(TokenRole::Read),
    on("GET POST", "/worker/{index}", &[], Control, "open", |it| Box::pin(status::worker(it)))
        .does("Same as /worker, but fails unless this worker has the given index", &[200, 404], OBJECT)
        .needs(TokenRole::Read),
    on("GET POST", "/master", &[], Control, "open", |it| Box::pin(status::master(it)))
        .does(
            "Get the cluster status; reopens a closed master if the caller is an admin",
            &[200, 404],
            OBJECT,
        )
        .needs(TokenRole::Read),
    on("POST", "/verify/{index}", &[], Control, "other", |it| Box::pin(verify::verify(it))).does(
        "Start verifying and repairing this worker's data",
        &[200],
        OBJECT,
    ),
    // It names keys.
    on("GET", "/verify/{index}", &[], Look, "other", |it| Box::pin(verify::verification(it)))
        .does("Get the progress of the verification", &[200, 404], OBJECT)
        .needs(TokenRole::Admin),
    on("GET HEAD", "/cluster", &[], Look, "cluster", |it| Box::pin(status::cluster(it))).does(
        "Get the routing table: masters, groups, leaders and slots",
        &[200],
        OBJECT,
    ),
    on("GET HEAD", "/health", &[], Look, "health", |it| Box::pin(status::health(it))).does(
        "Check whether this node can serve requests, with details",
        &[200],
        OBJECT,
    ),
    on("GET HEAD", "/livez", &[], Look, PROBE, |_| Box::pin(health::live())).does(
        "Liveness probe: check that the process responds; needs no token",
        &[200],
        TEXT,
    ),
    on("GET HEAD", "/readyz", &[], Look, PROBE, |it| Box::pin(health::ready(it))).does(
        "Readiness probe: check that a request to this node can succeed now; needs no token",
        &[200],
        TEXT,
    ),
    on("GET HEAD", "/metrics", &[], Look, "metrics", |it| Box::pin(metrics::metrics(it))).does(
        "Get metrics in the Prometheus text format",
        &[200],
        TEXT,
    ),
    on("GET HEAD", "/openapi.json", &[], Look, "other", |_| Box::pin(openapi::document())).does(
        "Get this OpenAPI document",
        &[200],
        OBJECT,
    ),
    // For nodes and commands.
    internal("POST", "/internal/raft", Control, |it| Box::pin(peers::receive(it))),
    internal("GET", "/internal/snapshot/", Look, |it| Box::pin(peers::chunk(it))),
    internal("GET", "/internal/backup", Read, |it| Box::pin(peers::begin_backup(it))),
    internal("DELETE", "/internal/backup/", Control, |it| Box::pin(peers::end_backup(it))),
    internal("POST", "/internal/row", Control, |it| Box::pin(peers::give_row(it))),
    internal("GET", "/internal/digest/", Look, |it| Box::pin(peers::digest(it))),
    internal("POST", "/internal/digest", Control, |it| Box::pin(peers::order_digest(it))),
    internal("POST", "/internal/migrate", Control, |it| Box::pin(migration::take(it))),
    internal("POST", "/internal/operate/", Control, |it| Box::pin(operate::take(it))),
    internal("GET", "/internal/cursor/", Read, |it| Box::pin(redis::cursors::serve(it))),
    internal("GET", "/internal/list", Read, |it| Box::pin(list(it))),
    internal("GET", "/internal/ready", Look, |it| Box::pin(health::ready_for_nodes(it))),
    internal("GET", "/internal/facts", Look, |it| Box::pin(status::facts(it))),
    internal("POST", "/internal/register", Control, |it| Box::pin(requests::register(it, false))),
    internal("POST", "/internal/register-master", Control, |it| Box::pin(requests::register(it, true))),
    internal("POST", "/internal/heartbeat", Control, |it| Box::pin(requests::heartbeat(it))),
    internal("POST", "/internal/promote", Control, |it| Box::pin(requests::promote(it))),
    internal("POST", "/internal/rebalance", Control, |it| Box::pin(requests::rebalance(it))),
    internal("POST", "/internal/drain", Control, |it| Box::pin(requests::drain(it))),
];

/// `OPTIONS`, and methods that do not fit a path.
pub static OTHER: Endpoint = on("", "", &[], Look, "other", |it| Box::pin(other_methods(it)));

const fn on(
    methods: &'static str,
    template: &'static str,
    parameters: &'static [&'static str],
    access: Access,
    label: &'static str,
    run: Answerer,
) -> Endpoint {
    let mut length = 0;
    while length < template.len() && template.as_bytes()[length] != b'{' {
        length += 1;
    }
    let role = match access {
        Read | Look => TokenRole::Read,
        Write => TokenRole::Write,
        Control => TokenRole::Admin,
    };
    let (path, bodies) = (template.split_at(length).0, (Any, Any));
    Endpoint {
        methods,
        template,
        path,
        parameters,
        access,
        role,
        summary: "",
        statuses: &[],
        bodies,
        label,
        run,
    }
}

const fn internal(methods: &'static str, path: &'static str, access: Access, run: Answerer) -> Endpoint {
    on(methods, path, INTERNAL, access, "internal", run).needs(TokenRole::Admin)
}

/// The endpoint of a request, and what its path says beyond that. `path` is the raw path. Errors: `NotFound`.
pub fn find<'a>(method: &str, path: &'a str) -> Result<(&'static Endpoint, &'a str)> {
    let mut known = false;
    for endpoint in ENDPOINTS {
        if let Some(rest) = endpoint.rest(path) {
            if endpoint.methods.split(' ').any(|fitting| fitting == method) {
                return Ok((endpoint, rest));
            }
            known = true;
        }
    }
    if known {
        return Ok((&OTHER, path));
    }
    let shown: String = path.chars().take(80).collect();
    let public = ENDPOINTS.iter().filter(|endpoint| endpoint.label != "internal");
    let mut paths: Vec<&str> = public.map(|it| if it.path.is_empty() { "/" } else { it.path }).collect();
    paths.dedup();
    Err(Error::new(ErrorCode::NotFound, format!("unknown path {}", shown.escape_debug()))
        .hint(format!("available paths: {}", paths.join(" "))))
}

/// The endpoint of a request that needs no token, if it is one.
pub fn find_public(method: &str, path: &str) -> Option<&'static Endpoint> {
    // Saves all other requests a search of the table.
    if !path.starts_with("/livez") && !path.starts_with("/readyz") {
        return None;
    }
    find(method, path).ok().map(|(endpoint, _)| endpoint).filter(|endpoint| endpoint.is_public())
}

impl Endpoint {
    /// Whether anyone may call it. Such an endpoint reveals nothing and is never relayed to another node.
    pub fn is_public(&self) -> bool {
        self.label == PROBE
    }

    const fn does(self, summary: &'static str, statuses: &'static [u16], bodies: (Shape, Shape)) -> Endpoint {
        Endpoint { summary, statuses, bodies, ..self }
    }

    /// With another role than its access suggests.
    const fn needs(self, role: TokenRole) -> Endpoint {
        Endpoint { role, ..self }
    }

    fn rest<'a>(&self, path: &'a str) -> Option<&'a str> {
        match path.strip_prefix(self.path)? {
            "" | "/" if !self.path.ends_with('/') => Some(""),
            rest if self.path.ends_with('/') => Some(rest),
            _ => None,
        }
    }

    /// True if the request may change something: guards against other sites look only at those.
    pub fn changes(&self) -> bool {
        matches!(self.access, Write | Control)
    }

    /// How answers are worded.
    pub fn style(&self) -> Style {
        if self.path.starts_with("/kv") { Style::Resource } else { Style::Classic }
    }

    /// The parameters of a request. Errors: `BadRequest`.
    pub fn query(&self, raw: Option<&str>) -> Result<Query> {
        if raw == Some("") && self.access == Write {
            return Err(Error::new(ErrorCode::BadRequest, "the key or value ends with an unescaped ?")
                .hint("encode a ? as %3F"));
        }
        Query::parse(raw, self.parameters)
    }
}

/// `OPTIONS`, and methods that do not fit the path.
pub async fn other_methods(it: Call<'_>) -> Result<HttpResponse> {
    let path = it.context.request.uri().path();
    let fitting = ENDPOINTS.iter().filter(|endpoint| endpoint.rest(path).is_some());
    let mut methods: Vec<&str> = fitting.flat_map(|endpoint| endpoint.methods.split(' ')).collect();
    methods.push("OPTIONS");
    let allow = methods.join(", ");
    let mut response = if *it.context.request.method() == Method::OPTIONS {
        HttpResponse::NoContent().finish()
    } else {
        let error = Error::new(ErrorCode::MethodNotAllowed, "this path does not support the method");
        let is_plain_post = *it.context.request.method() == Method::POST && path.starts_with("/kv/");
        error::respond(&match is_plain_post {
            true => error.hint("use PUT to store a value; POST only completes an upload"),
            false => error.hint(format!("use one of: {allow}")),
        })
    };
    if let Ok(allow) = HeaderValue::try_from(allow) {
        response.headers_mut().insert(ALLOW, allow);
    }
    Ok(response)
}

/// `GET /kv`, and for one group `GET /internal/list`.
async fn list(mut it: Call<'_>) -> Result<HttpResponse> {
    let limit = it.query.number("limit")?.unwrap_or(1000);
    if !(1..=LONGEST_PAGE).contains(&limit) {
        return Err(Error::new(ErrorCode::BadRequest, format!("limit must be between 1 and {LONGEST_PAGE}")));
    }
    let values = it.query.is_second("values", ["false", "true"])?;
    let prefix = it.context.grant.narrow(&it.query.bytes("prefix").unwrap_or_default())?.to_vec();
    let after = it.query.bytes("after");
    for key in [Some(&prefix), after.as_ref()].into_iter().flatten().filter(|key| !key.is_empty()) {
        check_key(key)?;
    }
    let stale = it.query.is_stale()?;
    let query = ListQuery { prefix, after, limit, values };
    match it.query.number("group")? {
        Some(group) => lists::list_group(it.context, group, query, stale).await,
        None => lists::list(it.context, query, stale).await,
    }
}

impl<'a> Call<'a> {
    /// The number of a worker or a group that ends the path.
    pub fn index(&self) -> Result<u32> {
        number(self.rest.strip_suffix('/').unwrap_or(self.rest))
            .map_err(|error| error.hint("an index must be a number such as 0; /cluster lists the indexes"))
    }

    /// The same, if the path has one.
    pub fn optional_index(&self) -> Result<Option<u32>> {
        if self.rest.is_empty() { Ok(None) } else { self.index().map(Some) }
    }

    /// The key that ends the path. Errors: also `Forbidden`, if the token is not for it.
    pub fn key(&self) -> Result<Vec<u8>> {
        let key = key(self.rest, self.style)?;
        self.context.grant.check_key(&key).map(|()| key)
    }

    /// A number that has to be given.
    pub fn required<T: std::str::FromStr>(&mut self, name: &str) -> Result<T> {
        number(&self.query.text(name)?.unwrap_or_default())
    }

    /// The upload that the request is about, if it is not about the value.
    pub fn upload(&mut self, key: &[u8]) -> Result<Option<UploadRequest<'a>>> {
        match self.query.text("upload")? {
            Some(name) if !(1..=LONGEST_NAME).contains(&name.len()) => {
                let detail = format!("an upload ID must be 1 to {LONGEST_NAME} bytes long");
                Err(Error::new(ErrorCode::BadRequest, detail))
            }
            name => Ok(name.map(|name| UploadRequest::new(self.context, self.context.tenant, key, &name))),
        }
    }

    /// The key, and what stands behind it in a path of this `form`.
    pub fn key_and_rest(&self, form: &str) -> Result<(Vec<u8>, Vec<u8>)> {
        let (first, rest) = self.rest.split_once('/').unwrap_or((self.rest, ""));
        let key = key(first, self.style)?;
        self.context.grant.check_key(&key)?;
        if first.len() == self.rest.len() {
            return Err(Error::new(ErrorCode::BadRequest, "a path segment is missing after the key")
                .hint(format!("use {form}, or send the value as the body of PUT /kv/KEY")));
        }
        Ok((key, decode(rest.as_bytes())?))
    }
}

/// The key in a raw path; one that can be typed by hand is one segment, and may have a slash behind it.
pub fn key(text: &str, style: Style) -> Result<Vec<u8>> {
    let text = if style == Style::Classic { text.strip_suffix('/').unwrap_or(text) } else { text };
    if style == Style::Classic && text.contains('/') {
        return Err(Error::new(ErrorCode::BadRequest, "the key must be a single path segment")
            .hint("encode a slash in a key as %2F, or use /kv/KEY"));
    }
    let key = decode(text.as_bytes())?;
    check_key(&key)?;
    Ok(key)
}

/// Checks the length of a key. Errors: [`ErrorCode::KeyEmpty`], [`ErrorCode::KeyTooLong`].
pub fn check_key(key: &[u8]) -> Result<()> {
    let kind = match key.len() {
        0 => ErrorCode::KeyEmpty,
        1..=LONGEST_KEY => return Ok(()),
        _ => ErrorCode::KeyTooLong,
    };
    Err(Error::new(kind, format!("the key is {} bytes long", key.len()))
        .hint("keys must be 1 to 4096 bytes long"))
}

#[cfg(test)]
mod tests;
