use super::*;
use crate::api::slots::database_slots;
use crate::api::{ClusterView, GroupView, MemberView, SlotSet, SlotSpan};
use crate::kv::receipts::encode_result;
use crate::kv::{Command, Departure, Expected, Key, KeyCommand, Reply, StringCommand};
use crate::replica::Leader;
use crate::router::{Doubts, LocalMember, PeerHints, Sessions, WorkerIdentity};
use proptest::prelude::*;

const TIMEOUT: Duration = Duration::from_secs(9);
const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];

fn key(name: &str) -> Key {
    Key::new(0, name.to_owned().into())
}

fn get(name: &str) -> Transaction {
    Transaction::single(StringCommand::Get(key(name)))
}

fn increment(name: &str, by: i64) -> Transaction {
    Transaction::single(StringCommand::Increment { key: key(name), by })
}

fn delete(names: &[&str]) -> Transaction {
    Transaction::single(KeyCommand::Delete(names.iter().map(|name| key(name)).collect()))
}

fn get_many(names: &[&str]) -> Transaction {
    Transaction::single(StringCommand::GetMany(names.iter().map(|name| key(name)).collect()))
}

fn multi(transactions: impl IntoIterator<Item = Transaction>) -> Transaction {
    Transaction::atomic(transactions.into_iter().flat_map(|transaction| transaction.commands))
}

fn error(code: ErrorCode) -> Error {
    Error::new(code, "injected")
}

fn no_reply() -> AttemptResult {
    AttemptResult::NoReply(error(ErrorCode::Unreachable))
}

fn not_sent() -> AttemptResult {
    AttemptResult::NotSent(error(ErrorCode::Unreachable))
}

/// Replies to each command with its key's name, or with 1 for each deleted key.
fn echo(transaction: &Transaction) -> Result<Outcome> {
    let name = |key: &Key| Reply::Bytes(key.to_vec().into());
    let reply = |command: &Command| match command {
        Command::Resolve(_) => Reply::Bytes("".into()),
        Command::Key(KeyCommand::Delete(keys)) => Reply::Integer(keys.len() as i64),
        command => name(command.keys()[0]),
    };
    Ok(Outcome::Executed(transaction.commands.iter().map(reply).collect()))
}

fn executed_prefix(attempt: &Attempt, count: usize, stop: Option<Stop>) -> AttemptResult {
    let results = attempt.request.transactions.iter().take(count).map(echo).collect();
    AttemptResult::Executed { response: Response { results, stop, ..Response::default() }, leader: None }
}

fn executed(attempt: &Attempt) -> AttemptResult {
    executed_prefix(attempt, usize::MAX, None)
}

/// Returns the request that `attempt` asks about, if it resolves one.
fn resolved_id(attempt: &Attempt) -> Option<ReceiptId> {
    let [Command::Resolve(id)] = attempt.request.transactions[0].commands[..] else { return None };
    Some(id)
}

fn receipt(results: &[Result<Outcome>]) -> AttemptResult {
    let mut encoded = Vec::new();
    results.iter().for_each(|result| encode_result(result.as_ref(), &mut encoded).unwrap());
    let results = vec![Ok(Outcome::Executed([Reply::Bytes(encoded.into())].into()))];
    AttemptResult::Executed { response: Response { results, ..Response::default() }, leader: None }
}

/// Returns the response of the attempt's group, given that `owner` maps each key to the group that owns it.
fn executed_by_owner(attempt: &Attempt, owner: impl Fn(&Key) -> u32) -> AttemptResult {
    let mut transactions = attempt.request.transactions.iter().enumerate();
    let foreign = transactions.find_map(|(count, transaction)| {
        transaction.keys().find(|key| owner(key) != attempt.group).map(|key| (count, key))
    });
    let Some((count, key)) = foreign else { return executed(attempt) };
    // Only group 0, the owner according to the view, has migrated slots to other groups.
    let to = owner(key);
    let moved: Vec<&str> = NAMES.into_iter().filter(|name| owner(&self::key(name)) == to).collect();
    let departure = (attempt.group == 0).then(|| departure(1, slots_of(&moved), to));
    executed_prefix(attempt, count, Some(Stop::NotOwner { slot: key.slot(), departure }))
}

