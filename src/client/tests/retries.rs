//! Which writes are sent again, under which id, and what their errors say.

use super::{
    ETAG_HEADER, MockAction, assert_same_request, client, first_n_then, problem_response, put,
    request_id_header, respond, short_timeout_client, single_node_cluster,
};
use crate::client::{Client, PutResponse};
use crate::cluster::view::{BatchBody, BatchOp, JsonBytes};
use crate::error::ErrorCode;

#[test]
fn a_write_that_broke_after_it_was_sent_is_repeated_under_its_id() {
    let unknown = || problem_response("504 Gateway Timeout", ErrorCode::UnknownOutcome, "");
    let proxy = || respond("502 Bad Gateway", "", "<html>");
    let kinds: [fn() -> MockAction; 3] = [|| MockAction::Disconnect, unknown, proxy];
    for first in kinds {
        let node = single_node_cluster(first_n_then(2, first, || respond("201 Created", ETAG_HEADER, "")));
        let client = client(&node.address);
        assert_eq!(put(&client), Ok(PutResponse { version: 7, created: true }));
        let seen = node.seen();
        assert_eq!((seen.len(), seen[0].body.as_slice()), (3, b"happy".as_slice()));
        let id = assert_same_request(&seen);
        let session = id.strip_suffix(":1").expect("the first request of a session");
        assert!(put(&client).is_ok());
        assert_eq!(request_id_header(&node.seen()[3]), Some(format!("{session}:2")));
    }
}

#[test]
fn every_kind_of_write_carries_an_id_and_goes_on_until_its_deadline() {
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
        let seen = node.seen();
        assert_same_request(&seen);
        assert!(seen.len() > 2, "{seen:?}");
    }
}

#[test]
fn what_carries_no_id_is_attempted_once() {
    let node = single_node_cluster(|_| MockAction::Disconnect);
    let client = client(&node.address);
    let kinds = [client.close_worker(0).unwrap_err().code(), client.open_worker(0).unwrap_err().code()];
    assert_eq!(kinds, [ErrorCode::UnknownOutcome; 2]);
    let seen = node.seen();
    assert_eq!(seen.iter().filter_map(request_id_header).count(), 0);
    let lines: Vec<&str> = seen.iter().map(|request| request.line.as_str()).collect();
    assert_eq!(lines, ["POST /close/0 HTTP/1.1", "POST /worker/0 HTTP/1.1"]);
}

#[test]
fn a_refusal_after_an_unknown_attempt_says_nothing_of_that_attempt() {
    for (status, kind) in [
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
            move || problem_response(status, kind, ""),
        ));
        let error = short_timeout_client(&node.address).put("A", "happy").unwrap_err();
        assert_eq!(error.code(), ErrorCode::UnknownOutcome, "{kind:?}: {error}");
        let last = format!("the last time: said {}; read it back before you write again", kind.as_str());
        assert!(error.to_string().ends_with(&last), "{error}");
        assert_same_request(&node.seen());
    }
}

#[test]
fn what_the_machine_says_after_an_unknown_attempt_is_the_truth() {
    let condition = || problem_response("412 Precondition Failed", ErrorCode::ConditionFailed, "");
    let node = single_node_cluster(first_n_then(1, || MockAction::Disconnect, condition));
    assert_eq!(put(&client(&node.address)), Err(ErrorCode::ConditionFailed));
    let absent = || problem_response("404 Not Found", ErrorCode::NotFound, "");
    let node = single_node_cluster(first_n_then(1, || MockAction::Disconnect, absent));
    assert!(!client(&node.address).delete("A").unwrap());
    // To a clear a 404 says that a node knows no such group: that is not the machine.
    let node = single_node_cluster(first_n_then(1, || MockAction::Disconnect, absent));
    assert_eq!(
        short_timeout_client(&node.address).clear_group(0).unwrap_err().code(),
        ErrorCode::UnknownOutcome
    );
}
