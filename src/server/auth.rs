//! Authentication and auditing for the client protocols.

use super::admission::OpenConnection;
use crate::access::Caller;
use crate::error::{Error, ErrorCode, Result};
use crate::node::Node;
use crate::telemetry::audit;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use sha1::{Digest as _, Sha1};
use std::borrow::Cow;
use std::fmt::Display;

/// Authenticates `connection` with `token`, and logs a failed login for `protocol` if the token is invalid. Does
/// not acquire a connection permit.
pub fn login(
    node: &Node,
    connection: &OpenConnection,
    protocol: &'static str,
    token: &[u8],
) -> Option<Caller> {
    let caller = node.authenticate(token);
    match caller {
        Some(_) => connection.set_token(token),
        None => node.failed_logins.record(protocol, Some(connection.address)),
    }
    caller
}

/// Authenticates an HTTP request by its `Authorization` header.
///
/// # Errors
///
/// [`ErrorCode::Unauthorized`] if the node requires a token and the header has no valid one.
pub fn login_http(node: &Node, connection: &OpenConnection, authorization: Option<&[u8]>) -> Result<Caller> {
    if node.options().tokens.is_none() {
        return Ok(Caller::admin());
    }
    // This is not logged as a failed login, because every browser starts without credentials.
    let Some(authorization) = authorization else {
        return Err(Error::new(ErrorCode::Unauthorized, "this node requires a token")
            .hint("send Authorization: Bearer TOKEN, or pass --token-file FILE"));
    };
    login(node, connection, "HTTP", &token_of(authorization).unwrap_or_default()).ok_or_else(|| {
        Error::new(ErrorCode::Unauthorized, "the token is not valid for this cluster")
            .hint("use a token from the node's token file")
    })
}

/// Describes the client of `connection` for the audit trail, by its token and its address.
pub fn describe_client(node: &Node, connection: &OpenConnection) -> String {
    if node.options().tokens.is_none() {
        return format!("a client from {}", connection.address);
    }
    let token = connection.with_token(|token| {
        let caller = node.authenticate(token);
        let fingerprint: String = Sha1::digest(token)[..4].iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{} token {fingerprint}", caller.map_or("revoked", |caller| caller.role.as_str()))
    });
    format!("{token} from {}", connection.address)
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

/// Adds to `what` the time that `catstore restore --at` needs to undo the deletion that follows, if there is a continuous
/// backup.
pub async fn with_restore_point(node: &Node, caller: &Caller, what: String) -> String {
    match node.router.restore_point(caller).await {
        Some(time) => {
            format!("{what}; the state before it is --at {}", crate::encoding::text::format_time(time))
        }
        None => what,
    }
}

/// Extracts a bearer token, or the password of the Basic scheme that browsers use.
fn token_of(authorization: &[u8]) -> Option<Cow<'_, [u8]>> {
    let credentials = |scheme: &[u8]| {
        let (given, credentials) = authorization.split_at_checked(scheme.len())?;
        given.eq_ignore_ascii_case(scheme).then(|| credentials.trim_ascii())
    };
    if let Some(token) = credentials(b"Bearer ") {
        return Some(token.into());
    }
    let pair = BASE64.decode(credentials(b"Basic ")?).ok()?;
    pair.splitn(2, |byte| *byte == b':').nth(1).map(|password| password.to_vec().into())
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