fn slots_of(names: &[&str]) -> SlotSet {
    SlotSet::from_spans(names.iter().map(|name| SlotSpan { first: key(name).slot(), last: key(name).slot() }))
}

fn departure(migration: u64, slots: SlotSet, to: u32) -> Box<Departure> {
    Box::new(Departure { migration, slots, to })
}

fn codes(results: &[Result<Outcome>]) -> Vec<Option<ErrorCode>> {
    results.iter().map(|result| result.as_ref().err().map(Error::code)).collect()
}

/// A node with groups 0 (workers 0, 1, 2) and 3 (worker 3) in its view, and a virtual clock.
struct TestNode {
    view: ClusterView,
    hints: PeerHints,
    sessions: Sessions,
    doubts: Doubts,
    leader_of_own_group: Option<Leader>,
    options: DispatchOptions,
    now: Duration,
    /// The members that the last run contacted, in order. The local one is worker 0.
    asked: Vec<u32>,
}

impl TestNode {
    /// Creates a node that acts as a master. Group 3 owns the slots of the keys in `in_group_3`.
    fn new(in_group_3: &[&str]) -> TestNode {
        let member = |index| {
            let address = format!("w{index}:1");
            MemberView { index, address, voter: true, vote_eligible: true, ..MemberView::default() }
        };
        let mut slots = SlotTable::with_single_owner(0);
        slots.assign(&slots_of(in_group_3), 3);
        let groups = vec![
            GroupView::new(0, Some(0), (0..3).map(member).collect()),
            GroupView::new(3, Some(3), vec![member(3)]),
        ];
        TestNode {
            view: ClusterView { groups, slots, ..ClusterView::default() },
            hints: PeerHints::default(),
            sessions: Sessions::new(1),
            doubts: Doubts::default(),
            leader_of_own_group: None,
            options: DispatchOptions::new(TIMEOUT),
            now: Duration::ZERO,
            asked: Vec::new(),
        }
    }

    fn poll(&self, dispatcher: &mut Dispatcher) -> Action {
        let identity = WorkerIdentity { index: 0, group: 0 };
        let local = self.leader_of_own_group.map(|leader| LocalMember {
            identity,
            leader,
            is_stuck: false,
            published: None,
        });
        dispatcher.poll(
            self.now,
            &Routes {
                view: &self.view,
                local,
                hints: &self.hints,
                sessions: &self.sessions,
                doubts: &self.doubts,
            },
        )
    }

    /// Runs a pipeline. `reply` is called with each attempt and the index of the member it is sent to. An attempt
    /// without a reply advances the clock by its timeout.
    fn run(
        &mut self,
        transactions: Vec<Transaction>,
        mut reply: impl FnMut(&Attempt, u32) -> AttemptResult,
    ) -> Vec<Result<Outcome>> {
        let count = transactions.len();
        let mut results = Vec::new();
        let mut dispatcher = Dispatcher::new(Caller::admin(), transactions, self.options);
        self.asked.clear();
        for _ in 0..100_000 {
            match self.poll(&mut dispatcher) {
                Action::Send(attempts) => {
                    let mut elapsed = Duration::ZERO;
                    for attempt in attempts {
                        assert!(matches!(self.poll(&mut dispatcher), Action::Wait));
                        let member =
                            if let Destination::Remote(index) = attempt.destination { index } else { 0 };
                        self.asked.push(member);
                        let result = reply(&attempt, member);
                        if matches!(result, AttemptResult::NoReply(_)) {
                            elapsed = elapsed.max(attempt.timeout.min(attempt.max_silence));
                        }
                        dispatcher.complete(attempt.id, result);
                    }
                    self.now += elapsed;
                }
                Action::Sleep(duration) => self.now += duration,
                Action::Deliver(portion) => results.extend(portion),
                Action::Wait => panic!("no attempt is outstanding"),
                Action::Done => {
                    assert_eq!((results.len(), dispatcher.buffered_bytes()), (count, 0));
                    return results;
                }
            }
        }
        panic!("the dispatcher did not finish");
    }
}

