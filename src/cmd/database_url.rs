//! The URL that `catstore database create` prints, as the value of `--master`.

use crate::api::DATABASE_TOKEN_PREFIX;
use crate::client::{DEFAULT_PORT, hide_credentials, parse_address};
use crate::encoding::redis_url::RedisUrl;
use crate::error::{Error, ErrorCode, Result};

/// A [`RedisUrl`] whose password is a token. Its user is ignored.
pub struct DatabaseUrl {
    /// `host:port`.
    pub address: String,
    pub token: Option<String>,
    pub has_tls: bool,
}

impl DatabaseUrl {
    /// Returns the URL among the values of `--master`, if there is one.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Usage`] if the URL is invalid, or is not the only value.
    pub fn find(values: &[String]) -> Result<Option<DatabaseUrl>> {
        if !values.iter().any(|text| RedisUrl::has_scheme(text)) {
            return Ok(None);
        }
        match values {
            [text] => DatabaseUrl::parse(text).map(Some),
            _ => Err(Error::new(ErrorCode::Usage, "a Redis URL must be the only value of --master")
                .hint("write a comma in its token as %2C")),
        }
    }

    /// Parses a URL. The error does not contain the token.
    pub fn parse(text: &str) -> Result<DatabaseUrl> {
        let invalid = |hint: &str| {
            Error::new(ErrorCode::Usage, format!("invalid URL {:?}", hide_credentials(text.trim())))
                .hint(hint)
        };
        const OTHER_URL: &str = "use the URL that `catstore database create` printed";
        let url = RedisUrl::parse(text, DEFAULT_PORT).map_err(invalid)?;
        // A command must not silently work on another database than the URL names.
        if url.database.is_some_and(|number| number != 0) {
            return Err(invalid("omit the number of the database from the URL, and select it with --db"));
        }
        // A token in the place of the host must not reach a name server.
        if url.address.starts_with(&format!("{DATABASE_TOKEN_PREFIX}_")) {
            return Err(invalid(OTHER_URL));
        }
        let address = parse_address(&url.address).map_err(|_| invalid(OTHER_URL))?;
        let token = url.password.or(url.user).map(String::from_utf8).transpose();
        Ok(DatabaseUrl { address, token: token.map_err(|_| invalid(OTHER_URL))?, has_tls: url.has_tls })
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
            ("redis://:se%2Ccr%2Fe@t@[::1]:1/", "[::1]:1", Some("se,cr/e@t"), false),
            ("VALKEY://secret@cats", "cats:3000", Some("secret"), false),
        ] {
            let url = DatabaseUrl::parse(text).unwrap();
            assert_eq!((&*url.address, url.token.as_deref(), url.has_tls), (address, token, has_tls));
        }
    }

    #[test]
    fn no_way_of_selecting_another_database_is_ignored() {
        for rest in ["/1", "?db=1", "/?timeout=1&db=1", "?database=1", "?DB=1", "?%64b=1"] {
            let error = DatabaseUrl::parse(&format!("redis://cats{rest}")).err().expect(rest);
            assert!(error.to_string().contains("--db"), "{error}");
        }
        assert!(DatabaseUrl::parse("redis://cats/0?db=1").is_err());
        assert!(DatabaseUrl::parse("redis://cats?db=0&dbx=1").is_ok());
    }

    #[test]
    fn errors_do_not_contain_the_token() {
        let token = format!("catdb_{}", "5ec2e7".repeat(10));
        for form in ["a:T@", "a:T@cats/5", "a:T", "a:T#@cats", "T", "cats/16?password=T"] {
            let error = DatabaseUrl::parse(&format!("redis://{}", form.replace('T', &token))).err().unwrap();
            assert!(!error.to_string().contains("5ec2e7"), "{error}");
        }
    }
}
