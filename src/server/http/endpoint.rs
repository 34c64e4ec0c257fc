//! The table of endpoints: paths, methods, parameters and required roles.
//!
//! The table drives both request dispatch and `GET /openapi.json`. The first matching row wins.

use super::params::{Query, bad_request};
use crate::access::Role;
use crate::error::{Error, ErrorCode, Result};
use Access::{Control, Inspect, Read, Write};
use Operation as Op;
use Shape::{Any, Empty, Json};

/// Selects the function that handles a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Get,
    Put,
    Delete,
    FinishUpload,
    List,
    Usage,
    ListUploads,
    AbortUploads,
    DeletePrefix,
    Watch,
    Batch,
    Load,
    ShorthandGet,
    ShorthandPut,
    ShorthandPutFile,
    ShorthandDelete,
    Clear,
    Flush,
    Command,
    Session,
    SlowLog,
    Top,
    Events,
    Clients,
    Sizes,
    UiFile,
    Live,
    Ready,
    Health,
    OpenApi,
    Admin(AdminOperation),
    Database(DatabaseOperation),
    /// `OPTIONS`, or a method that the path does not support.
    OtherMethod,
}

/// An operation that is delegated to the node. The node's response is returned to the client unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdminOperation {
    Close,
    WorkerStatus,
    MasterStatus,
    StartVerification,
    VerificationStatus,
    Cluster,
    Metrics,
    History,
    Promote,
    Recover,
    Settings,
    Rebalance,
    Drain,
    BeginBackup,
    ReadBackup,
    EndBackup,
    Archive,
    FinishRestore,
    SaveDatabases,
}

/// An operation on databases or their tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DatabaseOperation {
    List,
    Create,
    Apply,
    Describe,
    Set,
    Drop,
    ListTokens,
    AddToken,
    RevokeToken,
    Restore,
}

/// What an endpoint does. This determines its default role and the browser checks that apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Returns keys or values.
    Read,
    /// Modifies keys or values.
    Write,
    /// Returns the state of the node or the cluster.
    Inspect,
    /// Modifies the node or the cluster.
    Control,
}

/// The type of a request or response body.
#[derive(Debug, Clone, Copy)]
pub enum Shape {
    Empty,
    /// Arbitrary bytes of any content type.
    Any,
    Text,
    /// Server-sent events.
    Events,
    /// JSON that follows the named schema.
    Json(&'static str),
}

/// A path and the methods that share one handler.
pub struct Endpoint {
    /// The supported HTTP methods, separated by spaces.
    pub methods: &'static str,
    /// The path in OpenAPI notation, such as `/kv/{key}`.
    pub template: &'static str,
    /// The template up to its first brace. If this ends with a slash, it matches as a prefix.
    path: &'static str,
    /// The permitted query parameters.
    pub parameters: &'static [&'static str],
    pub access: Access,
    /// The minimum role of the caller.
    pub role: Role,
    /// The description in the OpenAPI document; empty if the endpoint is not a stable interface.
    pub summary: &'static str,
    /// The status codes that the endpoint returns in addition to the common ones.
    pub statuses: &'static [u16],
    /// The bodies of the request and of a successful response.
    pub bodies: (Shape, Shape),
    /// The `route` label in metrics.
    pub label: &'static str,
    pub operation: Operation,
}

const LIST: &[&str] = &["db", "prefix", "after", "limit", "values", "consistency"];
const USAGE: &[&str] = &["db", "prefix", "pattern", "type", "after", "limit", "keys"];
const FINISH: &[&str] = &["db", "upload", "size", "checksum", "ttl"];
const READ_STATUSES: &[u16] = &[200, 206, 304, 404, 412, 416];
const TEXT: (Shape, Shape) = (Empty, Shape::Text);
const OBJECT: (Shape, Shape) = (Empty, Json("Object"));