#[test]
fn unreachable_member_is_skipped_and_remembered() {
    let mut node = TestNode::new(&[]);
    let reply = |attempt: &Attempt, member| if member == 0 { not_sent() } else { executed(attempt) };
    assert_eq!(codes(&node.run(vec![increment("a", 1)], reply)), [None]);
    assert_eq!((&node.asked[..], node.now), (&[0, 1][..], Duration::ZERO));
    node.now += Duration::from_secs(60);
    node.run(vec![increment("a", 1)], reply);
    assert_eq!(node.asked, [1]);
}

#[test]
fn overload_error_fails_the_remaining_transactions_for_that_group() {
    let overloaded = || error(ErrorCode::Overloaded);
    for fails_whole_attempt in [false, true] {
        let mut node = TestNode::new(&["b"]);
        node.options.limits.transactions = 3;
        let mut pipeline = ["a", "a", "b", "a", "b"].map(|name| increment(name, 1)).to_vec();
        pipeline.push(get_many(&["a", "b"]));
        let results = node.run(pipeline, |attempt, member| {
            if member == 3 {
                return executed(attempt);
            }
            assert_ne!(attempt.request.transactions.len(), 1, "a later transaction was sent");
            if fails_whole_attempt {
                return AttemptResult::Failed(overloaded());
            }
            let response = Response { results: vec![Err(overloaded())], ..Response::default() };
            AttemptResult::Executed { response, leader: None }
        });
        let rejected = Some(ErrorCode::Overloaded);
        assert_eq!(codes(&results), [rejected, rejected, None, rejected, None, rejected]);
    }
}

#[test]
fn leader_hint_is_followed_until_the_view_changes() {
    let mut node = TestNode::new(&[]);
    let reply = |attempt: &Attempt, member| match member {
        2 => executed(attempt),
        _ => AttemptResult::NotLeader { leader: Some(2) },
    };
    node.run(vec![get("a")], reply);
    assert_eq!(node.asked, [0, 2]);
    node.run(vec![get("a")], reply);
    assert_eq!(node.asked, [2]);
    node.view.groups[0].leader = Some(1);
    node.run(vec![get("a")], |attempt, _| executed(attempt));
    assert_eq!(node.asked, [1]);
}

#[test]
fn follower_relays_only_if_the_leader_is_unreachable() {
    let mut node = TestNode::new(&[]);
    node.view.groups[0].leader = Some(1);
    let reply = |attempt: &Attempt, member| match (member, executed(attempt)) {
        (0, _) => not_sent(),
        (_, AttemptResult::Executed { response, .. }) if attempt.relay => {
            AttemptResult::Executed { response, leader: Some(0) }
        }
        _ => AttemptResult::NotLeader { leader: Some(0) },
    };
    assert_eq!(codes(&node.run(vec![increment("a", 1)], reply)), [None]);
    assert_eq!(node.asked, [1, 0, 2]);
    node.run(vec![increment("a", 1)], reply);
    assert_eq!(node.asked, [1]);
}

#[test]
fn pipeline_continues_after_the_receipt_of_a_lost_attempt() {
    let pipeline = [increment("a", 1), get("b"), increment("c", 1)];
    let expected: Vec<_> = pipeline.iter().map(echo).collect();
    for count in 0..=pipeline.len() {
        let mut node = TestNode::new(&[]);
        let mut lost = None;
        let mut repeated = Vec::new();
        let results = node.run(pipeline.to_vec(), |attempt, member| match resolved_id(attempt) {
            None if member == 0 => {
                lost = attempt.request.receipt;
                no_reply()
            }
            None => {
                repeated.extend(attempt.request.transactions.clone());
                executed(attempt)
            }
            id => {
                assert_eq!(id, lost);
                receipt(&expected[..count])
            }
        });
        assert!(results.iter().flatten().eq(expected.iter().flatten()));
        assert_eq!((&repeated[..], node.now.as_secs()), (&pipeline[count..], 2));
    }
}

