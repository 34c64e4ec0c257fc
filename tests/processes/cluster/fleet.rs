//! A short run of the fleet test. `make qualify SUITES=fleet` is the long one.

use std::process::Command;

fn run(steps: &str) {
    if !catstore_harness::has_program("python3") {
        return;
    }
    let probe =
        Command::new("unshare").args(["--net", "--mount", "ip", "link", "add", "type", "veth"]).output();
    if !probe.is_ok_and(|output| output.status.success()) {
        return catstore_harness::skip("cannot create network namespaces");
    }
    let output = Command::new("python3")
        .args(["-B", "-m", "tests.machines.fleet"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .env("CATSTORE_CONFIG_DIR", "")
        .env("CATSTORE_BIN", catstore_harness::binary())
        .args(steps.split(' '))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}

#[test]
#[ignore = "make test-all"]
fn old_and_copied_disks_lose_nothing() {
    run("roll_back roll_back_unknown_to_the_worker copy_to_staging rename roll_back_all");
}

#[test]
#[ignore = "make test-all"]
fn archiver_needs_only_one_server() {
    run("archive_through_a_follower");
}

#[test]
#[ignore = "make test-all"]
fn status_keeps_its_promises() {
    run("cut_link fill_disk stop_dns cut_off");
}