/// All endpoints.
pub static ENDPOINTS: &[Endpoint] = &[
    // This matches `/`, because every path may have a trailing slash.
    on("GET HEAD", "", &[], Inspect, "page", Op::Admin(AdminOperation::Cluster)).doc(
        "Get the web page (for browsers) or the routing table (for other clients)",
        &[200],
        (Empty, Any),
    ),
    on("GET HEAD", "/ui/{file}", &[], Inspect, "page", Op::UiFile).doc(
        "Get a file of the web page; needs no token",
        &[200, 404],
        (Empty, Any),
    ),
    on("GET HEAD", "/kv/{key}", &["db", "consistency", "upload", "cursor", "limit"], Read, "get", Op::Get)
        .doc(
            "Get a value, a page of a collection, or the number of the next chunk of an upload",
            READ_STATUSES,
            (Empty, Any),
        ),
    on("PUT", "/kv/{key}", &["db", "ttl", "upload", "part", "size"], Write, "put", Op::Put).doc(
        "Store a value, or one chunk of an upload",
        &[200, 201, 204, 404, 411, 412],
        (Any, Empty),
    ),
    on("DELETE", "/kv/{key}", &["db", "upload"], Write, "delete", Op::Delete).doc(
        "Delete a key, or abort an upload",
        &[204, 404, 412],
        (Empty, Empty),
    ),
    on("POST", "/kv/{key}", FINISH, Write, "put", Op::FinishUpload).doc(
        "Complete an upload",
        &[200, 201, 404, 405, 412],
        (Empty, Empty),
    ),
    on("GET HEAD", "/kv", LIST, Read, "list", Op::List).doc(
        "List keys in byte order, one page at a time",
        &[200],
        (Empty, Json("ListPage")),
    ),
    on("DELETE", "/kv", &["db", "prefix", "after", "limit"], Write, "delete_prefix", Op::DeletePrefix).doc(
        "Delete all keys with a non-empty prefix; not atomic",
        &[200],
        (Empty, Json("DeletedKeys")),
    ),
    on("GET", "/usage", USAGE, Read, "report", Op::Usage).doc(
        "Add up keys and bytes by prefix, and find the largest keys, one range at a time",
        &[200],
        (Empty, Json("UsagePage")),
    ),
    on("GET", "/uploads", &["db"], Read, "report", Op::ListUploads).doc(
        "List the unfinished uploads of a database",
        &[200],
        (Empty, Json("UploadList")),
    ),
    on("DELETE", "/uploads/{id}", &["db"], Write, "delete", Op::AbortUploads).doc(
        "Abort an unfinished upload, or all of a database",
        &[200, 404],
        (Empty, Json("UploadList")),
    ),
    on("GET", "/watch", &["db", "prefix", "key", "since", "initial", "values"], Read, "watch", Op::Watch)
        .doc(
            "Follow changes to keys as an endless stream of server-sent events",
            &[200, 410],
            (Empty, Shape::Events),
        ),
    on("POST", "/batch", &["db"], Write, "batch", Op::Batch).doc(
        "Apply several operations on keys of one slot atomically",
        &[200, 412],
        (Json("Batch"), Json("BatchReply")),
    ),
    on("GET HEAD", "/get/{key}", &["db", "consistency", "cursor", "limit"], Read, "get", Op::ShorthandGet)
        .doc("Get a value", READ_STATUSES, (Empty, Any)),
    on("GET PUT POST", "/put/{key}/{value}", &["db", "ttl"], Write, "put", Op::ShorthandPut).doc(
        "Store the rest of the path as the value",
        &[200, 412],
        TEXT,
    ),
    // A worker's files may include secrets, so the write role is not enough.
    on("GET PUT POST", "/put_file/{key}/{path}", &["db"], Write, "put_file", Op::ShorthandPutFile)
        .doc("Store a file from the worker's disk", &[200, 404, 412], TEXT)
        .requires(Role::Admin),
    on("GET DELETE POST", "/delete/{key}", &["db"], Write, "delete", Op::ShorthandDelete).doc(
        "Delete a key",
        &[200, 404, 412],
        TEXT,
    ),
    on("POST", "/flush", &["db"], Write, "clear", Op::Flush).doc(
        "Delete all keys of a database",
        &[200],
        OBJECT,
    ),
    on("GET DELETE POST", "/clear/{index}", &[], Write, "clear", Op::Clear).doc(
        "Delete all keys of a group",
        &[200, 404],
        OBJECT,
    ),
    on("GET POST", "/close", &[], Control, "close", Op::Admin(AdminOperation::Close)).doc(
        "Close this master's store",
        &[200],
        TEXT,
    ),
    on("GET POST", "/close/{index}", &[], Control, "close", Op::Admin(AdminOperation::Close)).doc(
        "Close this worker's store",
        &[200],
        TEXT,
    ),
    on("GET POST", "/worker", &[], Control, "open", Op::Admin(AdminOperation::WorkerStatus))
        .doc(
            "Get this worker's status; reopens a closed worker if the caller is an admin",
            &[200, 404],
            OBJECT,
        )
        .requires(Role::Monitor),
    on("GET POST", "/worker/{index}", &[], Control, "open", Op::Admin(AdminOperation::WorkerStatus))
        .doc("Same as /worker, but fails unless this worker has the given index", &[200, 404], OBJECT)
        .requires(Role::Monitor),
    on("GET POST", "/master", &["reopen"], Control, "open", Op::Admin(AdminOperation::MasterStatus))
        .doc("Get the cluster status; reopens a closed master if the caller is an admin", &[200, 404], OBJECT)
        .requires(Role::Monitor),
    on("POST", "/verify/{index}", &[], Control, "other", Op::Admin(AdminOperation::StartVerification)).doc(
        "Start verifying and repairing this worker's data",
        &[200],
        OBJECT,
    ),
    // The response contains key names.
    on("GET", "/verify/{index}", &[], Inspect, "other", Op::Admin(AdminOperation::VerificationStatus))
        .doc("Get the progress of the verification", &[200, 404], OBJECT)
        .requires(Role::Admin),
    on("GET HEAD", "/cluster", &[], Inspect, "cluster", Op::Admin(AdminOperation::Cluster)).doc(
        "Get the routing table: masters, groups, leaders and slots",
        &[200],
        OBJECT,
    ),
    on("GET HEAD", "/health", &[], Inspect, "health", Op::Health).doc(
        "Check whether this node can serve requests, with details",
        &[200],
        OBJECT,
    ),
    on("GET HEAD", "/livez", &[], Inspect, "probe", Op::Live).doc(
        "Liveness probe: check that the process responds; needs no token",
        &[200],
        TEXT,
    ),
    on("GET HEAD", "/readyz", &["leads"], Inspect, "probe", Op::Ready).doc(
        "Readiness probe: check that new clients should be sent to this node; needs no token",
        &[200],
        TEXT,
    ),
    on("GET HEAD", "/metrics", &[], Inspect, "metrics", Op::Admin(AdminOperation::Metrics)).doc(
        "Get metrics in the Prometheus text format",
        &[200],
        TEXT,
    ),
    // Each command checks the role itself.
    on("POST", "/command", &["db"], Write, "command", Op::Command)
        .doc("Run one Redis command", &[200], (Json("Command"), Json("Object")))
        .requires(Role::Read),
    on("GET", "/session", &[], Read, "report", Op::Session)
        .doc("Get the role and the databases of the token, with their numbers of keys", &[200], OBJECT)
        .requires(Role::Monitor),
    on("GET", "/slowlog", &["limit"], Read, "report", Op::SlowLog).doc(
        "Get the slowest recent requests of all nodes",
        &[200],
        OBJECT,
    ),
    on("GET", "/top", &[], Read, "report", Op::Top).doc(
        "Get the busiest commands, keys and clients of the cluster",
        &[200],
        OBJECT,
    ),
    on("GET", "/events", &[], Read, "report", Op::Events)
        .doc("Get the recent elections, joins and flushes of the cluster", &[200], OBJECT)
        .requires(Role::Monitor),
    on("GET", "/clients", &[], Read, "report", Op::Clients).doc(
        "Get the Redis connections of all nodes",
        &[200],
        OBJECT,
    ),
    on("GET", "/sizes", &["since"], Read, "report", Op::Sizes)
        .doc("Get the sizes of the databases in the last hour", &[200], OBJECT)
        .requires(Role::Monitor),
    on("GET", "/history", &["since"], Inspect, "report", Op::Admin(AdminOperation::History)).doc(
        "Get this node's request rates and latencies of the last hour",
        &[200],
        OBJECT,
    ),
    on("GET HEAD", "/openapi.json", &[], Inspect, "other", Op::OpenApi).doc(
        "Get this OpenAPI document",
        &[200],
        OBJECT,
    ),
    on("GET", "/databases", &[], Read, "report", Op::Database(DatabaseOperation::List))
        .doc("List the databases that are in use, with their settings and sizes", &[200], OBJECT)
        .requires(Role::Monitor),
    on("POST", "/databases", &[], Control, "other", Op::Database(DatabaseOperation::Create)).doc(
        "Create a database, and get a URL with a new token",
        &[200, 202],
        (Json("NewDatabase"), Json("Object")),
    ),
    on(
        "GET",
        "/databases/{database}",
        &["wait"],
        Inspect,
        "other",
        Op::Database(DatabaseOperation::Describe),
    )
    .doc("Get a database, and how far its settings have taken effect", &[200, 404, 504], OBJECT)
    .requires(Role::Admin),
    on("PUT", "/databases/{database}", &[], Control, "other", Op::Database(DatabaseOperation::Apply)).doc(
        "Create or update the database with this name, and replace its declared tokens",
        &[200, 202],
        (Json("DatabaseDeclaration"), Json("Object")),
    ),
    on("PATCH", "/databases/{database}", &[], Control, "other", Op::Database(DatabaseOperation::Set)).doc(
        "Change some settings of a database",
        &[200, 202, 404],
        (Json("DatabaseChange"), Json("Object")),
    ),
    on(
        "DELETE",
        "/databases/{database}",
        &["revision"],
        Control,
        "other",
        Op::Database(DatabaseOperation::Drop),
    )
    .doc(
        "Revoke the tokens of a database, delete its keys, and free its number",
        &[200, 202, 404],
        OBJECT,
    ),
    on("GET", "/tokens/{database}", &[], Inspect, "other", Op::Database(DatabaseOperation::ListTokens))
        .doc("List the tokens of a database, with their last uses", &[200, 404, 504], OBJECT)
        .requires(Role::Admin),
    on("POST", "/tokens/{database}", &[], Control, "other", Op::Database(DatabaseOperation::AddToken)).doc(
        "Add a token to a database, and get its URL",
        &[200, 202, 404],
        (Json("NewToken"), Json("Object")),
    ),
    on(
        "DELETE",
        "/tokens/{database}/{name}",
        &[],
        Control,
        "other",
        Op::Database(DatabaseOperation::RevokeToken),
    )
    .doc("Revoke a token", &[200, 202, 404], OBJECT),
    // Endpoints used by the CLI.
    unstable("POST", "/admin/promote", &[], Control, AdminOperation::Promote),
    unstable("POST", "/admin/recover", &[], Control, AdminOperation::Recover),
    unstable("POST", "/admin/settings", &[], Control, AdminOperation::Settings),
    unstable("POST", "/admin/rebalance", &[], Control, AdminOperation::Rebalance),
    unstable("POST", "/admin/drain", &[], Control, AdminOperation::Drain),
    unstable("POST", "/admin/backups", &["group"], Control, AdminOperation::BeginBackup),
    unstable("POST", "/admin/backups/{id}", &[], Inspect, AdminOperation::ReadBackup),
    unstable("DELETE", "/admin/backups/{id}", &[], Control, AdminOperation::EndBackup),
    unstable("POST", "/admin/archive", &[], Inspect, AdminOperation::Archive),
    unstable("POST", "/admin/restored", &[], Control, AdminOperation::FinishRestore),
    unstable("GET", "/admin/databases", &[], Inspect, AdminOperation::SaveDatabases),
    on("POST", "/admin/databases", &[], Control, "internal", Op::Database(DatabaseOperation::Restore)),
    on("POST", "/admin/load", &["purpose"], Write, "load", Op::Load),
];

