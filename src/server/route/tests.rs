use super::*;
use crate::server::params::encode;
use crate::server::tests::master;
use proptest::prelude::*;

fn found(method: &str, path: &'static str) -> (&'static str, Access, &'static str) {
    let (endpoint, rest) = find(method, path).unwrap();
    (endpoint.path, endpoint.access, rest)
}

#[test]
fn a_path_has_its_row() {
    for (method, path, expected) in [
        ("GET", "/put/A/x/y/", ("/put/", Write, "A/x/y/")),
        ("GET", "/get/A/", ("/get/", Read, "A/")),
        ("HEAD", "/kv/a/b%2Fc/", ("/kv/", Read, "a/b%2Fc/")),
        ("GET", "/kv", ("/kv", Read, "")),
        ("GET", "/kv/", ("/kv/", Read, "")),
        ("PUT", "/kv/a", ("/kv/", Write, "a")),
        ("GET", "/master/", ("/master", Control, "")),
        ("GET", "/close", ("/close", Control, "")),
        ("GET", "/worker/", ("/worker", Control, "")),
        ("POST", "/close/3", ("/close/", Control, "3")),
        ("GET", "/verify/7", ("/verify/", Look, "7")),
        ("POST", "/verify/7", ("/verify/", Control, "7")),
        ("POST", "/internal/register", ("/internal/register", Control, "")),
        ("POST", "/internal/raft", ("/internal/raft", Control, "")),
        ("GET", "/internal/digest/7", ("/internal/digest/", Look, "7")),
        ("OPTIONS", "/put/A/x", ("", Look, "/put/A/x")),
        ("HEAD", "/delete/A", ("", Look, "/delete/A")),
    ] {
        assert_eq!(found(method, path), expected, "{method} {path}");
    }
    for path in ["/nothing", "/master/x", "/kvx", "*"] {
        assert_eq!(find("GET", path).map(drop).unwrap_err().code(), ErrorCode::NotFound, "{path}");
    }
}

#[test]
fn an_endpoint_is_documented_or_for_admins_alone() {
    for Endpoint { path, summary, role, .. } in ENDPOINTS {
        assert_eq!(path.starts_with("/internal/"), summary.is_empty(), "{path}");
        assert!(!summary.is_empty() || *role == TokenRole::Admin, "{path}");
    }
}

#[test]
fn head_and_options_change_nothing() {
    for endpoint in ENDPOINTS {
        let reads = endpoint.methods.split(' ').any(|method| matches!(method, "HEAD" | "OPTIONS"));
        assert!(!reads || !endpoint.changes(), "{}", endpoint.path);
    }
}

#[test]
fn keys_are_decoded_once_they_are_split() {
    for (text, classic, resource) in [
        ("A", Some(&b"A"[..]), Some(&b"A"[..])),
        ("a%2Fb/", Some(b"a/b"), Some(b"a/b/")),
        ("a/b", None, Some(b"a/b")),
        ("%F0%9F%90%88", Some("🐈".as_bytes()), Some("🐈".as_bytes())),
        ("%zz", None, None),
        ("a%4", None, None),
        ("", None, None),
    ] {
        assert_eq!(key(text, Style::Classic).ok().as_deref(), classic, "{text}");
        assert_eq!(key(text, Style::Resource).ok().as_deref(), resource, "{text}");
    }
    assert!(key(&"k".repeat(4096), Style::Resource).is_ok());
    assert_eq!(key(&"k".repeat(4097), Style::Resource).unwrap_err().code(), ErrorCode::KeyTooLong);
}

#[test]
fn what_is_wrong_has_its_own_word() {
    let master = master(None);
    for (target, word) in [
        ("/internal/list?group=-1", "bad_request"),
        ("/kv?group=1", "bad_request"),
        ("/put//x", "key_empty"),
        ("/put/A", "bad_request"),
        ("/put/A/b?", "bad_request"),
        ("/put/A/b?c=d", "bad_request"),
        ("/put/A/b?ttl=0", "bad_request"),
        ("/get/A?x=1", "bad_request"),
        ("/get/A?consistency=no", "bad_request"),
        ("/delete/A?", "bad_request"),
        ("/kv/A?upload=", "bad_request"),
        ("/kv?limit=0", "bad_request"),
        ("/kv?limit=10001", "bad_request"),
        ("/kv?values=yes", "bad_request"),
        ("/clear/x", "bad_request"),
        ("/close/-1", "bad_request"),
        ("/worker/99999999999", "bad_request"),
        ("/cluster?x=1", "bad_request"),
    ] {
        let answer = master.get(target, "");
        assert_eq!(answer.word(), word, "{target}: {}", answer.body);
    }
}

proptest! {
    #[test]
    fn arbitrary_requests_never_panic(method in "[A-Z]{0,8}", path: String, query: Option<String>) {
        if let Ok((endpoint, rest)) = find(&method, &path) {
            let _ = (key(rest, endpoint.style()), endpoint.query(query.as_deref()));
        }
    }

    #[test]
    fn any_key_can_be_asked_for(bytes in proptest::collection::vec(any::<u8>(), 1..60)) {
        for style in [Style::Classic, Style::Resource] {
            prop_assert_eq!(key(&encode(&bytes), style).unwrap(), &bytes[..]);
        }
    }
}
