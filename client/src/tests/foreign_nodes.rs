//! Responses from other clusters, from servers that are not catstore, and from nodes that are still starting.

use super::{
    ETAG_HEADER, MockAction, MockNode, client, cluster_header, master_with_worker, problem_response, put,
    respond, single_node_cluster,
};
use crate::error::ErrorCode;

#[test]
fn requests_carry_the_cluster_id_once_known() {
    let node = single_node_cluster(|_| respond("200 OK", ETAG_HEADER, ""));
    let client = client(&node.address);
    assert!(put(&client).is_ok() && client.verification_status(0).is_err());
    let requests = node.requests.lock();
    let cluster_ids: Vec<_> =
        requests.iter().map(|request| (request.line.as_str(), cluster_header(request))).collect();
    let known = || Some("c".to_owned());
    assert_eq!(
        cluster_ids,
        [
            ("GET /cluster HTTP/1.1", None),
            ("PUT /kv/A HTTP/1.1", known()),
            ("GET /verify/0 HTTP/1.1", known())
        ]
    );
}

#[test]
fn write_accepted_by_a_foreign_node_has_an_unknown_outcome() {
    let MockAction::Respond(plain) = respond("201 Created", ETAG_HEADER, "") else { unreachable!() };
    let foreign = format!("{ETAG_HEADER}Catstore-Cluster: d\r\n");
    let owners = [
        MockNode::start(move |_| MockAction::RespondAsForeignNode(plain.clone())),
        MockNode::start(move |_| respond("201 Created", &foreign, "")),
    ];
    for owner in owners {
        let master = master_with_worker(&owner.address, |_| respond("201 Created", ETAG_HEADER, ""));
        assert_eq!(put(&client(&master.address)), Err(ErrorCode::UnknownOutcome));
        assert_eq!(
            (owner.requests().len(), master.requests().len()),
            (1, 0),
            "the write must not be retried"
        );
    }
}

#[test]
fn foreign_nodes_are_bypassed() {
    let etag = "ETag: \"9\"\r\n";
    let MockAction::Respond(plain) = respond("200 OK", etag, "wrong") else { unreachable!() };
    let foreign = "Catstore-Cluster: d\r\n";
    let foreign_headers = format!("{etag}{foreign}");
    let owners = [
        MockNode::start(move |_| MockAction::RespondAsForeignNode(plain.clone())),
        MockNode::start(move |_| respond("200 OK", &foreign_headers, "wrong")),
        MockNode::start(move |_| problem_response("404 Not Found", ErrorCode::NotFound, foreign)),
        MockNode::start(move |_| problem_response("401 Unauthorized", ErrorCode::Unauthorized, foreign)),
        MockNode::start(move |_| problem_response("503 Service Unavailable", ErrorCode::Moved, foreign)),
    ];
    for (case, owner) in owners.iter().enumerate() {
        let master = master_with_worker(&owner.address, |_| respond("200 OK", "ETag: \"3\"\r\n", "happy"));
        let client = client(&master.address);
        assert_eq!(client.get("A").unwrap().map(|value| value.bytes), Some(b"happy".to_vec()), "{case}");
        if case >= 2 {
            assert!(put(&client).is_ok(), "{case}: a rejected write is safe to retry");
        }
        let closed = client.close_worker(0).map_err(|error| error.code());
        let expected = if case < 2 { Err(ErrorCode::UnknownOutcome) } else { Ok(()) };
        assert_eq!(closed, expected, "{case}: the master relays only requests that had no effect");
    }
}

#[test]
fn rejected_token_is_believed_only_from_a_known_node() {
    let MockAction::Respond(rejection) = problem_response("401 Unauthorized", ErrorCode::Unauthorized, "")
    else {
        unreachable!()
    };
    let reject = MockAction::RespondAsForeignNode;
    let for_owner = rejection.clone();
    let owner = MockNode::start(move |_| reject(for_owner.clone()));
    let master = master_with_worker(&owner.address, |_| respond("201 Created", ETAG_HEADER, ""));
    assert!(put(&client(&master.address)).is_ok());
    let master = master_with_worker(&owner.address, move |_| reject(rejection.clone()));
    assert_eq!(put(&client(&master.address)), Err(ErrorCode::Unauthorized));
}

#[test]
fn starting_node_is_retried() {
    let MockAction::Respond(starting) = problem_response("503 Service Unavailable", ErrorCode::NoQuorum, "")
    else {
        unreachable!()
    };
    let mut count = 0;
    let node = single_node_cluster(move |_| {
        count += 1;
        if count == 1 {
            MockAction::RespondAsForeignNode(starting.clone())
        } else {
            respond("200 OK", ETAG_HEADER, "")
        }
    });
    assert!(put(&client(&node.address)).is_ok());
    assert_eq!(node.requests().len(), 2);
}
