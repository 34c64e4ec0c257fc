//! "Durable means slow." Each write waits for a sync of the log, and many writers share one: counted, not timed.

use crate::common::{Cluster, Session, counter};

#[test]
fn a_lone_write_has_its_own_and_many_share() {
    let cluster = Cluster::start();
    let syncs =
        || counter(&cluster.worker.get("/metrics").assert_status(200).text(), "catstore_log_syncs_total");
    for number in 0..20 {
        let before = syncs();
        cluster.worker.put("A", number.to_string());
        assert!(syncs() > before, "write {number} was acknowledged, and nothing was synced");
    }
    let (before, port) = (syncs(), cluster.worker.port);
    std::thread::scope(|scope| {
        for writer in 0..32 {
            scope.spawn(move || {
                let mut session = Session::new(port);
                for number in 0..60 {
                    session
                        .request("PUT", &format!("/kv/w{writer}-{number}"), &[], Some(b"x"))
                        .assert_status(201);
                }
            });
        }
    });
    let shared = syncs() - before;
    assert!(shared < 1920.0 * 0.7, "{shared} syncs for 1920 writes: hardly any were shared");
}
