//! `catstore token tls` changes neither the names nor the CA unless it is told to.

use catstore_harness::{TestEnv, run_command};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn has_shared_names(env: &TestEnv, file: &str) -> bool {
    let mut openssl = env.command("openssl");
    openssl.args(["x509", "-noout", "-ext", "subjectAltName", "-in", file]);
    run_command(openssl, &[]).assert_exit(0).text().contains("DNS:cats, IP Address:10.0.0.9")
}

#[test]
#[ignore = "make test-all"]
fn shared_names_stay_until_they_are_dropped() {
    if !catstore_harness::has_program("openssl") {
        return;
    }
    let env = TestEnv::new();
    env.run(&words("token tls alpha --san cats,10.0.0.9")).assert_exit(0);
    let key = env.path("cwd/alpha.key");
    fs::set_permissions(&key, Permissions::from_mode(0o640)).unwrap();
    for host in ["alpha", "delta"] {
        env.run(&["token", "tls", host]).assert_exit(0);
        assert!(has_shared_names(&env, &format!("{host}.pem")));
    }
    assert_eq!(key.metadata().unwrap().permissions().mode() & 0o777, 0o640);

    let server = env.server(&words("--tls-cert alpha.pem --tls-key alpha.key --ca catstore-ca.pem"));
    env.run(&words("token tls alpha --drop-san cats")).assert_exit(0);
    server.wait_for_log("no longer lists cats;");
}

#[test]
#[ignore = "make test-all"]
fn new_ca_needs_a_flag() {
    if !catstore_harness::has_program("openssl") {
        return;
    }
    let env = TestEnv::new();
    env.run(&words("token tls alpha --san cats,10.0.0.9")).assert_exit(0);
    for name in ["cwd/catstore-ca.key", "cwd/catstore-token"] {
        fs::remove_file(env.path(name)).unwrap();
    }
    let bundle = || fs::read_to_string(env.path("cwd/catstore-ca.pem")).unwrap();
    let old = bundle();
    assert!(env.run(&words("token tls delta")).assert_exit(4).stderr.contains("--new-ca"));
    assert_eq!(bundle(), old);

    env.run(&words("token tls alpha --new-ca")).assert_exit(0);
    env.run(&words("token tls delta")).assert_exit(0);
    assert!(bundle().starts_with(&old) && bundle().matches("BEGIN").count() == 2);
    assert!(has_shared_names(&env, "delta.pem"));
    assert!(!env.path("cwd/catstore-token").exists());
}
