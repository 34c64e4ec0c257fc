use super::*;
use crate::store::record::ValueType;

fn key(name: &'static str) -> Key {
    Key::new(0, name.into())
}

fn client(tracking: &Arc<Tracking>, caller: Caller, prefixes: Vec<Blob>) -> (Tracker, Arc<Inbox>) {
    let id = ClientId::MIN.saturating_add(tracking.0.lock().clients.len() as u64);
    let inbox = Arc::<Inbox>::default();
    let tracker = Tracker { tracking: Arc::clone(tracking), id, caller, _interest: None };
    let options =
        TrackerOptions { inbox: Arc::clone(&inbox), redirect: None, prefixes, skips_own_changes: false };
    tracker.configure(options).unwrap();
    (tracker, inbox)
}

fn change(tracking: &Tracking, name: &'static str, version: u64) {
    change_key(tracking, key(name), version);
}

fn change_key(tracking: &Tracking, key: Key, version: u64) {
    let kind = ChangeKind::Put;
    let value_type = ValueType::String;
    let change =
        KeyChange { kind, key: key.into_blob(), value_type, version, size: 0, value: None, origin: None };
    crate::rpc::block_on(tracking.invalidate(&[&change]));
}

#[test]
fn only_a_change_that_the_read_has_not_seen_invalidates_in_whichever_order_they_arrive() {
    for (version, arrives_first) in [(5, true), (5, false), (6, true), (6, false)] {
        let tracking = Arc::default();
        let (tracker, inbox) = client(&tracking, Caller::admin(), Vec::new());
        tracker.expect(&[key("a")]);
        if arrives_first {
            change(&tracking, "a", version);
        }
        tracker.confirm(&key("a"), Some(5), false);
        change(&tracking, "a", version);
        assert_eq!(
            inbox.take().0,
            Vec::from_iter((version == 6).then(|| Invalidation::Keys(KeyList::new(vec!["a".into()]))))
        );
        assert_eq!(tracker.is_tracking(&key("a")), version == 5);
        drop(tracker);
        assert!(tracking.0.lock().keys.is_empty());
    }
}
