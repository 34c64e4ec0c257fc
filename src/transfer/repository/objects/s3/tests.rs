//! Every service is a mock on loopback, including the metadata service.

use super::*;
use parking_lot::Mutex;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;

const KEYS: &str = "AWS_ACCESS_KEY_ID=fixed AWS_SECRET_ACCESS_KEY=s";

struct Mock {
    url: String,
    /// The heads of the requests, in lower case.
    requests: Arc<Mutex<Vec<String>>>,
}

impl Mock {
    /// `answer` gets the head of a request, and returns the status with any headers, and the body.
    fn start(mut answer: impl FnMut(&str) -> (&'static str, String) + Send + 'static) -> Mock {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mock =
            Mock { url: format!("http://{}", listener.local_addr().unwrap()), requests: Arc::default() };
        let requests = Arc::clone(&mock.requests);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let mut input = BufReader::new(&client);
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") && input.read_line(&mut head).unwrap() > 0 {}
                let head = head.to_ascii_lowercase();
                let length =
                    head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
                input.read_exact(&mut vec![0; length.unwrap_or(0)]).unwrap();
                let (status, body) = answer(&head);
                requests.lock().push(head);
                let headers = format!("etag: \"e\"\r\nconnection: close\r\ncontent-length: {}", body.len());
                let _ = write!(&client, "HTTP/1.1 {status}\r\n{headers}\r\n\r\n{body}");
            }
        });
        mock
    }

    fn bucket() -> Mock {
        Mock::start(|_| ("200 OK", String::new()))
    }

    /// Issues keys with this ID, which are due for renewal at once.
    fn issuer(
        id: &'static str,
        mut fails: impl FnMut() -> Option<(&'static str, String)> + Send + 'static,
    ) -> Mock {
        Mock::start(move |head| match fails() {
            Some(failure) => failure,
            None if head.starts_with("put") || head.contains("security-credentials/ ") => {
                ("200 OK", "role".to_owned())
            }
            None => {
                let rest = r#""SecretAccessKey": "s", "Token": "t", "Expiration": "2000-01-01T00:00:00Z""#;
                ("200 OK", format!(r#"{{"AccessKeyId": "{id}", {rest}}}"#))
            }
        })
    }

    fn has_seen(&self, text: &str) -> bool {
        self.requests.lock().iter().any(|head| head.contains(text))
    }
}

/// Returns variables that lead to none of the files or services of this machine.
fn variables(text: &str) -> Variables {
    let text = format!(
        "AWS_CONFIG_FILE=/dev/null AWS_SHARED_CREDENTIALS_FILE=/dev/null AWS_EC2_METADATA_SERVICE_ENDPOINT={} {text}",
        Mock::issuer("unexpected", || None).url
    );
    let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

fn open(bucket: &Mock, text: &str) -> std::result::Result<Bucket, String> {
    Bucket::with_variables("b/it's", variables(&format!("AWS_ENDPOINT_URL={} {text}", bucket.url)))
}

fn run<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

#[test]
fn listing_leaves_out_keys_that_are_no_paths() {
    let server = Mock::start(|_| {
        let rest = "<LastModified>2020-01-01T00:00:00Z</LastModified><Size>1</Size>";
        let keys = ["", "/x", "./x", "a", "a/", "b/../c", "c&#x1;", "d&amp;e"];
        let objects = keys.map(|key| format!("<Contents><Key>it&#39;s/{key}</Key>{rest}</Contents>"));
        ("200 OK", format!("<ListBucketResult><Name>b</Name>{}</ListBucketResult>", objects.concat()))
    });
    let mut paths = Vec::new();
    run(open(&server, KEYS).unwrap().list(&mut |object| paths.push(object.path.to_owned()))).unwrap();
    assert_eq!(paths, ["a", "d&e"]);
}

#[test]
fn versioning_is_noticed() {
    for (status, expected) in [
        ("200 OK", false),
        ("200 OK\r\nx-amz-version-id: null", false),
        ("200 OK\r\nx-amz-version-id: 7", true),
    ] {
        let bucket = open(&Mock::start(move |_| (status, String::new())), KEYS).unwrap();
        run(bucket.put("a", Bytes::new())).unwrap();
        assert_eq!(bucket.keeps_versions.into_inner(), expected, "{status}");
    }
}

#[test]
fn metadata_service_can_be_moved_and_turned_off() {
    let [server, machine] = [Mock::bucket(), Mock::issuer("machine", || None)];
    let moved = format!("AWS_EC2_METADATA_SERVICE_ENDPOINT={}/", machine.url);
    let refusal = open(&server, &format!("{moved} AWS_EC2_METADATA_DISABLED=TRUE")).err().unwrap();
    assert!(refusal.contains("no credentials") && !machine.has_seen(""), "{refusal}");
    run(open(&server, &moved).unwrap().put("a", Bytes::new())).unwrap();
    assert!(server.has_seen("credential=machine/"));
}

#[test]
fn container_gets_its_own_keys_with_any_kind_of_token() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "\u{feff}rotating\r\n").unwrap();
    let in_variable = "AWS_CONTAINER_AUTHORIZATION_TOKEN=constant";
    let in_both = format!("{in_variable} AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE={}", file.path().display());
    for (token, expected) in [("", None), (in_variable, Some("constant")), (&in_both, Some("rotating"))] {
        let [server, issuer] = [Mock::bucket(), Mock::issuer("container", || None)];
        let bucket =
            open(&server, &format!("AWS_CONTAINER_CREDENTIALS_FULL_URI={}/keys {token}", issuer.url));
        run(bucket.unwrap().put("a", Bytes::new())).unwrap();
        assert!(server.has_seen("credential=container/"));
        assert_eq!(
            issuer.requests.lock()[0].lines().find_map(|line| line.strip_prefix("authorization: ")),
            expected
        );
    }
    assert!(open(&Mock::bucket(), "AWS_CONTAINER_CREDENTIALS_FULL_URI=http://keys.invalid/").is_err());
}

#[test]
fn failed_renewal_is_repeated_whatever_its_answer() {
    for (status, code, first_failure) in
        [("400 Bad", "Throttling", 0), ("404 Gone", "None", 1), ("403 No", "Denied", 1)]
    {
        let mut requests = 0..;
        let issuer = Mock::issuer("container", move || {
            (requests.next() == Some(first_failure))
                .then(|| (status, format!("<Error><Code>{code}</Code></Error>")))
        });
        let bucket =
            open(&Mock::bucket(), &format!("AWS_CONTAINER_CREDENTIALS_FULL_URI={}", issuer.url)).unwrap();
        run(async {
            bucket.put("a", Bytes::new()).await.unwrap();
            assert_eq!(bucket.get("a").await.expect(status), "");
        });
        assert_eq!(issuer.requests.lock().len(), 3, "{status}");
    }
}

#[test]
fn endpoints_resolve_as_in_the_aws_cli() {
    let config = "[profile plain]\nendpoint_url = http://general\ns3 =\n  endpoint_url = http://nested\nregion = r\n\
        [profile own]\nendpoint_url = http://general\nservices = storage\n[profile lost]\nservices = none\n\
        [services storage]\nsts =\n  endpoint_url = http://sts\n\ns3 = \n\tendpoint_url = http://s3";
    let utf16 = format!("\u{feff}{config}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [config.into(), format!("\u{feff}{}", config.replace('\n', " \r\n")).into_bytes(), utf16] {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        let resolve = |text: &str| {
            let mut variables = variables(&format!("AWS_CONFIG_FILE={} {text}", file.path().display()));
            profile::apply(&mut variables)?;
            let s3 = variables.get("AWS_ENDPOINT_URL_S3").or(variables.get("AWS_ENDPOINT_URL"));
            let hosts = [s3, variables.get("AWS_ENDPOINT_URL_STS")];
            Ok::<_, String>(hosts.map(|url| url.map_or("aws", |url| &url["http://".len()..])).join(" "))
        };
        for (text, expected) in [
            ("AWS_PROFILE=plain", "general general"),
            ("AWS_PROFILE=own", "s3 sts"),
            ("AWS_PROFILE=own AWS_ENDPOINT_URL=http://all", "all all"),
            ("AWS_PROFILE=own AWS_ENDPOINT_URL_S3=http://variable", "variable sts"),
            ("AWS_PROFILE=own AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=true", "aws aws"),
        ] {
            assert_eq!(resolve(text).unwrap(), expected, "{text}");
        }
        assert!(resolve("AWS_PROFILE=lost").unwrap_err().contains("[services none]"));
    }
}

