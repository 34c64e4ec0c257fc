//! Client commands find the cluster and its credentials in the settings of the installed server.

use catstore_harness::{TestEnv, free_port};

#[test]
#[ignore = "make test-all"]
fn settings_file_serves_only_its_own_cluster() {
    let env = TestEnv::new();
    env.run(&["token", "tls", "alpha", "--san", "cats"]).assert_exit(0);
    let options = "--token-file catstore-token --ca catstore-ca.pem --tls-cert alpha.pem --tls-key alpha.key";
    let options: Vec<&str> = options.split(' ').collect();
    let peer = env.server(&options);
    // Nothing listens on the port of the local server.
    let settings = format!(
        "CATSTORE_PORT={}\nCATSTORE_PEERS={}\nCATSTORE_TOKEN_FILE={:?}\nCATSTORE_CA={:?}\nCATSTORE_YES=true\n",
        free_port(),
        peer.port,
        env.path("cwd/catstore-token"),
        env.path("cwd/catstore-ca.pem"),
    );
    std::fs::write(env.path("config/catstore.env"), settings).unwrap();

    env.run(&["put", "A", "happy"]).assert_exit(0);
    env.run_at(&peer, &["get", "A"]).assert_exit(0);
    let url = env.run(&["database", "create", "shop"]).assert_exit(0).text();
    assert!(url.starts_with("rediss://") && url.ends_with(&format!("@cats:{}\n", peer.port)), "{url}");
    assert!(env.run(&["database", "drop", "shop"]).stderr.contains("--yes"));
    assert!(
        env.run(&["get", "A", "--token-file", "absent"]).assert_exit(2).stderr.contains("check the path")
    );

    let later_member = env.join(&peer, &options);
    env.run_at(&later_member, &["get", "A"]).assert_exit(0);

    // This server ignores the file. It would accept the token, but does not get it.
    let unrelated = env.server(&options[..2]);
    assert!(env.run_at(&unrelated, &["get", "A"]).assert_exit(4).stderr.contains("used only for"));
    env.run_at(&unrelated, &["get", "A", "--token-file", "catstore-token"]).assert_exit(1);
}