/// The placeholder endpoint for requests that match no row in the table.
pub static OTHER: Endpoint = on("", "", &[], Inspect, "other", Op::OtherMethod);

const fn on(
    methods: &'static str,
    template: &'static str,
    parameters: &'static [&'static str],
    access: Access,
    label: &'static str,
    operation: Operation,
) -> Endpoint {
    let mut length = 0;
    while length < template.len() && template.as_bytes()[length] != b'{' {
        length += 1;
    }
    let role = match access {
        Inspect => Role::Monitor,
        Read => Role::Read,
        Write => Role::Write,
        Control => Role::Admin,
    };
    let path = template.split_at(length).0;
    let summary = "";
    let bodies = (Any, Any);
    Endpoint {
        methods,
        template,
        path,
        parameters,
        access,
        role,
        summary,
        statuses: &[],
        bodies,
        label,
        operation,
    }
}

const fn unstable(
    methods: &'static str,
    template: &'static str,
    parameters: &'static [&'static str],
    access: Access,
    operation: AdminOperation,
) -> Endpoint {
    on(methods, template, parameters, access, "internal", Op::Admin(operation)).requires(Role::Admin)
}

/// Finds the endpoint for the raw `path`, and returns it with the part of the path that follows its prefix.
///
/// # Errors
///
/// [`ErrorCode::NotFound`] if no endpoint matches the path.
pub fn find<'a>(method: &str, path: &'a str) -> Result<(&'static Endpoint, &'a str)> {
    let mut is_known = false;
    for endpoint in ENDPOINTS {
        if let Some(rest) = endpoint.strip_path(path) {
            if endpoint.methods.split(' ').any(|supported| supported == method) {
                return Ok((endpoint, rest));
            }
            is_known = true;
        }
    }
    if is_known {
        return Ok((&OTHER, path));
    }
    let excerpt: String = path.chars().take(80).collect();
    let paths = ENDPOINTS.iter().filter(|endpoint| endpoint.is_documented()).map(|endpoint| endpoint.path);
    let mut paths: Vec<&str> = paths.map(|path| if path.is_empty() { "/" } else { path }).collect();
    paths.dedup();
    Err(Error::new(ErrorCode::NotFound, format!("unknown path {}", excerpt.escape_debug()))
        .hint(format!("available paths: {}", paths.join(" "))))
}