#[test]
fn outcome_of_a_possibly_applied_write_stays_unknown() {
    let rejections: [fn() -> AttemptResult; 4] = [
        not_sent,
        || AttemptResult::NotLeader { leader: None },
        || AttemptResult::Failed(error(ErrorCode::DiskFull)),
        || {
            let response = Response { results: vec![Err(error(ErrorCode::DiskFull))], ..Response::default() };
            AttemptResult::Executed { response, leader: None }
        },
    ];
    for rejection in rejections {
        for (transaction, is_write) in [(increment("a", 1), true), (get("a"), false)] {
            let mut first = Some(no_reply());
            let results =
                TestNode::new(&[]).run(vec![transaction], |_, _| first.take().unwrap_or_else(rejection));
            assert_eq!(results[0].as_ref().unwrap_err().code() == ErrorCode::UnknownOutcome, is_write);
        }
    }
}

#[test]
fn retry_duration_depends_on_the_kind_of_failure() {
    use ErrorCode::{DeadlineExceeded, DiskFull, Migrating, Moved, NoQuorum, Overloaded};
    type Script = fn(&Attempt) -> AttemptResult;
    let cases: [(Script, ErrorCode, u64); 7] = [
        (|_| not_sent(), NoQuorum, 1),
        (|_| AttemptResult::NotLeader { leader: None }, NoQuorum, 8),
        (|_| AttemptResult::Failed(error(Overloaded)), Overloaded, 6),
        (|_| AttemptResult::Failed(error(DiskFull)), DiskFull, 0),
        (|_| AttemptResult::Failed(error(DeadlineExceeded)), DeadlineExceeded, 8),
        (|attempt| executed_prefix(attempt, 0, Some(Stop::Retry(error(Migrating)))), Migrating, 8),
        (
            |attempt| {
                let slot = key("a").slot();
                let departure = Some(departure(1, slots_of(&["a"]), 3 - attempt.group));
                executed_prefix(attempt, 0, Some(Stop::NotOwner { slot, departure }))
            },
            Moved,
            8,
        ),
    ];
    for (script, code, seconds) in cases {
        let mut node = TestNode::new(&[]);
        let results = node.run(vec![increment("a", 1)], |attempt, _| script(attempt));
        assert_eq!((codes(&results), node.now.as_secs()), (vec![Some(code)], seconds));
        assert!(node.asked.len() < 1000, "{code:?} is retried without a backoff");
    }
}

#[test]
fn throttled_write_waits_beyond_its_timeout() {
    let mut node = TestNode::new(&[]);
    let mut rejections = 0..1000;
    let results = node.run(vec![increment("a", 1)], |attempt, _| match rejections.next() {
        Some(_) => executed_prefix(attempt, 0, Some(Stop::Throttled)),
        None => executed(attempt),
    });
    assert!(codes(&results) == [None] && node.now > 2 * TIMEOUT);
}

#[test]
fn member_uses_the_leader_reported_by_its_own_replica() {
    let mut node = TestNode::new(&[]);
    for (leader, asked, code) in [
        (Leader::Local, &[0][..], None),
        (Leader::Remote(2), &[2], None),
        (Leader::Unknown, &[], Some(ErrorCode::NoQuorum)),
    ] {
        node.leader_of_own_group = Some(leader);
        assert_eq!(codes(&node.run(vec![get("a")], |attempt, _| executed(attempt))), [code]);
        assert_eq!(node.asked, asked);
    }
    node.options.stale = true;
    let reply = |attempt: &Attempt, member| match member {
        0 => AttemptResult::Failed(error(ErrorCode::Moved)),
        _ => executed(attempt),
    };
    assert_eq!(codes(&node.run(vec![get("a")], reply)), [None]);
    assert_eq!(node.asked.len(), 2, "a stale read tries the local replica, then any other");
}

#[test]
fn atomic_transaction_across_groups_is_rejected_before_it_is_sent() {
    let mut node = TestNode::new(&["b"]);
    let spanning = || [increment("a", 1), increment("b", 1)];
    let with_id = get_many(&["a", "b"]).with_id(Some("id".to_owned()));
    let results =
        node.run(vec![multi(spanning()), delete(&["a", "b"]), with_id], |attempt, _| executed(attempt));
    assert_eq!(codes(&results), [Some(ErrorCode::CrossSlot); 3]);
    assert!(results[0].as_ref().unwrap_err().to_string().contains("{hash tag}"));
    assert!(node.asked.is_empty());
}

/// Keys whose values are their versions.
#[derive(Default)]
struct Versions(BTreeMap<Key, u64>);

