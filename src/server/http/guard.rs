//! Protection against cross-site requests and DNS rebinding.
//!
//! Any web page can make the user's browser send requests to a node, with cached Basic credentials attached, and
//! the shorthand paths modify data even on GET. Browsers often do not reveal who caused a request: `Sec-Fetch-Site` is
//! omitted on plain HTTP except to localhost and stays `none` across redirects, `Origin` is omitted on GET, and
//! `Referer` can be suppressed. A browser must therefore prove that a request comes from this node's own page.
//! Reads are checked too, because a page can tell a 200 from a 404 by how a frame or a window reacts to it.
//! Checking `Host` defeats DNS rebinding, which would otherwise let a page on another site pass as same-origin.
//!
//! A browser never attaches a `Bearer` token by itself, so a valid one lifts two checks; see [`is_from_program`] and
//! [`Endpoint::reads_one_value`](super::endpoint::Endpoint::reads_one_value). It cannot lift the others,
//! because a proxy may add the token to every request. `Host` is then all that keeps a rebound page from
//! `GET /clear/0`.

use super::error;
use crate::error::{Error, ErrorCode, Result};
use crate::node::address::host_of;
use actix_web::HttpResponse;
use actix_web::http::Method;
use actix_web::http::header::{
    ACCEPT, ACCEPT_LANGUAGE, CONTENT_SECURITY_POLICY, HeaderMap, HeaderName, HeaderValue, ORIGIN, REFERER,
    UPGRADE_INSECURE_REQUESTS, USER_AGENT,
};
use std::net::IpAddr;
use std::sync::OnceLock;

/// Checks where a request comes from, and under which host name it reached this node.
#[derive(Debug, Clone)]
pub struct Guard {
    requires_token: bool,
    names: Vec<String>,
    advertised: OnceLock<String>,
}

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const FETCH_DEST: HeaderName = HeaderName::from_static("sec-fetch-dest");
const PURPOSES: [HeaderName; 3] = [
    HeaderName::from_static("sec-purpose"),
    HeaderName::from_static("purpose"),
    HeaderName::from_static("x-moz"),
];

/// Shown instead of a value that another site may have asked for. Its link repeats the request from this origin.
const CONFIRMATION_PAGE: &str = "<!doctype html><meta name=referrer content=same-origin><title>catstore</title>\
    <p>Another site may have sent you to this address. <a href=''>Open it</a></p>\n";

impl Guard {
    /// Creates a guard for a node with the given `names`, each a host name or `host:port`.
    pub fn new(requires_token: bool, names: impl IntoIterator<Item = String>) -> Guard {
        let names = names.into_iter().map(|name| host_of(&name).to_ascii_lowercase()).collect();
        Guard { requires_token, names, advertised: OnceLock::new() }
    }

    /// Also accepts the address that the node advertises, which is empty until the node has found it.
    pub fn allow_advertised(&self, address: &str) {
        if !address.is_empty() {
            self.advertised.get_or_init(|| host_of(address).to_owned());
        }
    }

    /// Rejects a read that uses an unknown host name, which a malicious page could have rebound to this node's
    /// address. A node that requires a token accepts any name, because that page does not have the token.
    pub fn check_reader(&self, host: Option<&[u8]>) -> Result<()> {
        if self.requires_token { Ok(()) } else { self.check_host(host).map(drop) }
    }