/// Like [`find`], if the endpoint does not require a token.
pub fn find_public<'a>(method: &str, path: &'a str) -> Option<(&'static Endpoint, &'a str)> {
    // Avoids searching the table for all other requests.
    if !path.starts_with("/livez") && !path.starts_with("/readyz") && !path.starts_with("/ui/") {
        return None;
    }
    find(method, path).ok().filter(|(endpoint, _)| endpoint.is_public())
}

/// Returns the value of the `Allow` header for `path`.
pub fn allowed_methods(path: &str) -> String {
    let matching = ENDPOINTS.iter().filter(|endpoint| endpoint.strip_path(path).is_some());
    let methods = matching.flat_map(|endpoint| endpoint.methods.split(' '));
    methods.chain(["OPTIONS"]).collect::<Vec<_>>().join(", ")
}

impl Endpoint {
    const fn doc(self, summary: &'static str, statuses: &'static [u16], bodies: (Shape, Shape)) -> Endpoint {
        Endpoint { summary, statuses, bodies, ..self }
    }

    /// Overrides the role that [`Endpoint::access`] implies.
    const fn requires(self, role: Role) -> Endpoint {
        Endpoint { role, ..self }
    }

    /// Returns `true` if the endpoint can be called without a token. Such an endpoint reveals nothing sensitive and
    /// is never relayed to another node.
    pub fn is_public(&self) -> bool {
        matches!(self.operation, Op::Live | Op::Ready | Op::UiFile)
    }

