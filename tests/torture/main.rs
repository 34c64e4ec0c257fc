//! Random kills, stops and cuts on three masters and one group of three, with sixteen clients, for as long as
//! `TORTURE_MINUTES` says: `make torture`. What was told to every client must fit into one order of events for each
//! key, nothing that was acknowledged may be lost, no node may end by itself, and once the trouble stops everything
//! goes on.

#[path = "../common/mod.rs"]
mod common;
mod trouble;

use common::workload::{Workload, WorkloadConfig};
use common::{Fleet, Rng};
use std::path::Path;
use std::time::{Duration, Instant};
use trouble::Trouble;

const MINUTES: f64 = 15.0;
/// Trouble stops so often, and everything must go on.
const BREATH: Duration = Duration::from_secs(60);

#[test]
#[ignore = "takes TORTURE_MINUTES (15): make torture"]
fn nothing_is_lost_and_nothing_is_stale() {
    let minutes: f64 = match std::env::var("TORTURE_MINUTES") {
        Ok(text) => text.parse().expect("TORTURE_MINUTES is a number"),
        Err(_) => MINUTES,
    };
    let end = Instant::now() + Duration::from_secs_f64(60.0 * minutes);
    let mut fleet = Fleet::with_proxies(3, 3);
    let habits = WorkloadConfig {
        clients: 16,
        request_id_percent: 70,
        timeout: Duration::from_secs(4),
        max_delay_ms: 20,
    };
    let clients = Workload::start(&fleet.ports(), habits);
    clients.wait_for_progress(200);
    let mut trouble = Trouble::new(Rng::from_env());
    let mut breath = Instant::now() + BREATH;
    while Instant::now() < end {
        trouble.go_on(&mut fleet);
        if Instant::now() > breath {
            recover(&mut trouble, &mut fleet, &clients);
            breath = Instant::now() + BREATH;
        }
    }
    recover(&mut trouble, &mut fleet, &clients);
    clients.finish_and_check(&fleet.ports());
    fleet.assert_running();
}

/// Everything is made whole; everybody catches up and serves.
fn recover(trouble: &mut Trouble, fleet: &mut Fleet, clients: &Workload) {
    trouble.stop(fleet);
    fleet.wait_for_catch_up();
    fleet.wait_for_writes(&fleet.ports());
    clients.wait_for_progress(100);
    let (writes, reads) = (clients.writes(), clients.reads());
    println!("{writes} writes and {reads} reads so far; trouble: {:?}", trouble.counts);
}

/// The judge must be able to see: each of these histories is wrong in one way.
#[test]
fn what_no_order_explains_is_seen() {
    use common::history::{Condition, Event, History, Request, Response};
    let event = |client: usize, ask: Request, told: Response, invoked: u64| Event {
        key: "cat".into(),
        client,
        request: ask,
        response: told,
        invoked,
        returned: invoked + 10,
        port: 1,
        attempts: 1,
    };
    let put = |stamp: u64, told: Response, invoked: u64| {
        event(1, Request::Put(stamp, Condition::Always), told, invoked)
    };
    let get =
        |found: Option<(u64, u64)>, invoked: u64| event(2, Request::Get, Response::Found(found), invoked);
    let check = |events: Vec<Event>| {
        let history = History::default();
        history.add(events);
        history.check(&Path::new(env!("CARGO_TARGET_TMPDIR")).join("history-of-the-judge.txt"));
    };
    let two = || vec![put(1, Response::Created(1), 0), put(2, Response::Replaced(2), 20)];
    for (what, more) in [
        ("a stale read", vec![get(Some((1, 1)), 40)]),
        ("a lost write", vec![get(None, 40)]),
        ("a write that was done twice", vec![get(Some((2, 2)), 40), get(Some((1, 3)), 60)]),
        (
            "a condition that did not hold",
            vec![event(3, Request::Put(3, Condition::Equals(1)), Response::Replaced(3), 40)],
        ),
        ("versions that go back", vec![put(3, Response::Replaced(1), 40)]),
    ] {
        let all = [two(), more].concat();
        assert!(std::panic::catch_unwind(|| check(all)).is_err(), "{what} is not seen");
    }
    // What may have been done may be done late.
    check(vec![
        put(1, Response::Unknown, 0),
        get(None, 20),
        put(2, Response::Created(5), 40),
        get(Some((1, 6)), 60),
    ]);
}
