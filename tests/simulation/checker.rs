//! The checker of histories against one that is not ours: the same verdict on random histories, good and bad ones.

use crate::doubles::SeededRng;
use crate::linear::{self, Effect, Op, Precondition, Verdict};
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

struct Key;

impl Specification for Key {
    type State = Option<u64>;
    type Operation = Op;

    fn init() -> Option<u64> {
        None
    }

    fn apply(op: &Op, state: &Option<u64>) -> (bool, Option<u64>) {
        // What nobody was told of may also do nothing.
        linear::apply(op, *state).map_or((op.returned.is_none(), *state), |state| (true, state))
    }
}

/// What the other checker says. An operation of unknown outcome ends after everything else: taking effect last is the
/// same as never.
fn judge(ops: &[Op]) -> bool {
    let mut actions = Vec::new();
    for (process, op) in ops.iter().enumerate() {
        actions.push((op.invoked, 0, process, Action::Call(*op)));
        actions.push((op.returned.unwrap_or(u64::MAX), 1, process, Action::Response(*op)));
    }
    actions.sort_by_key(|(at, kind, process, _)| (*at, *kind, *process));
    let actions = actions.into_iter().map(|(_, _, process, action)| (process, action)).collect();
    WGLChecker::<Key>::is_linearizable(History::from_actions(actions))
}

/// A few operations that overlap, on a few values.
fn history(random: &mut SeededRng) -> Vec<Op> {
    let op = |random: &mut SeededRng| {
        let invoked = random.next_u64() % 100;
        let returned = (random.up_to(5) > 0).then(|| invoked + random.next_u64() % 60);
        let value = 1 + random.next_u64() % 3;
        let need = [
            Precondition::Any,
            Precondition::Absent,
            Precondition::Present,
            Precondition::NotEquals(value),
            Precondition::Equals(value),
        ];
        let effect = [Effect::Keep, Effect::Set(value), Effect::Set(value), Effect::Remove];
        Op { invoked, returned, precondition: need[random.up_to(4)], effect: effect[random.up_to(3)] }
    };
    (0..=random.up_to(7)).map(|_| op(random)).collect()
}

#[test]
fn two_checkers_agree_on_random_histories() {
    let mut random = SeededRng::new(7);
    let (mut good, mut bad) = (0, 0);
    for _ in 0..30_000 {
        let ops = history(&mut random);
        let theirs = judge(&ops);
        let ours = linear::check(&ops);
        assert_ne!(ours, Verdict::Inconclusive);
        assert_eq!(ours == Verdict::Linearizable, theirs, "{ops:#?}");
        (good, bad) = (good + u64::from(theirs), bad + u64::from(!theirs));
    }
    assert!(good > 5000 && bad > 5000, "{good} histories are linearizable, {bad} are not");
}