impl Versions {
    fn write(&mut self, name: &str) {
        *self.0.entry(key(name)).or_insert(1) += 1;
    }

    fn of(&self, key: &Key) -> u64 {
        self.0.get(key).copied().unwrap_or(1)
    }

    fn read<'a>(&self, keys: impl IntoIterator<Item = &'a Key>) -> Reply {
        Reply::Array(keys.into_iter().map(|key| Reply::Integer(self.of(key) as i64)).collect())
    }

    fn execute(&self, attempt: &Attempt) -> AttemptResult {
        let execute = |share: &Transaction| {
            let mut conditions = share.preconditions.iter();
            Ok(match conditions.position(|check| check.expected != Expected::Version(self.of(&check.key))) {
                Some(index) => Outcome::PreconditionFailed { index, current: None },
                None => Outcome::Executed(share.commands.iter().map(|read| self.read(read.keys())).collect()),
            })
        };
        let results = attempt.request.transactions.iter().map(execute).collect();
        AttemptResult::Executed { response: Response { results, ..Response::default() }, leader: None }
    }
}

#[test]
fn spread_read_ends_although_the_keys_of_one_group_never_rest() {
    for (busy, code) in [(&["a", "c"][..], None), (&["b"], None), (&["a", "b"], Some(ErrorCode::Overloaded))]
    {
        let mut node = TestNode::new(&["b"]);
        let mut versions = Versions::default();
        let mut dispatcher = Dispatcher::new(Caller::admin(), vec![get_many(&["a", "b", "c"])], node.options);
        let results = loop {
            match node.poll(&mut dispatcher) {
                Action::Send(attempts) => {
                    for attempt in attempts {
                        busy.iter().for_each(|name| versions.write(name));
                        dispatcher.complete(attempt.id, versions.execute(&attempt));
                    }
                    node.now += Duration::from_millis(100);
                }
                Action::Deliver(results) => break results,
                action => panic!("unexpected {action:?}"),
            }
        };
        assert_eq!(codes(&results), [code], "{busy:?}");
    }
}

#[test]
fn spread_read_fails_with_any_of_its_groups() {
    let reply = |attempt: &Attempt, member| {
        if member == 3 { not_sent() } else { Versions::default().execute(attempt) }
    };
    let results = TestNode::new(&["b"]).run(vec![get_many(&["a", "b"]), get("a")], reply);
    assert_eq!(codes(&results), [Some(ErrorCode::NoQuorum), None]);
}

#[test]
fn next_request_to_a_group_settles_an_unknown_outcome_first() {
    for leader in [None, Some(Leader::Local)] {
        let mut node = TestNode::new(&["b"]);
        node.leader_of_own_group = leader;
        let mut receipts = Vec::new();
        let results = node.run(vec![increment("a", 1)], |attempt, _| {
            receipts.extend(attempt.request.receipt);
            AttemptResult::Failed(error(ErrorCode::UnknownOutcome))
        });
        assert_eq!(codes(&results), [Some(ErrorCode::UnknownOutcome)]);

        // No read gets past it, but another group is not affected.
        let results = node.run(vec![get("a"), get("b")], |attempt, _| match resolved_id(attempt) {
            Some(_) => no_reply(),
            None => executed(attempt),
        });
        assert_eq!(codes(&results), [Some(ErrorCode::NoQuorum), None]);

        let mut resolved = Vec::new();
        for _ in 0..2 {
            let results = node.run(vec![get("a")], |attempt, _| {
                resolved.push(resolved_id(attempt));
                executed(attempt)
            });
            assert_eq!(codes(&results), [None]);
        }
        let [Some(id), None, None] = resolved[..] else { panic!("{resolved:?}") };
        assert!(leader.is_some() || receipts == [id]);
    }
}

#[test]
fn request_that_waits_for_another_to_settle_an_outcome_is_told_the_remedy() {
    let mut node = TestNode::new(&[]);
    node.doubts.record(0, &Caller::admin(), node.sessions.acquire().next_id());
    let _claimed = node.doubts.gate(0, &Caller::admin());
    let error = node.run(vec![get("a")], |_, _| unreachable!()).remove(0).unwrap_err();
    assert_eq!(
        (error.code(), error.stated_outcome()),
        (ErrorCode::NoQuorum, Some(ErrorOutcome::NotExecuted))
    );
    assert!(format!("{error:?}").contains("catstore promote"), "{error:?}");
}

