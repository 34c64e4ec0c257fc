//! A node does not switch to a new CA file if its own certificate would fail verification against that file.

use catstore_harness::{TestEnv, wait_until};
use std::fs;

const TLS: [&str; 6] = ["--tls-cert", "cat.pem", "--tls-key", "cat.key", "--ca", "catstore-ca.pem"];

#[test]
#[ignore = "make test-all"]
fn new_ca_file_is_ignored_until_the_certificate_matches() {
    let env = TestEnv::new();
    let path = |name: &str| env.path("cwd").join(name);
    for directory in ["old", "new"] {
        fs::create_dir(path(directory)).unwrap();
        env.run(&["token", "tls", "cat", "--file", &format!("{directory}/token")]).assert_exit(0);
    }
    let install = |directory: &str, name: &str| fs::copy(path(directory).join(name), path(name)).unwrap();
    for name in ["catstore-ca.pem", "cat.pem", "cat.key"] {
        install("old", name);
    }
    let server = env.server(&TLS);
    let gateway = env.join(&server, &TLS);
    let put = |ca: &str| {
        let mut curl = env.command("curl");
        curl.args(["-fsS", "-XPUT", "-dx", "--cacert", ca, &format!("https://{}/kv/a", gateway.address())]);
        curl.output().unwrap().status.success().then_some(())
    };

    install("new", "catstore-ca.pem");
    gateway.wait_for_log("would reject this node");
    wait_until("the gateway forwards a request", || put("old/catstore-ca.pem"));

    install("new", "cat.pem");
    install("new", "cat.key");
    for node in [&gateway, &server] {
        node.wait_for_log("reloaded catstore-ca.pem");
        node.wait_for_log("reloaded cat.pem");
    }
    wait_until("the gateway forwards a request using the new certificates", || put("new/catstore-ca.pem"));
}
