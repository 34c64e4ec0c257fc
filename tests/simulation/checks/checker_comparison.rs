//! Compares the single-key linearizability checker of the end-to-end tests with the one in `todc-utils` on random
//! histories.

use catstore::internals::store::doubles::SeededRng;
use catstore_harness::linearizability::{self, Effect, Op, Precondition, Verdict};
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

/// The sequential specification of a single key.
struct KeySpec;

impl Specification for KeySpec {
    type State = Option<u64>;
    type Operation = Op;

    fn init() -> Option<u64> {
        None
    }

    fn apply(op: &Op, state: &Option<u64>) -> (bool, Option<u64>) {
        // An operation with an unknown outcome may have had no effect.
        linearizability::apply(op, *state).map_or((op.returned.is_none(), *state), |state| (true, state))
    }
}

/// Returns the verdict of the reference checker. An operation with an unknown outcome is treated as returning
/// after all others, because taking effect last is indistinguishable from never taking effect.
fn reference_verdict(ops: &[Op]) -> bool {
    let mut actions = Vec::new();
    for (process, op) in ops.iter().enumerate() {
        actions.push((op.invoked, 0, process, Action::Call(*op)));
        actions.push((op.returned.unwrap_or(u64::MAX), 1, process, Action::Response(*op)));
    }
    actions.sort_by_key(|(at, kind, process, _)| (*at, *kind, *process));
    let actions = actions.into_iter().map(|(_, _, process, action)| (process, action)).collect();
    WGLChecker::<KeySpec>::is_linearizable(History::from_actions(actions))
}

/// Generates a short history of overlapping operations on three values.
fn random_history(random: &mut SeededRng) -> Vec<Op> {
    let op = |random: &mut SeededRng| {
        let invoked = random.next_u64() % 100;
        let returned = (random.up_to(5) > 0).then(|| invoked + random.next_u64() % 60);
        let value = 1 + random.next_u64() % 3;
        let preconditions = [
            Precondition::Any,
            Precondition::Absent,
            Precondition::Present,
            Precondition::NotEquals(value),
            Precondition::Equals(value),
        ];
        let effect = [Effect::Keep, Effect::Set(value), Effect::Set(value), Effect::Remove];
        Op {
            invoked,
            returned,
            precondition: preconditions[random.up_to(4)],
            effect: effect[random.up_to(3)],
        }
    };
    (0..=random.up_to(7)).map(|_| op(random)).collect()
}

#[test]
fn checker_agrees_with_reference_on_random_histories() {
    let mut random = SeededRng::new(7);
    let mut valid = 0;
    let mut invalid = 0;
    for _ in 0..30_000 {
        let ops = random_history(&mut random);
        let theirs = reference_verdict(&ops);
        let ours = linearizability::check(&ops);
        assert_ne!(ours, Verdict::Inconclusive);
        assert_eq!(ours == Verdict::Linearizable, theirs, "{ops:#?}");
        valid += u64::from(theirs);
        invalid += u64::from(!theirs);
    }
    assert!(valid > 5000 && invalid > 5000, "{valid} histories are linearizable, {invalid} are not");
}
