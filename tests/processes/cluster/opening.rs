//! Servers with a token file create their cluster closed, until `catstore init` or a restore opens it.

use catstore_harness::redis_client::{Redis, Value};
use catstore_harness::{Cluster, CmdOutput, Node, TestEnv, free_port};
use std::fs;

struct Deployment {
    env: TestEnv,
    ports: [u16; 3],
}

impl Deployment {
    fn new() -> Deployment {
        let env = TestEnv::new();
        env.run(&["token"]).assert_exit(0);
        Deployment { env, ports: [(); 3].map(|()| free_port()) }
    }

    fn peers(&self) -> String {
        self.ports.map(|port| port.to_string()).join(",")
    }

    /// Starts the servers with empty directories.
    fn start(&self) -> [Node; 3] {
        let args = ["--peers", &self.peers(), "--token-file", "catstore-token"];
        let mut servers = self.ports.map(|port| self.env.node_spec("server", port, &args).launch());
        servers.iter_mut().for_each(Node::wait_ready);
        servers
    }

    fn run(&self, args: &[&str]) -> CmdOutput {
        self.env.run(&[args, &["--master", &self.peers(), "--token-file", "catstore-token"]].concat())
    }

    fn get(&self, key: &str) -> Value {
        let token = fs::read_to_string(self.env.path("cwd/catstore-token")).unwrap();
        let mut redis = Redis::connect(self.ports[0]).unwrap();
        redis.call(&["AUTH", token.trim()]);
        redis.call(&["GET", key])
    }
}

#[test]
#[ignore = "make test-all"]
fn servers_that_lose_their_volumes_serve_no_empty_store() {
    let deployment = Deployment::new();
    let servers = deployment.start();
    let id = deployment.run(&["init", "--dry-run"]).assert_exit(0).text();
    deployment.get("order").assert_error("catstore init");
    for _ in 0..2 {
        assert_eq!(deployment.run(&["init", "--cluster-id", id.trim()]).assert_exit(0).text(), id);
    }
    deployment.run(&["put", "order", "paid"]).assert_exit(0);
    deployment.run(&["backup", "keys.tar"]).assert_exit(0);
    drop(servers);

    let _servers = deployment.start();
    let refusal = deployment.run(&["init", "--cluster-id", id.trim()]).assert_exit(4).stderr;
    assert!(refusal.contains("stays closed") && refusal.contains("catstore restore"), "{refusal}");
    deployment.get("order").assert_error("LOADING");
    deployment.run(&["status", "--check"]).assert_exit(3);
    // A scheduled job must not replace the good archive.
    for command in ["backup", "export"] {
        deployment.run(&[command, "keys.tar"]).assert_exit(3);
    }

    deployment.run(&["restore", "keys.tar"]).assert_exit(0);
    assert_ne!(deployment.run(&["init", "--cluster-id", id.trim()]).assert_exit(0).text(), id);
    assert_eq!(deployment.run(&["get", "order"]).assert_exit(0).text().trim(), "paid");
}

#[test]
fn init_does_not_open_an_unfinished_restore() {
    let lost = Cluster::start();
    lost.server.put("a", "1");
    lost.server.put("b", "2");
    let archive = lost.env.path("keys.tar").display().to_string();
    lost.run(&["backup", &archive]).assert_exit(0);

    let new = Cluster::start_with(&["--await-restore"]);
    new.run(&["restore", &archive, "--prefix", "a"]).assert_exit(0);
    assert!(new.run(&["init"]).assert_exit(4).stderr.contains("unfinished restore"));
    new.server.get("/kv/b").assert_status(503);
}
