//! Groups of several members, some of which do not answer, know no leader, or are behind.

use super::{
    ETAG_HEADER, MockAction, MockNode, RecordedRequest, assert_same_request, client, download_to,
    first_n_then, problem_response, put, respond, view, view_response,
};
use crate::client::ResumePoint;
use crate::cluster::slots::SlotTable;
use crate::cluster::view::MemberView;
use crate::error::ErrorCode;
use parking_lot::Mutex;
use std::net::TcpListener;
use std::sync::Arc;

type Script = Box<dyn FnMut(&RecordedRequest) -> MockAction + Send>;

/// A group of three, the first of which leads, as the members themselves show it.
fn three(mut acts: [Script; 3]) -> [MockNode; 3] {
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = listeners.each_ref().map(|listener| listener.local_addr().unwrap().to_string());
    let mut view = view("c", &[], &[&addresses[0]]);
    for (index, address) in (1..).zip(&addresses[1..]) {
        let member = MemberView {
            index,
            address: address.clone(),
            voter: true,
            vote_eligible: true,
            data: "/d".into(),
        };
        view.groups[0].members.push(member);
    }
    let mut acts =
        acts.each_mut().map(|act| std::mem::replace(act, Box::new(|_| MockAction::Disconnect))).into_iter();
    let mut addresses = addresses.into_iter();
    listeners.map(|listener| {
        let (view, mut act) = (view.clone(), acts.next().unwrap());
        MockNode::with_listener(listener, addresses.next().unwrap(), move |request| {
            if request.line.starts_with("GET /cluster") { view_response(&view) } else { act(request) }
        })
    })
}

#[test]
fn another_member_answers_what_the_leader_does_not() {
    let stored = |_: &RecordedRequest| respond("200 OK", ETAG_HEADER, "");
    let members =
        three([Box::new(|_| MockAction::Hang), Box::new(stored), Box::new(|_| MockAction::Disconnect)]);
    let client = client(&members[1].address);
    assert!(put(&client).is_ok());
    assert_same_request(&[members[0].seen(), members[1].seen()].concat());
    assert!(put(&client).is_ok());
    let counts = members.each_ref().map(|member| member.seen().len());
    assert_eq!(counts, [1, 2, 0], "who was silent is not asked first again");
}

#[test]
fn a_member_without_a_leader_is_gone_around_until_one_leads() {
    let none = || problem_response("503 Service Unavailable", ErrorCode::NoQuorum, "Retry-After: 1\r\n");
    let members = three([
        Box::new(|_| MockAction::Disconnect),
        Box::new(move |_| none()),
        Box::new(first_n_then(2, none, || respond("201 Created", ETAG_HEADER, ""))),
    ]);
    assert!(put(&client(&members[1].address)).is_ok());
    assert_same_request(&members.each_ref().map(MockNode::seen).concat());
    let counts = members.each_ref().map(|member| member.seen().len());
    assert_eq!(counts[2], 3, "{counts:?}");
}

#[test]
fn a_read_goes_to_other_members_at_once() {
    let happy = |_: &RecordedRequest| respond("200 OK", "ETag: \"3\"\r\n", "happy");
    let none = |_: &RecordedRequest| problem_response("503 Service Unavailable", ErrorCode::NoQuorum, "");
    let members = three([Box::new(|_| MockAction::Hang), Box::new(none), Box::new(happy)]);
    let value = client(&members[1].address).get("A").unwrap().unwrap();
    assert_eq!(value.bytes, b"happy");
    assert_eq!(members.each_ref().map(|member| member.seen().len()), [1, 1, 1]);
}

#[test]
fn a_stale_read_takes_the_first_member_that_answers() {
    let behind =
        |_: &RecordedRequest| respond("200 OK", "ETag: \"3\"\r\nCatstore-Applied-Lag: 120\r\n", "happy");
    let closed = |_: &RecordedRequest| problem_response("503 Service Unavailable", ErrorCode::Closed, "");
    let members = three([Box::new(|_| MockAction::Disconnect), Box::new(behind), Box::new(closed)]);
    for (seed, expected) in [(1, [0, 1, 0]), (2, [0, 2, 1])] {
        let mut bytes = Vec::new();
        let client = client(&members[seed].address);
        let info = download_to(&client, true, ResumePoint::default(), &mut bytes).unwrap().unwrap();
        assert_eq!((bytes.as_slice(), info.replica_lag.as_deref()), (b"happy".as_slice(), Some("120")));
        assert_eq!(members.each_ref().map(|member| member.seen().len()), expected);
    }
    assert!(members[1].seen().iter().all(|seen| seen.line.starts_with("GET /kv/A?consistency=stale ")));
}

#[test]
fn an_answer_that_names_newer_routes_makes_the_client_ask_for_them() {
    let current = Arc::new(Mutex::new((view("c", &[], &[]), 0)));
    let two = MockNode::start(|_| respond("201 Created", ETAG_HEADER, ""));
    let told = current.clone();
    let one = MockNode::start(move |request| {
        let mut current = told.lock();
        if request.line.starts_with("GET /cluster") {
            current.1 += 1;
            return view_response(&current.0);
        }
        respond("201 Created", &format!("{ETAG_HEADER}Catstore-Epoch: {}\r\n", current.0.epoch), "")
    });
    let before = view("c", &[], &[&one.address, &two.address]);
    current.lock().0 = before.clone();
    let client = client(&one.address);
    assert!(put(&client).is_ok() && put(&client).is_ok());
    assert_eq!((one.seen().len(), two.seen().len(), current.lock().1), (2, 0, 1));
    let mut after = before;
    (after.epoch, after.slots) = (2, SlotTable::with_single_owner(1));
    current.lock().0 = after;
    for _ in 0..3 {
        assert!(put(&client).is_ok());
    }
    assert_eq!((one.seen().len(), two.seen().len(), current.lock().1), (3, 2, 2));
}
