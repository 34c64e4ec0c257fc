//! Nodes of other clusters, what is no node at all, and nodes that do not know their cluster yet.

use super::{
    ETAG_HEADER, MockAction, MockNode, client, cluster_header, master_with_worker, problem_response, put,
    respond, single_node_cluster,
};
use crate::error::ErrorCode;

#[test]
fn requests_name_their_cluster_once_it_is_known() {
    let node = single_node_cluster(|_| respond("200 OK", ETAG_HEADER, ""));
    let client = client(&node.address);
    assert!(put(&client).is_ok() && client.verification_status(0).is_err());
    let seen = node.seen.lock();
    let named: Vec<_> = seen.iter().map(|request| (request.line.as_str(), cluster_header(request))).collect();
    let c = || Some("c".to_owned());
    assert_eq!(
        named,
        [("GET /cluster HTTP/1.1", None), ("PUT /kv/A HTTP/1.1", c()), ("GET /verify/0 HTTP/1.1", c())]
    );
}

#[test]
fn a_write_that_something_else_took_is_of_unknown_outcome() {
    let MockAction::Respond(plain) = respond("201 Created", ETAG_HEADER, "") else { unreachable!() };
    let foreign = format!("{ETAG_HEADER}Catstore-Cluster: d\r\n");
    let acts = [
        MockNode::start(move |_| MockAction::RespondAsForeignNode(plain.clone())),
        MockNode::start(move |_| respond("201 Created", &foreign, "")),
    ];
    for owner in acts {
        let master = master_with_worker(&owner.address, |_| respond("201 Created", ETAG_HEADER, ""));
        assert_eq!(put(&client(&master.address)), Err(ErrorCode::UnknownOutcome));
        assert_eq!((owner.seen().len(), master.seen().len()), (1, 0), "the write is not repeated");
    }
}

#[test]
fn what_is_of_another_cluster_is_gone_around() {
    let facts = "ETag: \"9\"\r\n";
    let MockAction::Respond(plain) = respond("200 OK", facts, "wrong") else { unreachable!() };
    let foreign = "Catstore-Cluster: d\r\n";
    let read = format!("{facts}{foreign}");
    let owners = [
        MockNode::start(move |_| MockAction::RespondAsForeignNode(plain.clone())),
        MockNode::start(move |_| respond("200 OK", &read, "wrong")),
        MockNode::start(move |_| problem_response("404 Not Found", ErrorCode::NotFound, foreign)),
        MockNode::start(move |_| problem_response("401 Unauthorized", ErrorCode::Unauthorized, foreign)),
        MockNode::start(move |_| problem_response("503 Service Unavailable", ErrorCode::Moved, foreign)),
    ];
    for (number, owner) in owners.iter().enumerate() {
        let master = master_with_worker(&owner.address, |_| respond("200 OK", "ETag: \"3\"\r\n", "happy"));
        let client = client(&master.address);
        assert_eq!(client.get("A").unwrap().map(|value| value.bytes), Some(b"happy".to_vec()), "{number}");
        if number >= 2 {
            assert!(put(&client).is_ok(), "{number}: a refusal changed nothing");
        }
        let closed = client.close_worker(0).map_err(|error| error.code());
        let expected = if number < 2 { Err(ErrorCode::UnknownOutcome) } else { Ok(()) };
        assert_eq!(closed, expected, "{number}: where nothing was done, the master sends it on");
    }
}

#[test]
fn a_node_that_starts_is_waited_for() {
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
    assert_eq!(node.seen().len(), 2);
}
