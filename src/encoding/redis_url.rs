//! The URL of a Redis server, in the forms that `redis-cli` and client libraries accept.

use percent_encoding::percent_decode_str;
use url::Url;

/// `redis://[[USER]:PASSWORD@]HOST[:PORT][/DB][?OPTIONS]`. It does not implement `Debug`, because it holds a password.
pub struct RedisUrl {
    /// `host:port`.
    pub address: String,
    pub has_tls: bool,
    /// If there is no password, `redis-cli` takes this for one.
    pub user: Option<Vec<u8>>,
    pub password: Option<Vec<u8>>,
    pub database: Option<u8>,
}

impl RedisUrl {
    /// Returns whether `text` starts like such a URL, even if the rest is invalid.
    pub fn has_scheme(text: &str) -> bool {
        text.trim()
            .split_once("://")
            .is_some_and(|(scheme, _)| has_tls(&scheme.to_ascii_lowercase()).is_some())
    }

    /// Parses a URL. The error says what is wrong, and quotes no part of `text`.
    pub fn parse(text: &str, default_port: u16) -> Result<RedisUrl, &'static str> {
        const UNESCAPED: &str = "check its host and its port, and percent-encode /, ? and # in its password";
        let url = Url::parse(text).map_err(|_| UNESCAPED)?;
        let mut has_tls =
            has_tls(url.scheme()).ok_or("it must start with redis://, rediss:// or valkey://")?;
        if url.fragment().is_some() {
            return Err(UNESCAPED);
        }
        let host = url.host_str().filter(|host| !host.is_empty()).ok_or("it has no host")?;

        // Other options, such as timeouts, are meant for other clients.
        let mut user = decode(url.username());
        let mut password = url.password().and_then(decode);
        let mut numbers = vec![url.path().trim_matches('/').to_owned()];
        for (name, value) in url.query_pairs() {
            match name.to_ascii_lowercase().as_str() {
                "db" | "database" => numbers.push(value.into_owned()),
                "username" if !value.is_empty() => user = user.or(Some(value.as_bytes().to_vec())),
                "password" if !value.is_empty() => password = password.or(Some(value.as_bytes().to_vec())),
                "ssl" | "tls" => has_tls |= !["false", "no", "0"].contains(&&*value.to_ascii_lowercase()),
                // A `?` in a password ends the host early, which would send the rest elsewhere.
                _ if name.contains('@') || value.contains('@') => return Err(UNESCAPED),
                _ => {}
            }
        }

        let mut database = None;
        for number in numbers.iter().filter(|number| !number.is_empty()) {
            let number =
                number.parse().map_err(|_| "its database must be a number, and a / in its password %2F")?;
            if database.replace(number).is_some_and(|earlier| earlier != number) {
                return Err("it names two databases");
            }
        }
        let address = format!("{host}:{}", url.port().unwrap_or(default_port));
        Ok(RedisUrl { address, has_tls, user, password, database })
    }
}

/// Returns `None` for the scheme of another protocol.
fn has_tls(scheme: &str) -> Option<bool> {
    match scheme {
        "redis" | "valkey" => Some(false),
        "rediss" | "valkeys" => Some(true),
        _ => None,
    }
}

fn decode(text: &str) -> Option<Vec<u8>> {
    (!text.is_empty()).then(|| percent_decode_str(text).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forms_of_other_clients_are_accepted() {
        for (text, address, password, database) in [
            ("redis://cats", "cats:1", "", None),
            ("REDIS://u:p@cats:2/", "cats:2", "p", None),
            ("valkey://:p%2F%40@[::1]:2/3/", "[::1]:2", "p/@", Some(3)),
            (" redis://u:p@q%@cats/0\r\n", "cats:1", "p@q%", Some(0)),
            ("rediss://cats?socket_timeout=5&db=2&password=p", "cats:1", "p", Some(2)),
            ("redis://cats?password=p@q", "cats:1", "p@q", None),
            ("redis://cats/2?%64b=2", "cats:1", "", Some(2)),
        ] {
            let url = RedisUrl::parse(text, 1).unwrap();
            assert!(RedisUrl::has_scheme(text));
            assert_eq!((url.address.as_str(), url.database), (address, database), "{text}");
            assert_eq!(url.password.unwrap_or_default(), password.as_bytes(), "{text}");
        }
    }

    #[test]
    fn an_option_can_turn_tls_on_but_not_off() {
        for (text, has_tls) in [
            ("redis://cats?ssl=True", true),
            ("redis://cats?tls", true),
            ("redis://cats?ssl=false", false),
            ("rediss://cats?ssl=false", true),
        ] {
            assert_eq!(RedisUrl::parse(text, 1).unwrap().has_tls, has_tls, "{text}");
        }
    }

    #[test]
    fn ambiguous_urls_are_refused() {
        for rest in [
            "",
            "cats/1?db=2",
            "cats/x",
            "cats:x",
            "u:1/p@cats",
            "u:1?p@cats",
            "u:1#p@cats",
            "u:p/q@cats",
            ":p@q?r@cats",
        ] {
            assert!(RedisUrl::parse(&format!("redis://{rest}"), 1).is_err(), "{rest}");
        }
    }
}