    /// Returns `true` if the endpoint returns the value of one key. With a `Bearer` token, any browser may
    /// ask for that, so that a site can show stored pictures through a proxy.
    pub fn reads_one_value(&self) -> bool {
        matches!(self.operation, Op::Get | Op::ShorthandGet)
    }

    /// Returns `true` if the endpoint is part of the stable API.
    pub fn is_documented(&self) -> bool {
        !self.summary.is_empty()
    }

    /// Returns `true` if a request may modify data, the node or the cluster.
    pub fn modifies(&self) -> bool {
        matches!(self.access, Write | Control)
    }

    /// Returns `true` if requests are sampled and can appear in the slow log. `/command` records the command instead.
    pub fn is_observed(&self) -> bool {
        matches!(self.access, Read | Write) && !matches!(self.label, "report" | "command")
    }

    /// Returns `true` if caches may store the endpoint's responses. Paths outside `/kv` can have side effects on
    /// `GET`.
    pub fn is_cacheable(&self) -> bool {
        self.path.starts_with("/kv")
    }

    /// Parses the raw query string of a request.
    pub fn query(&self, raw: Option<&str>) -> Result<Query> {
        if raw == Some("") && self.access == Write {
            return Err(bad_request("the key or value ends with an unescaped ?").hint("encode a ? as %3F"));
        }
        Query::parse(raw, self.parameters)
    }

