//! Failover within a group whose members are unresponsive, leaderless or lagging.

use super::{
    ETAG_HEADER, MockAction, MockNode, RecordedRequest, assert_same_request, client, download_to,
    first_n_then, problem_response, put, respond, view, view_response,
};
use crate::ResumePoint;
use crate::api::MemberView;
use crate::api::slots::SlotTable;
use crate::error::ErrorCode;
use parking_lot::Mutex;
use std::net::TcpListener;
use std::sync::Arc;

type Handler = Box<dyn FnMut(&RecordedRequest) -> MockAction + Send>;

/// Starts a group of three members that all report the first one as the leader.
fn start_group(mut handlers: [Handler; 3]) -> [MockNode; 3] {
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = listeners.each_ref().map(|listener| listener.local_addr().unwrap().to_string());
    let mut view = view("c", &[], &[&addresses[0]]);
    for (index, address) in (1..).zip(&addresses[1..]) {
        let member = MemberView {
            index,
            address: address.clone(),
            voter: true,
            alive: None,
            vote_eligible: true,
            ..MemberView::default()
        };
        view.groups[0].members.push(member);
    }
    let mut handlers = handlers
        .each_mut()
        .map(|handler| std::mem::replace(handler, Box::new(|_| MockAction::Disconnect)))
        .into_iter();
    let mut addresses = addresses.into_iter();
    listeners.map(|listener| {
        let view = view.clone();
        let mut handler = handlers.next().unwrap();
        MockNode::with_listener(listener, addresses.next().unwrap(), move |request| {
            if request.line.starts_with("GET /cluster") { view_response(&view) } else { handler(request) }
        })
    })
}

#[test]
fn write_fails_over_from_an_unresponsive_leader() {
    let stored = |_: &RecordedRequest| respond("200 OK", ETAG_HEADER, "");
    let members =
        start_group([Box::new(|_| MockAction::Hang), Box::new(stored), Box::new(|_| MockAction::Disconnect)]);
    let client = client(&members[1].address);
    assert!(put(&client).is_ok());
    assert_same_request(&[members[0].requests(), members[1].requests()].concat());
    assert!(put(&client).is_ok());
    let counts = members.each_ref().map(|member| member.requests().len());
    assert_eq!(counts, [1, 2, 0], "the unresponsive leader must not be tried first again");
}

#[test]
fn write_is_retried_until_a_leader_is_elected() {
    let no_quorum = || problem_response("503 Service Unavailable", ErrorCode::NoQuorum, "Retry-After: 1\r\n");
    let members = start_group([
        Box::new(|_| MockAction::Disconnect),
        Box::new(move |_| no_quorum()),
        Box::new(first_n_then(2, no_quorum, || respond("201 Created", ETAG_HEADER, ""))),
    ]);
    assert!(put(&client(&members[1].address)).is_ok());
    assert_same_request(&members.each_ref().map(MockNode::requests).concat());
    let counts = members.each_ref().map(|member| member.requests().len());
    assert_eq!(counts[2], 3, "{counts:?}");
}

#[test]
fn read_fails_over_to_other_members() {
    let healthy = |_: &RecordedRequest| respond("200 OK", "ETag: \"3\"\r\n", "happy");
    let no_quorum =
        |_: &RecordedRequest| problem_response("503 Service Unavailable", ErrorCode::NoQuorum, "");
    let members = start_group([Box::new(|_| MockAction::Hang), Box::new(no_quorum), Box::new(healthy)]);
    let value = client(&members[1].address).get("A").unwrap().unwrap();
    assert_eq!(value.bytes, b"happy");
    assert_eq!(members.each_ref().map(|member| member.requests().len()), [1, 1, 1]);
}

#[test]
fn stale_read_uses_the_first_available_member() {
    let lagging =
        |_: &RecordedRequest| respond("200 OK", "ETag: \"3\"\r\nCatstore-Applied-Lag: 120\r\n", "happy");
    let closed = |_: &RecordedRequest| problem_response("503 Service Unavailable", ErrorCode::Closed, "");
    let members = start_group([Box::new(|_| MockAction::Disconnect), Box::new(lagging), Box::new(closed)]);
    for (seed, expected) in [(1, [0, 1, 0]), (2, [0, 2, 1])] {
        let mut bytes = Vec::new();
        let client = client(&members[seed].address);
        let metadata = download_to(&client, true, ResumePoint::default(), &mut bytes).unwrap().unwrap();
        assert_eq!((bytes.as_slice(), metadata.replica_lag.as_deref()), (b"happy".as_slice(), Some("120")));
        assert_eq!(members.each_ref().map(|member| member.requests().len()), expected);
    }
    assert!(
        members[1].requests().iter().all(|request| request.line.starts_with("GET /kv/A?consistency=stale "))
    );
}

#[test]
fn newer_epoch_triggers_a_topology_refresh() {
    let current = Arc::new(Mutex::new((view("c", &[], &[]), 0)));
    let new_owner = MockNode::start(|_| respond("201 Created", ETAG_HEADER, ""));
    let shared = current.clone();
    let old_owner = MockNode::start(move |request| {
        let mut current = shared.lock();
        if request.line.starts_with("GET /cluster") {
            current.1 += 1;
            return view_response(&current.0);
        }
        respond("201 Created", &format!("{ETAG_HEADER}Catstore-Epoch: {}\r\n", current.0.epoch), "")
    });
    let before = view("c", &[], &[&old_owner.address, &new_owner.address]);
    current.lock().0 = before.clone();
    let client = client(&old_owner.address);
    assert!(put(&client).is_ok() && put(&client).is_ok());
    assert_eq!((old_owner.requests().len(), new_owner.requests().len(), current.lock().1), (2, 0, 1));
    let mut after = before;
    after.epoch = 2;
    after.slots = SlotTable::with_single_owner(1);
    current.lock().0 = after;
    for _ in 0..3 {
        assert!(put(&client).is_ok());
    }
    assert_eq!((old_owner.requests().len(), new_owner.requests().len(), current.lock().1), (3, 2, 2));
}
