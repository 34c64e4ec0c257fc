//! Authentication and auditing for the client protocols.

use super::admission::OpenConnection;
use crate::access::Caller;
use crate::api::is_database_token;
use crate::error::{Error, ErrorCode, Result};
use crate::node::{Login, Node};
use crate::telemetry::audit;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use std::borrow::Cow;
use std::fmt::Display;

const BEARER: &[u8] = b"Bearer ";

/// Authenticates `connection` with `token`, and logs a failed login for `protocol` if the token is invalid. Does
/// not acquire a connection permit.
///
/// # Errors
///
/// [`ErrorCode::Unauthorized`], or those of [`Node::log_in`].
pub fn login(
    node: &Node,
    connection: &OpenConnection,
    protocol: &'static str,
    token: &[u8],
) -> Result<Caller> {
    let Some((caller, login)) = node.log_in(token)? else {
        node.refusals.record_failed_login(protocol, Some(connection.address));
        return Err(Error::new(ErrorCode::Unauthorized, "the token is not valid for this cluster")
            .hint("use a token from the node's token file, or from `catstore database token`"));
    };
    connection.set_login(login);
    Ok(caller)
}

/// Authenticates an HTTP request by its `Authorization` header.
///
/// # Errors
///
/// Those of [`login`], and [`ErrorCode::Unauthorized`] if the node requires a token and there is no header.
pub fn login_http(node: &Node, connection: &OpenConnection, authorization: Option<&[u8]>) -> Result<Caller> {
    match authorization {
        // A value without a scheme is not accepted, but a database's token must not be overlooked either.
        Some(header) if is_database_token(header) => Err(missing_token("the token has no scheme")),
        Some(header) => login(node, connection, "HTTP", &token_of(header).unwrap_or_default()),
        // This is not logged as a failed login, because every browser starts without credentials.
        None if node.options().tokens.is_some() => Err(missing_token("this node requires a token")),
        None => {
            connection.set_login(Login::default());
            Ok(Caller::admin())
        }
    }
}

/// Returns whether `authorization`, which [`login_http`] has accepted, is a `Bearer` token that the node has
/// really checked. A cluster without any token accepts any other text too.
pub fn is_valid_bearer(node: &Node, caller: &Caller, authorization: Option<&[u8]>) -> bool {
    let is_checked = node.options().tokens.is_some() || caller.own_database().is_some();
    is_checked && authorization.is_some_and(|header| credentials(header, BEARER).is_some())
}

fn missing_token(detail: &str) -> Error {
    Error::new(ErrorCode::Unauthorized, detail)
        .hint("send Authorization: Bearer TOKEN, or pass --token-file FILE")
}

/// Describes the client of `connection` for the audit trail, by its token and its address.
pub fn describe_client(node: &Node, connection: &OpenConnection) -> String {
    let Some(name) = connection.token_name() else {
        return format!("a client from {}", connection.address);
    };
    let caller = connection.with_token(|token| node.authenticate(token));
    let role = caller.map_or("revoked", |caller| caller.role.as_str());
    format!("{role} token {name} from {}", connection.address)
}

/// Runs `action`, after writing an audit line that names the client and `what`. A failure gets a second line.
pub async fn audited<T>(
    node: &Node,
    connection: &OpenConnection,
    what: impl Display,
    action: impl Future<Output = Result<T>>,
) -> Result<T> {
    let who = describe_client(node, connection);
    audit::record(&who, &what);
    action.await.inspect_err(|error| audit::record(&who, format_args!("{what} failed: {}", error.summary())))
}

/// Adds to `what` the time that `catstore restore --at` needs to undo the deletion that follows, if there is
/// a continuous backup.
pub async fn with_restore_point(node: &Node, caller: &Caller, database: Option<u8>, what: String) -> String {
    match node.router.restore_point(caller, database).await {
        Some(time) => {
            format!("{what}; the state before it is --at {}", crate::encoding::text::format_time(time))
        }
        None => what,
    }
}

/// Extracts a bearer token, or the password of the Basic scheme that browsers use.
fn token_of(authorization: &[u8]) -> Option<Cow<'_, [u8]>> {
    if let Some(token) = credentials(authorization, BEARER) {
        return Some(token.into());
    }
    let pair = BASE64.decode(credentials(authorization, b"Basic ")?).ok()?;
    pair.splitn(2, |byte| *byte == b':').nth(1).map(|password| password.to_vec().into())
}

/// Returns what follows `scheme` in an `Authorization` header.
fn credentials<'a>(authorization: &'a [u8], scheme: &[u8]) -> Option<&'a [u8]> {
    let (given, credentials) = authorization.split_at_checked(scheme.len())?;
    given.eq_ignore_ascii_case(scheme).then(|| credentials.trim_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_taken_from_bearer_or_basic_credentials() {
        for (header, token) in [
            ("Bearer secret", Some("secret")),
            ("bearer  secret ", Some("secret")),
            ("Basic secret", None),
            // `me:secret`, `:secret` and `secret:`.
            ("Basic bWU6c2VjcmV0", Some("secret")),
            ("basic OnNlY3JldA==", Some("secret")),
            ("Basic c2VjcmV0Og==", Some("")),
            ("secret", None),
        ] {
            assert_eq!(token_of(header.as_bytes()).as_deref(), token.map(str::as_bytes), "{header}");
        }
    }
}