    fn strip_path<'a>(&self, path: &'a str) -> Option<&'a str> {
        match path.strip_prefix(self.path)? {
            "" | "/" if !self.path.ends_with('/') => Some(""),
            rest if self.path.ends_with('/') => Some(rest),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
    use proptest::prelude::*;

    #[test]
    fn requests_match_the_expected_endpoints() {
        for (method, path, expected) in [
            ("GET", "/put/A/x/y/", (Op::ShorthandPut, "A/x/y/")),
            ("HEAD", "/kv/a/b%2Fc/", (Op::Get, "a/b%2Fc/")),
            ("GET", "/kv", (Op::List, "")),
            ("GET", "/kv/", (Op::Get, "")),
            ("PUT", "/kv/a", (Op::Put, "a")),
            ("GET", "/master/", (Op::Admin(AdminOperation::MasterStatus), "")),
            ("POST", "/close/3", (Op::Admin(AdminOperation::Close), "3")),
            ("POST", "/admin/backups/7", (Op::Admin(AdminOperation::ReadBackup), "7")),
            ("OPTIONS", "/put/A/x", (Op::OtherMethod, "/put/A/x")),
            ("HEAD", "/delete/A", (Op::OtherMethod, "/delete/A")),
        ] {
            let (endpoint, rest) = find(method, path).unwrap();
            assert_eq!((endpoint.operation, rest), expected, "{method} {path}");
        }
        for path in ["/nothing", "/master/x", "/kvx", "*"] {
            assert_eq!(find("GET", path).map(drop).unwrap_err().code(), ErrorCode::NotFound, "{path}");
        }
    }

    #[test]
    fn undocumented_endpoints_need_an_admin_and_head_modifies_nothing() {
        for endpoint in ENDPOINTS {
            let path = endpoint.path;
            assert_eq!(path.starts_with("/admin/"), !endpoint.is_documented(), "{path}");
            // Loading needs no more than the permission to write each of the keys.
            assert!(
                endpoint.is_documented() || endpoint.role == Role::Admin || path == "/admin/load",
                "{path}"
            );
            assert!(!endpoint.methods.contains("HEAD") || !endpoint.modifies(), "{path}");
        }
    }

    /// Returns the path of a request to `endpoint` that has `rest` in the place of its variable parts.
    fn path_to(endpoint: &Endpoint, rest: &str) -> String {
        endpoint.path.to_owned() + if endpoint.template.contains('{') { rest } else { "" }
    }

    proptest! {
        #[test]
        fn a_changed_path_reaches_only_an_endpoint_that_spells_it(
            endpoint in 0..ENDPOINTS.len(),
            rest in "[0-9]{1,2}",
            edit in proptest::option::of((any::<prop::sample::Index>(), "[a-z/%.]?")),
        ) {
            let endpoint = &ENDPOINTS[endpoint];
            let method = endpoint.methods.split(' ').next().unwrap();
            let mut path = path_to(endpoint, &rest);
            if let (Some((at, text)), false) = (&edit, path.is_empty()) {
                let at = at.index(path.len());
                path.replace_range(at..=at, text);
            }
            match find(method, &path) {
                Ok((found, _)) if found.operation == Op::OtherMethod => {
                    prop_assert!(edit.is_some() && !allowed_methods(&path).contains(method));
                }
                Ok((found, rest)) => {
                    prop_assert!(found.methods.contains(method));
                    let spelled = path_to(found, rest);
                    prop_assert_eq!(spelled.trim_end_matches('/'), path.trim_end_matches('/'));
                    prop_assert!(edit.is_some() || found.role == endpoint.role && found.access == endpoint.access);
                }
                Err(error) => prop_assert!(edit.is_some() && error.code() == ErrorCode::NotFound),
            }
        }

        #[test]
        fn a_query_keeps_its_values_unless_it_is_spoiled(
            values in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..6), LIST.len()),
            extra in prop::sample::select(&["", "&", "&prefix=a", "&limit", "&Prefix=a", "&ttl=1", "%", "%G0"][..]),
        ) {
            let encode = |value: &[u8]| percent_encode(value, NON_ALPHANUMERIC).to_string();
            let pairs = LIST.iter().zip(&values).map(|(name, value)| format!("{name}={}", encode(value)));
            let raw = Vec::from_iter(pairs).join("&").replace("%20", "+") + extra;
            match find("GET", "/kv").unwrap().0.query(Some(&raw)) {
                Ok(mut query) => {
                    prop_assert!(matches!(extra, "" | "&"));
                    prop_assert_eq!(Vec::from_iter(LIST.iter().filter_map(|name| query.bytes(name))), values);
                }
                Err(error) => prop_assert!(!matches!(extra, "" | "&") && error.code() == ErrorCode::BadRequest),
            }
        }
    }
}
