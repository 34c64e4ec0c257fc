//! A worker with one clone acknowledges a write from two disks, but never depends on the clone.

use catstore_harness::redis_client::Redis;
use catstore_harness::{TestEnv, sleep_ms, wait_until};
use rustix::process::Signal;
use std::time::{Duration, Instant};

#[test]
#[ignore = "make test-all"]
fn write_waits_for_the_clone_only_while_that_is_in_step() {
    let env = TestEnv::new();
    let master = env.master();
    let first = env.worker(&master);
    let clone = env.worker_with(&master, &["--clone", "0"]);
    let check = || env.run_at(&master, &["status", "--check"]).code;
    first.put("n", "0");
    env.run_at(&master, &["status", "--wait"]).assert_exit(0);

    clone.signal(Signal::STOP);
    let began = Instant::now();
    std::thread::scope(|scope| {
        let write = scope.spawn(|| Redis::connect(first.port).unwrap().call(&["INCR", "n"]).text());
        sleep_ms(200);
        let seen = first.value("n").unwrap();
        assert!(
            seen == b"0" || began.elapsed() > Duration::from_millis(900),
            "a read saw a write on one disk"
        );
        assert_eq!(write.join().unwrap(), "1");
    });
    assert!(began.elapsed() > Duration::from_millis(900), "the write was acknowledged from one disk");
    wait_until("the status says that there is one copy", || (check() == 7).then_some(()));
    first.put("n", "2").assert_status(200);

    clone.signal(Signal::CONT);
    wait_until("the clone is in step again", || (check() == 0).then_some(()));
}
