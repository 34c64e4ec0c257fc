//! Describes an HTTP request to the node's [activity](crate::activity).

use super::endpoint::Endpoint;
use crate::access::Caller;
use crate::activity::{Audience, Commands, Summary, shorten};
use crate::api::slots::split_database;
use crate::api::{Cause, Sender};
use crate::encoding::percent;
use crate::error::{Error, ErrorCode};
use crate::kv::{Key, Transaction};
use crate::node::Node;
use crate::server::admission::OpenConnection;
use actix_web::{HttpMessage as _, HttpRequest};

/// The first key in the body of a request, in the request's extensions.
struct BodyKey(Key);

/// Makes `request` known by the first key of `transaction`, which was parsed from its body.
pub fn note_body(request: &HttpRequest, transaction: &Transaction) {
    if let Some(key) = transaction.keys().next() {
        request.extensions_mut().insert(BodyKey(key.clone()));
    }
}

/// A request for keys.
pub struct Observed<'a> {
    pub node: &'a Node,
    pub request: &'a HttpRequest,
    pub endpoint: &'static Endpoint,
    /// The raw path after the endpoint's prefix.
    pub rest: &'a str,
    pub caller: &'a Caller,
    pub connection: &'a OpenConnection,
}

impl Commands for Observed<'_> {
    fn summarize(&self, _: usize) -> Summary {
        let Observed { node, request, endpoint, rest, caller, connection } = *self;
        let mut query = endpoint.query(request.uri().query()).unwrap_or_default();
        let database =
            query.namespace(node, caller, super::call::numbering(request, caller)).unwrap_or_default();
        // The rest of a shorthand path is a value or a file.
        let encoded = if endpoint.template.starts_with("/kv/") { Some(rest) } else { rest.split('/').next() };
        let name = match encoded {
            Some(key) if endpoint.template.contains("{key}") => percent::decode(key.as_bytes()).ok(),
            _ => None,
        };
        // The Rust client sends keys in their stored form.
        let stored = name.clone().or_else(|| query.bytes("prefix")).map(|subject| database.stored(subject));
        let subject = stored.as_deref().map(split_database);
        let arguments = [request.method().as_str().as_bytes(), endpoint.template.as_bytes()]
            .into_iter()
            .chain(subject.map(|(_, name)| name));
        let audience = match request.extensions().get() {
            Some(BodyKey(key)) => Audience::new(caller, Some(&key[..])),
            None => Audience::new(caller, name.map(|name| database.stored(name)).as_deref()),
        };
        Summary {
            audience,
            client: Sender {
                address: connection.address.to_string(),
                name: String::new(),
                protocol: "http".into(),
                token: connection.token_name().as_deref().unwrap_or_default().to_owned(),
            },
            command: format!("http {}", endpoint.label),
            database: subject.map_or(database.0, |(database, _)| database),
            arguments: shorten(arguments.clone(), arguments.count()),
        }
    }
}

/// Returns why a request that has failed with `error` and this `status` belongs in the slow log, if it does.
pub fn cause_of(error: &Error, status: u16) -> Option<Cause> {
    match (error.code(), status) {
        (ErrorCode::Overloaded | ErrorCode::KeyTooLong, _) | (_, 408 | 413 | 507) => Some(Cause::Limit),
        (_, 500..) => Some(Cause::Unavailable),
        _ => None,
    }
}
