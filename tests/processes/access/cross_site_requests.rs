//! Cross-site request forgery: requests that another site can make a browser send must have no effect.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Cluster, TestEnv, sleep_ms};
use std::fs;
use std::io::Read as _;

type Headers = &'static [(&'static str, &'static str)];

const BROWSER: (&str, &str) = ("User-Agent", "Mozilla/5.0 (X11; Linux x86_64) Chrome/140.0.0.0");
/// Cached credentials for the token `secret-0123456789`. A browser attaches them regardless of which site
/// initiated the request.
const BASIC: (&str, &str) = ("Authorization", "Basic OnNlY3JldC0wMTIzNDU2Nzg5");

/// Headers that a browser sends with requests initiated by another site.
const FORGED: [Headers; 7] = [
    // An image or a link without a referrer, to a plain-HTTP host other than localhost.
    &[BROWSER],
    &[("User-Agent", "custom"), ("Upgrade-Insecure-Requests", "1")],
    &[("User-Agent", "custom"), ("Referer", "http://evil.example/")],
    // A redirect from a URL that the user typed into the address bar.
    &[BROWSER, ("Sec-Fetch-Site", "none")],
    // Another port on localhost.
    &[BROWSER, ("Sec-Fetch-Site", "same-site")],
    &[BROWSER, ("Origin", "http://127.0.0.1:1")],
    // A link in a stored value.
    &[BROWSER, ("Sec-Fetch-Site", "same-origin"), ("Sec-Fetch-Dest", "document")],
];

const REQUESTS: [(&str, &str); 15] = [
    ("GET", "/put/A/evil"),
    ("POST", "/put/A/evil"),
    ("GET", "/put_file/A/cat.jpg"),
    ("GET", "/delete/A"),
    ("GET", "/clear/0"),
    ("POST", "/clear/0"),
    ("GET", "/close/0"),
    ("GET", "/close"),
    ("POST", "/batch"),
    ("POST", "/kv/A?upload=1&size=0"),
    ("POST", "/verify/0"),
    ("GET", "/verify/0"),
    ("POST", "/admin/backups?group=0"),
    ("POST", "/admin/load"),
    ("POST", "/admin/drain"),
];

#[test]
#[ignore = "make test-all"]
fn forged_requests_are_rejected_with_and_without_a_token() {
    for args in [&[][..], &["--token-file", "tokens"]] {
        let env = TestEnv::new();
        fs::write(env.path("cwd/tokens"), "admin secret-0123456789").unwrap();
        let server = env.server(args);
        let gateway = env.join(&server, args);
        server.request("GET", "/put/A/happy", &[BASIC], None).assert_status(200);
        for node in [&gateway, &server] {
            for forged in FORGED {
                for (method, path) in REQUESTS {
                    let reply = node.request(method, path, &[forged, &[BASIC]].concat(), None);
                    assert_eq!(reply.status, 403, "{method} {path} {forged:?}: {}", reply.text());
                }
            }
        }
        assert_eq!(server.request("GET", "/get/A", &[BASIC, BROWSER], None).text(), "happy");

        server.request("GET", "/close/0", &[BASIC], None).assert_status(200);
        assert_eq!(server.request("GET", "/worker", &[BASIC, BROWSER], None).json()["state"], "closed");
        assert_eq!(server.request("GET", "/worker", &[BASIC], None).json()["state"], "open");
    }
}

#[test]
fn other_clients_and_the_nodes_own_page_can_write() {
    let cluster = Cluster::start();
    let origin = format!("http://127.0.0.1:{}", cluster.server.port);
    let clients: [&[(&str, &str)]; 6] = [
        &[("User-Agent", "curl/8.5.0"), ("Accept", "*/*")],
        &[("User-Agent", "node"), ("Sec-Fetch-Mode", "cors"), ("Accept-Language", "*")],
        &[("User-Agent", "Java/21"), ("Accept", "text/html, image/gif, */*; q=.2")],
        &[("User-Agent", "Mozilla/5.0 (Windows NT 10.0; en-US) PowerShell/7.4.0")],
        &[BROWSER, ("Origin", &origin)],
        &[BROWSER, ("Sec-Fetch-Site", "same-origin"), ("Sec-Fetch-Dest", "empty")],
    ];
    for headers in clients {
        cluster.server.request("GET", "/put/A/happy", headers, None).assert_status(200);
        cluster.server.request("DELETE", "/kv/A", headers, None).assert_status(204);
    }
}