#[test]
fn redirect_moves_a_whole_transaction_unless_it_now_spans_groups() {
    let atomic = || multi([increment("a", 1), increment("b", 1)]);
    let mut node = TestNode::new(&[]);
    for transaction in [atomic(), delete(&["a", "b"])] {
        let results = node.run(vec![transaction], |attempt, _| executed_by_owner(attempt, |_| 3));
        assert_eq!((codes(&results), &node.asked[..]), (vec![None], &[0, 3][..]));
    }
    for moved in ["a", "b"] {
        let owner = |other: &Key| if *other == key(moved) { 3 } else { 0 };
        let results =
            node.run(vec![atomic(), delete(&["a", "b"])], |attempt, _| executed_by_owner(attempt, owner));
        assert_eq!(codes(&results), [Some(ErrorCode::CrossSlot); 2]);
    }
}

#[test]
fn pipeline_follows_a_whole_database_in_order() {
    let pipeline = vec![increment("a", 1), increment("b", 2), increment("a", 3)];
    let moved = Stop::NotOwner { slot: key("a").slot(), departure: Some(departure(1, database_slots(0), 3)) };
    let results = TestNode::new(&[]).run(pipeline.clone(), |attempt, _| {
        assert_eq!(attempt.request.transactions, pipeline);
        if attempt.group == 0 { executed_prefix(attempt, 0, Some(moved.clone())) } else { executed(attempt) }
    });
    assert_eq!(codes(&results), [None; 3]);
}

#[test]
fn departure_that_the_view_has_recorded_is_not_followed() {
    let mut node = TestNode::new(&[]);
    node.view.next_migration_id = 3;
    node.options.stale = true;
    // The slot has returned in migration 2, which worker 0 has not applied yet.
    let left = Stop::NotOwner { slot: key("a").slot(), departure: Some(departure(1, slots_of(&["a"]), 3)) };
    let results = node.run(vec![get("a")], |attempt, member| {
        if member == 0 { executed_prefix(attempt, 0, Some(left.clone())) } else { executed(attempt) }
    });
    assert_eq!((codes(&results), node.asked), (vec![None], vec![0, 1]));
}

#[test]
fn long_pipeline_is_sent_in_portions_and_times_out_once() {
    let mut node = TestNode::new(&["b"]);
    node.options.limits.transactions = 10;
    let pipeline = || (0..100).flat_map(|_| [increment("a", 1), increment("b", 1)]).collect::<Vec<_>>();
    let results = node.run(pipeline(), |attempt, member| {
        assert!(attempt.request.transactions.len() <= 10);
        if member == 3 { no_reply() } else { executed_prefix(attempt, 1, Some(Stop::Yield)) }
    });
    assert_eq!(node.now, TIMEOUT);
    let unknown = codes(&results).into_iter().filter(|code| *code == Some(ErrorCode::UnknownOutcome)).count();
    assert_eq!((unknown, results.iter().flatten().count()), (1, 100), "the healthy group is not affected");
}

#[test]
fn slow_consumer_does_not_time_out_and_buffered_replies_stay_bounded() {
    let mut node = TestNode::new(&["b"]);
    node.options.limits.reply_bytes = 1;
    let transactions = std::iter::once(get("a")).chain((0..50).map(|_| get("b"))).collect();
    let mut dispatcher = Dispatcher::new(Caller::admin(), transactions, node.options);
    let mut rejections = 20;
    let mut delivered = 0;
    while delivered < 51 {
        match node.poll(&mut dispatcher) {
            Action::Send(attempts) => {
                for attempt in attempts {
                    let is_rejected = attempt.group == 0 && rejections > 0;
                    rejections -= usize::from(is_rejected);
                    let stop =
                        if is_rejected { Stop::Retry(error(ErrorCode::Migrating)) } else { Stop::Yield };
                    dispatcher.complete(
                        attempt.id,
                        executed_prefix(&attempt, usize::from(!is_rejected), Some(stop)),
                    );
                }
            }
            Action::Sleep(duration) => node.now += duration,
            Action::Deliver(results) => {
                assert_eq!(codes(&results), [None]);
                delivered += 1;
                node.now += 10 * TIMEOUT;
            }
            action => panic!("unexpected {action:?}"),
        }
        assert!(dispatcher.buffered_bytes() <= 2 * result_size(&echo(&get("b"))));
    }
}

