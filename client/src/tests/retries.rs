//! Retries of writes: request IDs and unknown outcomes.

use super::{
    ETAG_HEADER, MockAction, assert_same_request, client, first_n_then, problem_response, put,
    request_id_header, respond, short_timeout_client, single_node_cluster,
};
use crate::api::{BatchBody, BatchOp, JsonBytes};
use crate::error::ErrorCode;
use crate::{Client, PutResponse};

#[test]
fn interrupted_write_is_retried_with_the_same_id() {
    let unknown = || problem_response("504 Gateway Timeout", ErrorCode::UnknownOutcome, "");
    let proxy = || respond("502 Bad Gateway", "", "<html>");
    let failures: [fn() -> MockAction; 3] = [|| MockAction::Disconnect, unknown, proxy];
    for first in failures {
        let node = single_node_cluster(first_n_then(2, first, || respond("201 Created", ETAG_HEADER, "")));
        let client = client(&node.address);
        assert_eq!(put(&client), Ok(PutResponse { version: 7, created: true }));
        let requests = node.requests();
        assert_eq!((requests.len(), requests[0].body.as_slice()), (3, b"happy".as_slice()));
        let id = assert_same_request(&requests);
        let session = id.strip_suffix(":1").expect("the first request of a session");
        assert!(put(&client).is_ok());
        assert_eq!(request_id_header(&node.requests()[3]), Some(format!("{session}:2")));
    }
}

#[test]
fn all_writes_carry_an_id_and_retry_until_the_deadline() {
    let body = BatchBody { ops: vec![BatchOp::Delete { key: JsonBytes(b"A".to_vec()) }] };
    let writes: [&dyn Fn(&Client) -> ErrorCode; 4] = [
        &|client| put(client).unwrap_err(),
        &|client| client.delete("A").unwrap_err().code(),
        &|client| client.batch(&body).unwrap_err().code(),
        &|client| client.clear_group(0).unwrap_err().code(),
    ];
    for write in writes {
        let node = single_node_cluster(|_| MockAction::Disconnect);
        assert_eq!(write(&short_timeout_client(&node.address)), ErrorCode::UnknownOutcome);
        let requests = node.requests();
        assert_same_request(&requests);
        assert!(requests.len() > 2, "{requests:?}");
    }
}

#[test]
fn writes_without_an_id_are_not_retried() {
    let node = single_node_cluster(|_| MockAction::Disconnect);
    let client = client(&node.address);
    let codes = [client.close_worker(0).unwrap_err().code(), client.open_worker(0).unwrap_err().code()];
    assert_eq!(codes, [ErrorCode::UnknownOutcome; 2]);
    let requests = node.requests();
    assert_eq!(requests.iter().filter_map(request_id_header).count(), 0);
    let lines: Vec<&str> = requests.iter().map(|request| request.line.as_str()).collect();
    assert_eq!(lines, ["POST /close/0 HTTP/1.1", "POST /worker/0 HTTP/1.1"]);
}

#[test]
fn later_rejection_does_not_resolve_an_unknown_outcome() {
    for (status, code) in [
        ("503 Service Unavailable", ErrorCode::NoQuorum),
        ("503 Service Unavailable", ErrorCode::Closed),
        ("507 Insufficient Storage", ErrorCode::DiskFull),
        ("413 Payload Too Large", ErrorCode::ValueTooLarge),
        ("409 Conflict", ErrorCode::Conflict),
        ("401 Unauthorized", ErrorCode::Unauthorized),
    ] {
        let node = single_node_cluster(first_n_then(
            1,
            || MockAction::Disconnect,
            move || problem_response(status, code, ""),
        ));
        let error = short_timeout_client(&node.address).put("A", "happy").unwrap_err();
        assert_eq!(error.code(), ErrorCode::UnknownOutcome, "{code:?}: {error}");
        let last = format!(
            "last attempt: mock {}; check whether the write was applied before retrying",
            code.as_str()
        );
        assert!(error.to_string().ends_with(&last), "{error}");
        assert_same_request(&node.requests());
    }
}

#[test]
fn state_machine_reply_resolves_an_unknown_outcome() {
    let condition = || problem_response("412 Precondition Failed", ErrorCode::ConditionFailed, "");
    let node = single_node_cluster(first_n_then(1, || MockAction::Disconnect, condition));
    assert_eq!(put(&client(&node.address)), Err(ErrorCode::ConditionFailed));
    let absent = || problem_response("404 Not Found", ErrorCode::NotFound, "");
    let node = single_node_cluster(first_n_then(1, || MockAction::Disconnect, absent));
    assert!(!client(&node.address).delete("A").unwrap());
    // For `clear_group`, a 404 only means that the node does not know the group. It does not come from the state
    // machine, so the outcome of the earlier attempt remains unknown.
    let node = single_node_cluster(first_n_then(1, || MockAction::Disconnect, absent));
    assert_eq!(
        short_timeout_client(&node.address).clear_group(0).unwrap_err().code(),
        ErrorCode::UnknownOutcome
    );
}