    fn check_host<'a>(&self, host: Option<&'a [u8]>) -> Result<Option<&'a str>> {
        let Some(host) = host else { return Ok(None) };
        let host =
            std::str::from_utf8(host).map_err(|_| forbidden("the Host header is not a valid host name"))?;
        if self.is_own_host(host) {
            return Ok(Some(host));
        }
        let shown: String = host.chars().take(100).collect();
        let hint = match host_of(host).parse::<IpAddr>() {
            Ok(_) => "connect to localhost, or to the address that the node prints at startup",
            Err(_) => {
                "to allow it, start the node with --allow-host NAME, or send Authorization: Bearer TOKEN from a program"
            }
        };
        Err(forbidden(&format!("`{}` is not an allowed host name for this node", shown.escape_debug()))
            .hint(hint))
    }

    /// Rejects a request whose headers show that it is a prefetch or comes from another site; [`check_browser`]
    /// handles requests without such headers. `host` is the `Host`, or the authority of an absolute request target.
    /// Fails with [`ErrorCode::Forbidden`].
    pub fn check_site(&self, headers: &HeaderMap, host: Option<&[u8]>) -> Result<()> {
        let header = |name: HeaderName| headers.get(name).map(HeaderValue::as_bytes);
        let purpose = PURPOSES.into_iter().find_map(header).unwrap_or_default().to_ascii_lowercase();
        if purpose.windows(8).any(|word| word == b"prefetch") {
            return Err(forbidden("prefetch requests may not modify data"));
        }
        if header(FETCH_SITE).is_some_and(|site| !matches!(site, b"same-origin" | b"none")) {
            return Err(forbidden("cross-site requests are not allowed"));
        }
        let host = self.check_host(host)?;
        match header(ORIGIN) {
            Some(origin) if !same_origin(origin, host) => {
                Err(forbidden("cross-origin requests are not allowed"))
            }
            _ => Ok(()),
        }
    }

    /// Returns `true` if `host` refers to this node. An IP address is accepted because it cannot be rebound. The
    /// exceptions are `0.0.0.0` and IPv4-mapped addresses: they reach this machine too, but browsers omit the
    /// `Sec-Fetch-*` headers that they send to localhost.
    fn is_own_host(&self, host: &str) -> bool {
        let name = host_of(host);
        let name = name.strip_suffix('.').unwrap_or(name);
        if let Ok(address) = name.parse::<IpAddr>() {
            return !address.is_unspecified() && address == address.to_canonical();
        }
        name.eq_ignore_ascii_case("localhost")
            || self.names.iter().chain(self.advertised.get()).any(|own| own.eq_ignore_ascii_case(name))
    }
}

/// Returns whether no page can have sent this request, under any host name. A browser adds `Origin` to every
/// request with these methods.
pub fn is_from_program(method: &Method, headers: &HeaderMap) -> bool {
    matches!(*method, Method::PUT | Method::POST | Method::DELETE) && !headers.contains_key(ORIGIN)
}

/// Rejects a browser request that cannot be shown to be same-origin, because another site may have triggered it.
/// `host` has the same meaning as in [`Guard::check_site`].
///
/// # Errors
///
/// [`ErrorCode::Forbidden`].
pub fn check_browser(method: &Method, headers: &HeaderMap, host: Option<&[u8]>) -> Result<()> {
    let header = |name: HeaderName| headers.get(name).map(HeaderValue::as_bytes);
    let host = host.and_then(|host| std::str::from_utf8(host).ok());
    let allowed = match (header(FETCH_SITE), header(ORIGIN)) {
        (_, Some(origin)) if !same_origin(origin, host) => false,
        // The node's page only uses `fetch`. A navigation or an image could come from a stored value.
        (Some(site), _) => site == b"same-origin" && header(FETCH_DEST).is_none_or(|dest| dest == b"empty"),
        (None, Some(_)) => true,
        // Across origins these methods need a CORS preflight, which a node never grants.
        (None, None) if matches!(*method, Method::PUT | Method::DELETE) => true,
        (None, None) => !is_browser(headers),
    };
    if allowed {
        return Ok(());
    }
    Err(forbidden("browsers may send this request only from the node's own web page; nothing was changed")
        .hint(
            "use the web page at /, curl or the catstore CLI; programs must not send a browser's User-Agent",
        ))
}

/// Returns whether another site may have made a browser send this read. Unlike [`check_browser`], this accepts a URL
/// that the user typed, if the browser says so. `host` has the same meaning as in [`Guard::check_site`].
pub fn may_be_foreign_read(headers: &HeaderMap, host: Option<&[u8]>) -> bool {
    let header = |name: HeaderName| headers.get(name).map(HeaderValue::as_bytes);
    match (header(FETCH_SITE), header(ORIGIN).or_else(|| header(REFERER))) {
        (Some(site), _) => !matches!(site, b"same-origin" | b"none"),
        (None, Some(url)) => !same_origin(url, host.and_then(|host| std::str::from_utf8(host).ok())),
        // Many programs imitate a browser's `User-Agent`, but not the other headers that a browser always sends.
        (None, None) => {
            headers.contains_key(UPGRADE_INSECURE_REQUESTS)
                || (headers.contains_key(ACCEPT_LANGUAGE) && is_browser(headers))
        }
    }
}

