use crate::replica::{Meta, Record, checksum};
use crate::server::body::Budget;
use crate::server::respond::{PIECE, found, hold, nothing, value};
use crate::server::route::Style;
use actix_web::body::{BodySize, BoxBody, MessageBody, SizedStream, to_bytes};
use actix_web::http::{Method, StatusCode};
use actix_web::test::TestRequest;
use actix_web::{HttpRequest, HttpResponse};
use bytes::Bytes;
use std::sync::Arc;

const DATE: &str = "Sun, 06 Nov 1994 08:49:37 GMT";

fn meta(bytes: &[u8]) -> Meta {
    Meta {
        version: 7,
        modified: 784_111_777_250,
        expires: None,
        checksum: checksum(bytes),
        content_type: "text/plain".into(),
        size: bytes.len() as u64,
        chunks: None,
        indirect: false,
    }
}

fn request(method: Method, headers: &[(&str, &str)]) -> HttpRequest {
    let request = TestRequest::with_uri("/kv/A").method(method);
    headers.iter().fold(request, |request, header| request.append_header(*header)).to_http_request()
}

fn answer(bytes: &[u8], method: Method, headers: &[(&str, &str)]) -> HttpResponse {
    let stored = Record::decode(crate::store::record::encode(&meta(bytes), bytes)).unwrap();
    found(Some(stored), b"A", &request(method, headers), Style::Resource)
}

fn header<'a>(response: &'a HttpResponse, name: &str) -> Option<&'a str> {
    response.headers().get(name).map(|value| value.to_str().unwrap())
}

async fn body(response: HttpResponse) -> Bytes {
    to_bytes(response.into_body()).await.unwrap()
}

#[tokio::test]
async fn every_answer_with_bytes_says_the_same_of_the_value() {
    let sum = format!("crc32={:08X}", checksum(b"0123456789"));
    for (range, status) in [("cats", 200), ("bytes=0-1", 206), ("bytes=0-1,5-6", 200), ("bytes=10-", 416)] {
        let response = answer(b"0123456789", Method::GET, &[("range", range)]);
        assert_eq!(response.status().as_u16(), status, "{range}");
        for (name, value) in [
            ("etag", "\"7\""),
            ("last-modified", DATE),
            ("catstore-checksum", sum.as_str()),
            ("accept-ranges", "bytes"),
        ] {
            assert_eq!(header(&response, name), Some(value), "{range}: {name}");
        }
    }
}

#[tokio::test]
async fn one_part_and_none() {
    let response = answer(b"0123456789", Method::GET, &[("range", "bytes=3-5"), ("if-range", DATE)]);
    assert_eq!(response.status(), StatusCode::PARTIAL_CONTENT);
    assert_eq!(header(&response, "content-range"), Some("bytes 3-5/10"));
    assert_eq!(header(&response, "content-type"), Some("text/plain"));
    assert_eq!(body(response).await, "345");
    let response = answer(b"0123456789", Method::GET, &[("range", "bytes=10-")]);
    assert_eq!(header(&response, "content-range"), Some("bytes */10"));
    assert_eq!(header(&response, "catstore-error"), Some("out_of_range"));
    assert_eq!(header(&response, "content-type"), Some("application/problem+json"));
    let response = answer(b"", Method::GET, &[]);
    assert_eq!((response.status(), body(response).await.len()), (StatusCode::OK, 0));
}

#[tokio::test]
async fn ranges_and_what_is_none() {
    for (range, part) in [
        ("bytes=0-4", "01234"),
        ("bytes=0-0", "0"),
        ("bytes=5-", "56789"),
        ("bytes=-3", "789"),
        ("bytes=-30", "0123456789"),
        ("bytes=9-18446744073709551615", "9"),
    ] {
        let response = answer(b"0123456789", Method::GET, &[("range", range)]);
        assert_eq!(response.status(), StatusCode::PARTIAL_CONTENT, "{range}");
        assert_eq!(body(response).await, part, "{range}");
    }
    for range in
        ["", "bytes", "bytes=", "bytes=-", "bytes=4-2", "bytes=a-b", "bytes=1", "bytes=1-2-3", "lines=0-1"]
    {
        assert_eq!(
            answer(b"0123456789", Method::GET, &[("range", range)]).status(),
            StatusCode::OK,
            "{range}"
        );
    }
    for range in ["bytes=10-", "bytes=10-12", "bytes=-0"] {
        let status = answer(b"0123456789", Method::GET, &[("range", range)]).status();
        assert_eq!(status, StatusCode::RANGE_NOT_SATISFIABLE, "{range}");
    }
    assert_eq!(answer(b"", Method::GET, &[("range", "bytes=-1")]).status(), StatusCode::OK);
    for (validator, status) in [
        ("\"7\"", 206),
        (DATE, 206),
        ("\"8\"", 200),
        ("W/\"7\"", 200),
        ("Sun, 06 Nov 1994 08:49:38 GMT", 200),
    ] {
        let headers = [("range", "bytes=0-1"), ("if-range", validator)];
        assert_eq!(answer(b"0123456789", Method::GET, &headers).status().as_u16(), status, "{validator}");
    }
}