#[test]
fn dns_rebinding_cannot_read_admin_endpoints() {
    let cluster = Cluster::start();
    for (method, path) in [("POST", "/admin/backups/1"), ("GET", "/verify/0")] {
        cluster.server.request(method, path, &[("Host", "evil.example")], None).assert_status(403);
    }
}

#[test]
#[ignore = "make test-all"]
fn http_requests_are_never_executed_as_redis_commands() {
    let cluster = Cluster::start();
    cluster.server.put("/key", "happy");
    let first_lines = [
        "del /key HTTP/1.1".to_owned(),
        "SET /key HTTP/1.1".to_owned(),
        "Append /key HTTP/1.0".to_owned(),
        "unknown / HTTP/1.1".to_owned(),
        "*0 / HTTP/1.1".to_owned(),
        format!("del /{} HTTP/1.1", "a".repeat(4000)),
        format!("del /{} HTTP/1.1", "a".repeat(70_000)),
        // The header of a STUN message.
        "\0\x01\0\x20".to_owned(),
    ];
    for node in [cluster.gateway(), &cluster.server] {
        for line in &first_lines {
            let request = format!("{line}\r\nflushall\r\nConnection: close\r\nHost: evil.example\r\n\r\n");
            for split in [0, 1, 4, line.len() - 1] {
                let mut connection = Redis::connect(node.port).unwrap();
                let (first, second) = request.as_bytes().split_at(split);
                // The node may close the connection before it has read everything.
                let _ = connection.send(first);
                sleep_ms(10);
                let _ = connection.send(second);
                let _ = connection.0.read_to_end(&mut Vec::new());
                cluster.server.assert_value("/key", "happy");
            }
        }
    }
    let mut connection = Redis::connect(cluster.server.port).unwrap();
    connection.send(b"set /key \"HTTP/1.1\"\r\n").unwrap();
    assert_eq!(connection.read().unwrap(), Value::Simple("OK".into()));
}

#[test]
#[ignore = "make test-all"]
fn other_sites_cannot_embed_values() {
    let cluster = Cluster::start();
    cluster.server.put("small", "happy");
    cluster.server.put("large", vec![7; 2 << 20]);
    for node in [cluster.gateway(), &cluster.server] {
        for path in ["/kv/small", "/get/small", "/kv/large", "/kv/absent", "/kv?values=true"] {
            for headers in [&[][..], &[("Range", "bytes=0-1")], &[("If-None-Match", "*")]] {
                let reply = node.request("GET", path, headers, None);
                assert_eq!(reply.header("cross-origin-resource-policy"), Some("same-origin"), "{path}");
            }
        }
    }
}