/// Builds the response to a read for which [`may_be_foreign_read`] holds. It does not depend on any key.
pub fn refuse_read(headers: &HeaderMap) -> HttpResponse {
    if headers.get(ACCEPT).is_some_and(|accept| accept.as_bytes().starts_with(b"text/html")) {
        return HttpResponse::Forbidden()
            .content_type("text/html; charset=utf-8")
            // A sandboxed page has no origin, so its link would be refused too.
            .insert_header((CONTENT_SECURITY_POLICY, "default-src 'none'; frame-ancestors 'none'"))
            .body(CONFIRMATION_PAGE);
    }
    error::respond(&foreign_read())
}

/// Returns the error for a read for which [`may_be_foreign_read`] holds.
pub fn foreign_read() -> Error {
    forbidden("browsers may read keys only from the node's own web page").hint(
        "use the web page at /, curl or the catstore CLI; a proxy must pass Host unchanged for that page, or add \
         Authorization: Bearer TOKEN to serve single values",
    )
}

/// Recognizes a browser by headers that a page cannot remove or change without a CORS preflight. `Sec-Fetch-Mode` and
/// `Accept-Language` are not among them, because Node's `fetch` sends both.
fn is_browser(headers: &HeaderMap) -> bool {
    let agent = headers.get(USER_AGENT).map(|agent| String::from_utf8_lossy(agent.as_bytes()));
    // PowerShell's HTTP client also identifies itself as Mozilla.
    agent.is_some_and(|agent| agent.starts_with("Mozilla/") && !agent.contains("PowerShell/"))
        || [FETCH_DEST, REFERER, UPGRADE_INSECURE_REQUESTS].iter().any(|name| headers.contains_key(name))
}

fn same_origin(url: &[u8], host: Option<&str>) -> bool {
    let Ok(url) = std::str::from_utf8(url) else { return false };
    let rest = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"));
    match (rest.and_then(|rest| rest.split('/').next()), host) {
        (Some(authority), Some(host)) => authority.eq_ignore_ascii_case(host),
        _ => false,
    }
}

fn forbidden(detail: &str) -> Error {
    Error::new(ErrorCode::Forbidden, detail)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn guard() -> Guard {
        Guard::new(true, ["cats.example:3000".into(), "Other.example".into()])
    }

    #[test]
    fn foreign_hosts_and_sites_are_rejected() {
        let own = "127.0.0.1:3000";
        for (host, passes) in [
            (own, true),
            ("localhost:3000", true),
            ("[::1]:3000", true),
            ("CATS.example:80", true),
            ("other.example.", true),
            ("0.0.0.0:3000", false),
            ("[::]:3000", false),
            ("[::ffff:127.0.0.1]:3000", false),
            ("evil.example:3000", false),
            ("localhost.evil.example", false),
        ] {
            assert_eq!(
                guard().check_site(&HeaderMap::new(), Some(host.as_bytes())).is_ok(),
                passes,
                "{host}"
            );
        }
        assert!(guard().check_site(&HeaderMap::new(), None).is_ok());
        assert!(guard().check_site(&HeaderMap::new(), Some(b"\xff")).is_err());
        for (name, value, passes) in [
            ("sec-fetch-site", "none", true),
            ("sec-fetch-site", "same-origin", true),
            ("sec-fetch-site", "same-site", false),
            ("sec-fetch-site", "cross-site", false),
            ("origin", "http://127.0.0.1:3000", true),
            ("origin", "http://127.0.0.1:8080", false),
            ("origin", "null", false),
            ("origin", "https://evil.example", false),
            ("purpose", "prefetch", false),
            ("sec-purpose", "Prefetch;prerender", false),
            ("purpose", "preview", true),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
            let checked = guard().check_site(&headers, Some(own.as_bytes()));
            assert_eq!(checked.is_ok(), passes, "{name}: {value}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_headers_never_panic(host: Option<Vec<u8>>, origin: Vec<u8>, text: String) {
            let mut headers = HeaderMap::new();
            if let Ok(origin) = HeaderValue::from_bytes(&origin) {
                headers.insert(ORIGIN, origin);
            }
            let _ = guard().check_site(&headers, host.as_deref());
            let _ = guard().check_site(&headers, Some(text.as_bytes()));
        }
    }
}