proptest! {
    /// Keys are written between the attempts.
    #[test]
    fn spread_read_returns_the_values_of_one_moment(writes in prop::collection::vec(0..8usize, 0..40)) {
        let keys = NAMES.map(key);
        let mut versions = Versions::default();
        let mut moments = vec![versions.read(&keys)];
        let mut writes = writes.chunks(2);
        let mut results = TestNode::new(&["b", "d"]).run(vec![get_many(&NAMES)], |attempt, _| {
            for name in writes.next().unwrap_or_default().iter().filter_map(|index| NAMES.get(*index)) {
                versions.write(name);
                moments.push(versions.read(&keys));
            }
            versions.execute(attempt)
        });
        let reply = results.remove(0).unwrap().into_reply();
        prop_assert!(moments.contains(&reply), "{reply:?} is none of {moments:?}");
    }

    /// Slots migrate and attempts fail at random. Every write carries its position in the pipeline.
    #[test]
    fn writes_take_effect_once_and_in_order(
        pipeline in prop::collection::vec((prop::collection::btree_set(0..5usize, 1..3), any::<bool>()), 1..30),
        events in prop::collection::vec((0..9u8, 0..5usize), 0..60),
        portion in 1..12usize,
    ) {
        let transactions = pipeline.iter().enumerate().map(|(position, (keys, is_atomic))| {
            let pairs = keys.iter().map(|index| (key(NAMES[*index]), vec![position as u8].into()));
            let write = Transaction::single(StringCommand::SetMany(pairs.collect()));
            if *is_atomic { multi([write]) } else { write }
        });
        let mut node = TestNode::new(&[]);
        node.options.limits.transactions = portion;
        let mut events = events.into_iter();
        let mut owners = [0; 5];
        let mut receipts = BTreeMap::new();
        let mut applied: [Vec<usize>; 5] = Default::default();
        let mut order = Vec::new();
        let index_of = |key: &Key| usize::from(key[0] - b'a');
        let results = node.run(transactions.collect(), |attempt, _| {
            let (event, argument) = events.next().unwrap_or((u8::MAX, 0));
            match event {
                0 => return not_sent(),
                1 => return AttemptResult::NotLeader { leader: Some(argument as u32 % 3) },
                2 | 3 => owners[argument] = 3 - owners[argument],
                _ => {}
            }
            if let Some(id) = resolved_id(attempt) {
                let results = receipts.get(&(attempt.group, id.number));
                return receipt(results.map_or(&[], Vec::as_slice));
            }
            let mut result = executed_by_owner(attempt, |key| owners[index_of(key)]);
            let AttemptResult::Executed { response, .. } = &mut result else { unreachable!() };
            if matches!(event, 4 | 5) && argument < response.results.len() {
                response.results.truncate(argument);
                let retry = Stop::Retry(error(ErrorCode::Migrating));
                response.stop = Some(if event == 4 { Stop::Yield } else { retry });
            }
            for transaction in &attempt.request.transactions[..response.results.len()] {
                for command in &transaction.commands {
                    let Command::String(StringCommand::SetMany(pairs)) = command else { unreachable!() };
                    order.push(pairs[0].1[0]);
                    for (key, value) in pairs {
                        applied[index_of(key)].push(value[0].into());
                    }
                }
            }
            receipts.insert((attempt.group, attempt.request.receipt.unwrap().number), response.results.clone());
            if event == 6 && argument < 2 { no_reply() } else { result }
        });
        prop_assert!(order.is_sorted_by(|earlier, later| earlier < later), "{order:?}");
        for (position, ((keys, _), code)) in pipeline.iter().zip(codes(&results)).enumerate() {
            let written = keys.iter().filter(|index| applied[**index].contains(&position)).count();
            match code {
                None => prop_assert_eq!(written, keys.len()),
                Some(ErrorCode::UnknownOutcome) => {}
                Some(_) => prop_assert_eq!(written, 0),
            }
        }
    }
}