fn long(size: usize) -> HttpResponse {
    HttpResponse::with_body(StatusCode::OK, BoxBody::new(Bytes::from(vec![7; size])))
}

#[tokio::test]
async fn a_large_answer_comes_in_pieces_and_gives_its_share_back() {
    let budget = Arc::new(Budget::default());
    let size = (64 << 10) * 3 + 1;
    let response = hold(long(size), &budget, false);
    assert_eq!(budget.held(), size);
    let mut body = Box::pin(response.into_body());
    let mut pieces = Vec::new();
    while let Some(piece) = std::future::poll_fn(|context| body.as_mut().poll_next(context)).await {
        pieces.push(piece.unwrap().len());
    }
    assert_eq!(pieces, [PIECE; 6].into_iter().chain([1]).collect::<Vec<_>>());
    drop(body);
    assert_eq!(budget.held(), 0);
    let stream = BoxBody::new(SizedStream::new(1 << 40, nothing()));
    let response = hold(HttpResponse::with_body(StatusCode::OK, stream), &budget, false);
    assert_eq!((response.body().size(), budget.held()), (BodySize::Sized(1 << 40), 0));
}

#[test]
fn what_does_not_fit_is_refused_and_small_answers_are_free() {
    let budget = Arc::new(Budget::default());
    let held: Vec<_> = (0..100)
        .map(|_| hold(long(8 << 20), &budget, false))
        .take_while(|response| response.status() == StatusCode::OK)
        .collect();
    assert!((1..100).contains(&held.len()));
    assert_eq!(hold(long(8 << 20), &budget, false).status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(hold(long(100), &budget, false).status(), StatusCode::OK);
    // What was written was written, however full this node is; its answer takes its share all the same.
    let before = budget.held();
    let written = hold(long(8 << 20), &budget, true);
    assert_eq!((written.status(), budget.held()), (StatusCode::OK, before + (8 << 20)));
    drop((held, written));
    assert_eq!(budget.held(), 0);
}

#[tokio::test]
async fn conditions_come_before_ranges() {
    for range in ["bytes=0-1", "bytes=0-1,5-6", "bytes=10-"] {
        let unchanged = [("range", range), ("if-none-match", "\"7\"")];
        let response = answer(b"0123456789", Method::GET, &unchanged);
        assert_eq!(response.status(), StatusCode::NOT_MODIFIED);
        assert_eq!((header(&response, "content-range"), header(&response, "etag")), (None, Some("\"7\"")));
        assert!(body(response).await.is_empty());
        let response = answer(b"0123456789", Method::GET, &[("range", range), ("if-match", "\"8\"")]);
        assert_eq!(response.status(), StatusCode::PRECONDITION_FAILED);
        assert_eq!(header(&response, "content-range"), None);
        let response = answer(b"0123456789", Method::GET, &[("range", range), ("if-range", "W/\"7\"")]);
        assert_eq!((response.status(), body(response).await.len()), (StatusCode::OK, 10));
    }
}

#[test]
fn bytes_are_asked_for_only_if_they_are_sent() {
    let answer = |method, headers: &[(&str, &str)]| {
        let mut asked = None;
        let response = value(&meta(b"0123456789"), &request(method, headers), Style::Resource, |range| {
            asked = Some(range);
            BoxBody::new(())
        });
        (response, asked)
    };
    let (response, asked) = answer(Method::HEAD, &[("range", "bytes=0-1")]);
    assert_eq!((response.status(), asked), (StatusCode::OK, None));
    assert_eq!(response.body().size(), BodySize::Sized(10));
    assert_eq!(header(&response, "content-range"), None);
    assert_eq!(answer(Method::GET, &[("if-none-match", "\"7\"")]).1, None);
    assert_eq!(answer(Method::GET, &[("if-match", "\"8\"")]).1, None);
    assert_eq!(answer(Method::GET, &[("range", "bytes=10-")]).1, None);
    let (_, asked) = answer(Method::GET, &[("range", "bytes=2-3")]);
    assert_eq!(asked, Some(2..4));
    let (_, asked) = answer(Method::GET, &[]);
    assert_eq!(asked, Some(0..10));
}
