//! The URL that `catstore database create` prints, as the value of `--master`.

use crate::api::DATABASE_TOKEN_PREFIX;
use crate::client::{hide_credentials, parse_address};
use crate::encoding::percent;
use crate::error::{Error, ErrorCode, Result};

/// `redis://[USER:TOKEN@]HOST[:PORT][/0]`, or `rediss://` with TLS. The user is ignored.
pub struct RedisUrl {
    /// `host:port`.
    pub address: String,
    pub token: Option<String>,
    pub has_tls: bool,
}

impl RedisUrl {
    /// Returns the URL among the values of `--master`, if there is one.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Usage`] if the URL is invalid, or is not the only value.
    pub fn find(values: &[String]) -> Result<Option<RedisUrl>> {
        if !values.iter().any(|text| split_scheme(text).is_some()) {
            return Ok(None);
        }
        match values {
            [text] => RedisUrl::parse(text).map(Some),
            _ => Err(Error::new(ErrorCode::Usage, "a Redis URL must be the only value of --master")
                .hint("write a comma in its token as %2C")),
        }
    }

    /// Parses a URL. The error does not contain the token.
    pub fn parse(text: &str) -> Result<RedisUrl> {
        let invalid = || {
            Error::new(ErrorCode::Usage, format!("invalid URL {:?}", hide_credentials(text)))
                .hint("use the URL that `catstore database create` printed")
        };
        let (has_tls, rest) = split_scheme(text).ok_or_else(invalid)?;
        let (credentials, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        // Options such as Celery's `ssl_cert_reqs` are meant for other clients.
        let (rest, options) = rest.split_once('?').unwrap_or((rest, ""));
        if options.contains("password=") || rest.starts_with(&format!("{DATABASE_TOKEN_PREFIX}_")) {
            return Err(invalid());
        }
        let (address, path) = rest.split_once('/').unwrap_or((rest, ""));
        let address = parse_address(address).map_err(|_| invalid())?;

        let password = credentials.split_once(':').map_or(credentials, |(_, password)| password);
        let token = percent::decode(password.as_bytes()).map_err(|_| invalid())?;
        let token = String::from_utf8(token).map_err(|_| invalid())?;

        // A command must not silently work on another database than the URL names.
        let options = options.split('&').filter_map(|option| option.split_once('='));
        let selects = |name: &str| {
            let name = percent_encoding::percent_decode_str(name).decode_utf8_lossy().to_lowercase();
            matches!(&name[..], "db" | "database")
        };
        let mut numbers = options.filter(|(name, _)| selects(name)).map(|(_, number)| number).chain([path]);
        if numbers.any(|number| !matches!(number, "" | "0")) {
            return Err(
                invalid().hint("omit the number of the database from the URL, and select it with --db")
            );
        }
        Ok(RedisUrl { address, token: Some(token).filter(|token| !token.is_empty()), has_tls })
    }
}

/// Returns whether a Redis URL asks for TLS, and what follows its scheme.
fn split_scheme(text: &str) -> Option<(bool, &str)> {
    match text.trim().split_once("://")? {
        ("redis", rest) => Some((false, rest)),
        ("rediss", rest) => Some((true, rest)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_have_an_address_and_may_have_a_token() {
        for (text, address, token, has_tls) in [
            ("redis://cats", "cats:3000", None, false),
            ("rediss://default:secret@cats:1/0?ssl_cert_reqs=required", "cats:1", Some("secret"), true),
            ("redis://:se%2Ccr/e@t@[::1]:1/", "[::1]:1", Some("se,cr/e@t"), false),
        ] {
            let url = RedisUrl::parse(text).unwrap();
            assert_eq!((&*url.address, url.token.as_deref(), url.has_tls), (address, token, has_tls));
        }
    }

    #[test]
    fn no_way_of_selecting_another_database_is_ignored() {
        for rest in
            ["/1", "?db=1", "/0?db=1", "/?timeout=1&db=1", "?db=0&db=1", "?database=1", "?DB=1", "?%64b=1"]
        {
            let error = RedisUrl::parse(&format!("redis://cats{rest}")).err().expect(rest);
            assert!(error.to_string().contains("--db"), "{error}");
        }
        assert!(RedisUrl::parse("redis://cats?db=0&dbx=1").is_ok());
    }

    #[test]
    fn errors_do_not_contain_the_token() {
        let token = format!("catdb_{}", "5ec2e7".repeat(10));
        for form in ["a:T@", "a:T@cats/5", "a:T", "a:T%@cats", "T", "cats/16?password=T"] {
            let error = RedisUrl::parse(&format!("redis://{}", form.replace('T', &token))).err().unwrap();
            assert!(!error.to_string().contains("5ec2e7"), "{error}");
        }
    }
}