#[test]
#[ignore = "make test-all"]
fn other_sites_cannot_tell_whether_a_key_exists() {
    const LANGUAGE: (&str, &str) = ("Accept-Language", "en");
    const HTML: (&str, &str) = ("Accept", "text/html,*/*");
    let foreign: [Headers; 6] = [
        &[BROWSER, HTML, ("Sec-Fetch-Site", "cross-site"), ("Sec-Fetch-Dest", "object")],
        &[BROWSER, ("Sec-Fetch-Site", "same-site"), ("Sec-Fetch-Dest", "script")],
        // Browsers send no `Sec-Fetch-*` headers to a plain-HTTP host other than localhost.
        &[BROWSER, ("Referer", "http://evil.example/")],
        &[BROWSER, ("Origin", "null")],
        &[BROWSER, HTML, ("Upgrade-Insecure-Requests", "1")],
        &[BROWSER, LANGUAGE],
    ];
    let cluster = Cluster::start();
    cluster.server.put("A", "happy");
    for node in [cluster.gateway(), &cluster.server] {
        for headers in foreign {
            for path in ["/kv/", "/get/", "/kv?prefix=", "/watch?key="] {
                let get =
                    |key| node.request("GET", &format!("{path}{key}"), headers, None).assert_status(403);
                assert_eq!(get("A").text(), get("B").text());
            }
            node.request("GET", "/", headers, None).assert_status(200);
        }
        let page = format!("http://127.0.0.1:{}/", node.port);
        let own: [&[(&str, &str)]; 4] = [
            &[BROWSER, LANGUAGE, ("Sec-Fetch-Site", "same-origin")],
            &[BROWSER, LANGUAGE, HTML, ("Sec-Fetch-Site", "none")],
            &[BROWSER, LANGUAGE, ("Referer", &page)],
            &[("User-Agent", "node"), ("Sec-Fetch-Mode", "cors"), ("Accept-Language", "*")],
        ];
        for headers in own {
            assert_eq!(node.request("GET", "/kv/A", headers, None).text(), "happy", "{headers:?}");
        }
    }
}

/// A proxy that adds a token to every request lets programs and pictures through, but gives a page no way to write.
#[test]
fn token_from_a_proxy_admits_no_forged_request() {
    const BEARER: (&str, &str) = ("Authorization", "Bearer secret-0123456789");
    const REBOUND: (&str, &str) = ("Host", "evil.example");
    let env = TestEnv::new();
    fs::write(env.path("cwd/tokens"), "admin secret-0123456789").unwrap();
    let server = env.server(&["--token-file", "tokens"]);
    server.request("PUT", "/kv/A", &[BEARER, REBOUND], Some(b"happy")).assert_status(201);
    server.request("PUT", "/kv/A", &[BASIC, REBOUND], Some(b"evil")).assert_status(403);
    server.wait_for_log("`evil.example` is not an allowed host name");

    // To the browser, a rebound page has the same origin as the node. It sends `Origin` with every method but `GET`.
    let same_origin = [BROWSER, REBOUND, ("Sec-Fetch-Site", "same-origin"), ("Sec-Fetch-Dest", "empty")];
    for (method, path) in REQUESTS.into_iter().chain([("PUT", "/kv/A"), ("DELETE", "/kv/A")]) {
        let origin: Headers = if method == "GET" { &[] } else { &[("Origin", "http://evil.example")] };
        if path != "/verify/0" {
            server
                .request(method, path, &[&same_origin[..], origin, &[BEARER]].concat(), None)
                .assert_status(403);
        }
    }
    for forged in FORGED {
        for (method, path) in REQUESTS {
            let reply = server.request(method, path, &[forged, &[BEARER]].concat(), None);
            assert_eq!(reply.status, 403, "{method} {path} {forged:?}: {}", reply.text());
        }
    }

    let picture = [BROWSER, ("Sec-Fetch-Site", "same-site"), ("Sec-Fetch-Dest", "image")];
    let reply = server.request("GET", "/kv/A", &[&picture[..], &[BEARER]].concat(), None);
    assert_eq!(
        (reply.text().as_str(), reply.header("cross-origin-resource-policy")),
        ("happy", Some("same-site"))
    );
    assert_eq!(reply.header("content-security-policy"), Some("sandbox"));
    for (path, credentials) in [("/kv/A", BASIC), ("/kv", BEARER), ("/watch", BEARER)] {
        server.request("GET", path, &[&picture[..], &[credentials]].concat(), None).assert_status(403);
    }

    // A node without a token file takes any text for a token, which proves nothing.
    let open = Cluster::start();
    for method in ["GET", "DELETE"] {
        open.server.request(method, "/kv/A", &[BEARER, REBOUND], None).assert_status(403);
    }
}