#[test]
fn profiles_are_read_as_the_aws_cli_reads_them() {
    let [config, credentials] = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
    let settings = "[DEFAULT]\nregion: inherited\n[profile 'p']\nca_bundle = /My Certs/ca.pem # ours\n\
        aws_session_token = old\n[p]\nregion = stray\n[profile empty]\n[profile role]\nrole_arn: r";
    std::fs::write(&config, settings).unwrap();
    std::fs::write(&credentials, "[p]\raws_access_key_id: id\raws_secret_access_key=a:b").unwrap();
    let files = format!(
        "AWS_CONFIG_FILE={} AWS_SHARED_CREDENTIALS_FILE={}",
        config.path().display(),
        credentials.path().display()
    );
    let mut resolved = variables(&format!("{files} AWS_PROFILE=p"));
    let keys = run(profile::apply(&mut resolved).unwrap().unwrap().get_credential()).unwrap();
    assert_eq!((&*keys.key_id, &*keys.secret_key, &keys.token), ("id", "a:b", &None));
    assert_eq!([&resolved["AWS_REGION"], &resolved["AWS_CA_BUNDLE"]], ["inherited", "/My Certs/ca.pem"]);

    let apply = |name: &str| profile::apply(&mut variables(&format!("{files} AWS_PROFILE={name}")));
    assert!(apply("empty").unwrap().is_none());
    assert!(apply("role").unwrap_err().contains("role_arn"));
    std::fs::write(&credentials, "[\0p\0]\0").unwrap();
    assert!(apply("p").unwrap_err().contains("UTF-16"));
    assert!(open(&Mock::bucket(), &format!("{KEYS} AWS_ENDPOINT_URL_DYNAMODB=localhost:8000")).is_ok());
}
