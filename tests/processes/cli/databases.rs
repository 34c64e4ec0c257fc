//! `catstore database`: the life of a database, and its settings in restarts, backups and imports.

use catstore_harness::background::Background;
use catstore_harness::redis_client::{Redis, Value, start_redis_server};
use catstore_harness::{
    Cluster, CmdOutput, Node, SplitCluster, TestEnv, binary, copy_dir, free_port, run_command, wait_until,
};
use serde_json::json;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[track_caller]
fn run(cluster: &Cluster, line: &str, code: i32) -> CmdOutput {
    cluster.run(&words(line)).assert_exit(code)
}

/// Connects with the token that `create` or `token` has printed. Returns `None` if the token is rejected.
fn login(node: &Node, issued: &serde_json::Value) -> Option<Redis> {
    let mut redis = Redis::connect(node.port).unwrap();
    if redis.call(&["AUTH", "default", issued["token"].as_str().unwrap()]) != Value::ok() {
        return None;
    }
    Some(redis)
}

/// Returns the settings of a database without their revision.
fn settings(node: &Node, number: u8) -> serde_json::Value {
    let mut settings = node.get("/cluster").json()["databases"][number.to_string()].take();
    settings["policy"]["revision"].take();
    settings
}

fn spawn(cluster: &Cluster, line: &str) -> Background {
    let mut command = cluster.env.command(binary());
    command.args(words(line)).args(["--master", &cluster.server.address()]);
    Background::start(command)
}

#[test]
#[ignore = "make test-all"]
fn database_is_created_changed_and_dropped() {
    let mut cluster = Cluster::start();
    run(&cluster, "put taken x --db 16", 0);
    let created = run(&cluster, "database create shop --max-size 1MiB --json", 0);
    assert!(created.stderr.contains("no token file"));
    let shop = created.json();
    assert_eq!(
        shop["url"],
        format!("redis://default:{}@{}", shop["token"].as_str().unwrap(), cluster.server.address())
    );
    assert_eq!(login(&cluster.server, &shop).unwrap().call(&["SET", "cart", "full"]), Value::ok());
    assert_eq!(run(&cluster, "get cart --db shop", 0).text(), "full");
    assert_eq!(cluster.server.get("/kv/cart?db=shop").text(), "full");
    cluster.server.get("/kv/cart?db=shoe").assert_status(400);

    let before = cluster.server.get("/cluster").json()["databases"].take();
    for (line, code, reason) in [
        ("create shop", 4, "exists already"),
        ("create 7up", 2, "starts with a letter"),
        ("create blog --max-size 0", 2, "cannot be 0"),
        ("create blog --max-size 10", 2, "add a unit"),
        ("create blog --max-size much", 2, "expected a size"),
        ("create blog --group 9", 4, "group 9 does not exist"),
        ("create blog --group b", 1, "no group b"),
        ("create blog/1", 4, "catstore database create blog"),
        ("create shop/0", 2, "from 1 to 15"),
        ("create shop/16", 2, "from 1 to 15"),
        ("create shop/01", 2, "from 1 to 15"),
        ("create shop/1/2", 2, "from 1 to 15"),
        ("create shop/1 --group 0", 2, "has the group"),
        ("create blog --max-size 1MiB --evict=lfu", 2, "allkeys-lru or volatile-lru"),
        ("set shop --name shop/1", 2, "starts with a letter"),
        ("set shoe --unpin", 1, "no database shoe"),
        ("set 16 --name shop", 4, "exists already"),
        ("set 16 --evict", 2, "needs a size limit"),
        ("set 0 --max-size 1GiB --yes", 2, "--whole"),
        ("set shop --spread", 2, "always whole"),
        ("set shop --evict", 2, "--yes"),
        ("set shop --max-size 1KiB", 2, "--yes"),
        ("set 0 --spread", 2, "CROSSSLOT"),
        ("token shop --name default", 4, "already has"),
        ("revoke shop worker", 1, "no token named"),
        ("drop shop", 2, "has 1 key"),
    ] {
        let error = run(&cluster, &format!("database {line}"), code).stderr;
        assert!(error.contains(reason), "{line}: {error}");
    }
    assert_eq!(cluster.server.get("/cluster").json()["databases"], before);

    run(&cluster, "database set shop --evict --yes", 0);
    run(&cluster, "database set shop --max-size 2MiB --name store", 0);
    let reader = run(&cluster, "database token store --name reports --read-only --json", 0).json();
    run(&cluster, "database revoke store default", 0);
    assert!(!cluster.server.log().contains("catdb"));
    cluster.server.kill_and_restart();
    assert!(login(&cluster.server, &shop).is_none());
    assert_eq!(login(&cluster.server, &reader).unwrap().call(&["GET", "cart"]).text(), "full");
    assert!(run(&cluster, "database token store --json", 0).json()["tokens"][0]["last_used_ms"].is_u64());
    let policy = run(&cluster, "database list --json", 0).json()["databases"][2]["settings"]["policy"].take();
    assert_eq!(json!([policy["max_size"], policy["evict"]]), json!([2 << 20, "allkeys-lru"]));

    run(&cluster, "database drop store --yes", 0);
    assert!(login(&cluster.server, &reader).is_none());
    run(&cluster, "get cart --db 17", 1);
    assert_eq!(run(&cluster, "database create store --json", 0).json()["number"], 18);
    run(&cluster, "put next owner --db 17", 0);
    let late = format!("/databases/17?revision={},{}", policy["revision"][0], policy["revision"][1]);
    cluster.server.request("DELETE", &late, &[], None).assert_status(409);
    run(&cluster, "get next --db 17", 0);
}

#[test]
fn declaration_waits_for_the_cluster_and_can_be_repeated_and_changed() {
    let env = TestEnv::new();
    let port = free_port();
    let file = env.path("shop.tokens");
    let [old, new] = [(); 2].map(|()| env.run(&["token", "database"]).assert_exit(0).text());
    let apply = |options: &str| {
        let mut command = env.command(binary());
        command.args(["database", "apply", "--master", &port.to_string()]).args(words(options));
        command.current_dir(env.path(""));
        command
    };
    let declare = |tokens: &str, options: &str| {
        std::fs::write(&file, tokens).unwrap();
        run_command(apply(&format!("shop --tokens shop.tokens{options}")), &[])
    };

    // A bad file needs no cluster, and is not quoted.
    for tokens in ["", "catdb_short", &old[6..], &format!("write {old}"), &format!("{old}read {old}")] {
        let error = declare(tokens, "").assert_exit(2).stderr;
        assert!(error.contains("shop.tokens") && !error.contains(old[6..].trim()), "{error}");
    }

    std::fs::write(&file, &old).unwrap();
    let mut jobs = [(); 2].map(|()| Background::start(apply("shop --tokens shop.tokens --max-size 2MiB")));
    for job in &mut jobs {
        job.wait_for(&["waiting"]);
    }
    let server = env.node_spec("server", port, &[]).spawn();
    for job in jobs {
        job.assert_exit(0);
    }
    let log_in = |token: &str| login(&server, &json!({ "token": token.trim() }));
    let mut application = log_in(&old).unwrap();
    assert_eq!(application.call(&["SET", "cart", "full"]), Value::ok());
    let by_hand = env.run_at(&server, &words("database token shop --name reports --json")).json();

    let body = json!({ "tokens": [old.trim()] }).to_string();
    let refusal = server.request("PUT", "/databases/shop", &[], Some(body.as_bytes())).assert_status(400);
    assert!(!refusal.text().contains(old.trim()));

    // A refused declaration changes neither the limit nor the tokens.
    assert!(declare(&new, " --max-size 1MiB").assert_exit(2).stderr.contains("--yes"));
    declare(&new, " --max-size 1MiB --dry-run").assert_exit(4);
    declare(&new, " --dry-run").assert_exit(0);
    run_command(apply("blog --tokens shop.tokens"), &[]).assert_exit(0);
    assert!(declare(&new, "").assert_exit(4).stderr.contains("blog has this token"));
    env.run_at(&server, &words("database drop blog --yes")).assert_exit(0);
    assert!(log_in(&old).is_some() && log_in(&new).is_none());
    assert_eq!(settings(&server, 16)["policy"]["max_size"], 2 << 20);

    declare(&format!("{new}read {old}"), "").assert_exit(0);
    assert!(settings(&server, 16)["policy"]["max_size"].is_null());
    assert!(!application.query("SET cart empty").is_ok_and(|reply| reply == Value::ok()));
    declare(&new, "").assert_exit(0);
    run_command(apply("shop/1 --max-size 1MiB --evict"), &[]).assert_exit(0);
    run_command(apply("shop"), &[]).assert_exit(0);
    assert!(log_in(&old).is_none() && login(&server, &by_hand).is_some());

    // The client asks the cluster which database the token has.
    let url = format!("redis://default:{}@{}", new.trim(), server.address());
    assert_eq!(env.run(&["get", "cart", "--master", &url]).assert_exit(0).text(), "full");
    env.run(&["put", "page", "cached", "--db", "1", "--master", &url]).assert_exit(0);
    assert_eq!(server.get("/kv/page?db=shop/1").text(), "cached");
    assert!(!server.log().contains("catdb"));
}

#[test]
fn concurrent_and_repeated_requests_create_each_database_once() {
    let cluster = SplitCluster::start();
    let create = |index: usize| {
        let body =
            json!({ "name": format!("app{index}"), "secret": index.to_string().repeat(64) }).to_string();
        let reply = wait_until("the policy is in effect", || {
            let reply = cluster.worker.request("POST", "/databases", &[], Some(body.as_bytes()));
            (!matches!(reply.status, 202 | 503 | 504)).then_some(reply)
        });
        reply.assert_status(200).json()["number"].as_u64().unwrap()
    };
    let mut numbers = std::thread::scope(|scope| {
        [0, 1, 2, 0, 1, 2]
            .map(|index| scope.spawn(move || create(index)))
            .map(|thread| thread.join().unwrap())
    });
    assert_eq!(numbers[..3], numbers[3..]);
    numbers.sort_unstable();
    assert_eq!(numbers, [16, 16, 17, 17, 18, 18]);
}

#[test]
#[ignore = "make test-all"]
fn changes_are_pending_while_the_group_is_down() {
    let cluster = Cluster::start();
    let mut other = cluster.env.join(&cluster.server, &["--group", "b"]);
    run(&cluster, "database create shop --group b", 0);
    let database = cluster.server.get("/databases/shop").json()["database"].take();
    assert_eq!(database["groups"], json!([other.index()]));
    run(&cluster, "put cart full --db shop", 0);
    other.kill();

    assert!(run(&cluster, "database revoke shop default", 0).stderr.contains(&other.address()));
    let revision = &database["settings"]["policy"]["revision"];
    let path = format!("/databases/shop?revision={},{}", revision[0], revision[1]);
    let reply =
        cluster.server.request("DELETE", &path, &[("Catstore-Deadline", "3000")], None).assert_status(202);
    assert_eq!(reply.json()["pending_groups"], database["groups"]);
    assert!(run(&cluster, "database create shop", 4).stderr.contains("being dropped"));
    other.restart();
    wait_until("the drop has finished", || {
        (cluster.server.get("/databases/shop").status == 404).then_some(())
    });
    run(&cluster, "get cart --db 16", 1);
}

#[test]
#[ignore = "make test-all"]
fn settings_can_still_be_changed_after_a_recovery_and_in_a_copy() {
    let check = |env: &TestEnv, node: &Node, shop: &serde_json::Value| {
        env.run_at(node, &words("database set shop --name store")).assert_exit(0);
        let mut redis = login(node, shop).unwrap();
        let write = ["SET", "large", &"x".repeat(2000)];
        redis.call(&write).assert_error("OOM");
        env.run_at(node, &words("database set store --max-size none")).assert_exit(0);
        assert_eq!(redis.call(&write), Value::ok());
    };
    let create = "database create shop --max-size 1KiB --json";

    let mut split = SplitCluster::start();
    let shop = split.run(&words(create)).assert_exit(0).json();
    split.master.kill();
    assert!(split.env.run_at(&split.worker, &words("database list")).assert_exit(0).text().contains("shop"));
    split.master = split
        .env
        .node_spec("master", split.master.port, &["--yes", "--recover", &split.worker.address()])
        .spawn();
    check(&split.env, &split.worker, &shop);
    drop(split);

    // The versions of a copy start again, so those of the original must be higher.
    let mut original = Cluster::start();
    for index in 0..10 {
        run(&original, &format!("database token 1 --name t{index}"), 0);
    }
    let shop = run(&original, create, 0).json();
    let id = original.server.get("/cluster").json()["cluster"].take();
    original.server.stop();
    let spec = original.env.node_spec("server", free_port(), &["--from-cluster", id.as_str().unwrap()]);
    copy_dir(&original.server.spec.data, &spec.data);
    check(&original.env, &spec.spawn(), &shop);
}

#[test]
#[ignore = "make test-all"]
fn backups_carry_the_settings_into_a_new_cluster_only() {
    let old = Cluster::start();
    let [archive, repository] =
        ["keys.tar", "repository"].map(|name| old.env.path(name).display().to_string());
    let mut archiver = spawn(&old, &format!("backup --follow {repository}"));
    archiver.wait_for(&["a chain starts"]);
    let shop = run(&old, "database create shop --max-size 1MiB --evict --group 0 --json", 0).json();
    run(&old, &format!("put cart {} --db shop", "x".repeat(2000)), 0);
    Redis::connect(old.server.port).unwrap().transaction(&["SET a 1", "SET b 2"]);
    let expected = settings(&old.server, 16);
    run(&old, &format!("backup {archive}"), 0);
    let has_shop = || old.run(&words(&format!("restore {repository} --db shop --dry-run"))).code == 0;
    wait_until("the database is archived", || has_shop().then_some(()));
    run(&old, "database drop shop --yes", 0);
    let log = old.server.log();
    let moment = log.split_once("--at ").unwrap().1.split_whitespace().next().unwrap();
    wait_until("the drop is archived", || (!has_shop()).then_some(()));

    let sources = [archive, format!("{repository} --at {moment}")];
    for (source, args) in sources.iter().zip([&[][..], &["--await-restore"]]) {
        let new = Cluster::start_with(args);
        let output = run(&new, &format!("restore {source}"), 0);
        assert!(output.stderr.contains("enabled token default of database shop"), "{}", output.stderr);
        assert_eq!(settings(&new.server, 16), expected);
        assert_eq!(settings(&new.server, 0)["policy"]["layout"], "whole");
        assert_eq!(login(&new.server, &shop).unwrap().call(&["STRLEN", "cart"]), Value::Integer(2000));
    }

    // The number has passed to another application.
    run(&old, "database set 16 --name blog", 0);
    run(&old, "database create small --max-size 1KiB", 0);
    let before = old.server.get("/cluster").json()["databases"].take();
    for source in &sources {
        assert!(run(&old, &format!("restore {source}"), 2).stderr.contains("would go into database blog"));
        let output = run(&old, &format!("restore {source} --db shop --into-db small --yes"), 0);
        assert!(output.stderr.contains("above its limit") && output.text().contains("restored 1 key"));
    }
    run(&old, "get cart --db blog", 1);
    run(&old, "get cart --db small", 0);
    assert_eq!(old.server.get("/cluster").json()["databases"], before);
    assert!(login(&old.server, &shop).is_none());
}

#[test]
#[ignore = "make test-all"]
fn keys_are_not_copied_into_a_cache_unasked() {
    let cluster = Cluster::start();
    run(&cluster, "database create pages --max-size 1MiB --evict", 0);
    run(&cluster, "put job x", 0);
    for (write, read) in [("backup", "restore"), ("export", "import")] {
        let file = cluster.env.path(write).display().to_string();
        run(&cluster, &format!("{write} {file}"), 0);
        let line = format!("{read} {file} --db 0 --into-db pages");
        assert!(run(&cluster, &line, 2).stderr.contains("database pages evicts"));
        run(&cluster, "get job --db pages", 1);
        run(&cluster, &format!("{line} --yes"), 0);
        run(&cluster, "get job --db pages", 0);
        run(&cluster, "delete job --db pages", 0);
    }
}

#[test]
#[ignore = "make test-all"]
fn live_import_gathers_its_databases_and_leaves_the_others_alone() {
    if !catstore_harness::has_program("redis-server") {
        return;
    }
    let cluster = Cluster::start();
    let (_redis, port) = start_redis_server(
        &cluster.env,
        "redis-server",
        &["--databases", "255", "--repl-diskless-sync-delay", "0"],
    );
    Redis::connect(port).unwrap().pipeline(&["SET a 1", "SELECT 250", "SET b 2"]);
    run(&cluster, "database create shop", 0);
    run(&cluster, "put cart full --db shop", 0);
    let _other = cluster.add_group();
    run(&cluster, "rebalance", 0);
    let groups = || cluster.server.get("/databases/0").json()["database"]["groups"].as_array().unwrap().len();
    assert_eq!(groups(), 2);

    let mistaken = run(&cluster, &format!("import redis://127.0.0.1:{port} --db shop"), 2);
    assert!(mistaken.stderr.contains("--into-db shop"));
    let mut import = spawn(&cluster, &format!("import redis://127.0.0.1:{port} --follow"));
    import.wait_for(&["in step"]);
    run(&cluster, "put cart empty --db shop", 0);
    assert!(run(&cluster, "database drop 250 --yes", 4).stderr.contains("locked"));
    run(&cluster, &format!("import cut-over redis://127.0.0.1:{port}"), 0);
    import.assert_exit(0);
    assert_eq!(run(&cluster, "get b --db 250", 0).text(), "2");
    let first = settings(&cluster.server, 0);
    assert_eq!(json!([groups(), first["policy"]["layout"], first["pinned_to"]]), json!([1, "whole", null]));
}

#[test]
#[ignore = "make test-all"]
fn killed_import_leaves_no_pin() {
    if !catstore_harness::has_program("redis-server") {
        return;
    }
    let cluster = Cluster::start();
    let (_redis, port) = start_redis_server(&cluster.env, "redis-server", &[]);
    let _other = cluster.add_group();
    run(&cluster, "rebalance", 0);
    let import = spawn(&cluster, &format!("import redis://127.0.0.1:{port} --follow"));
    // The layout is set together with the pin.
    wait_until("the import gathers", || {
        (settings(&cluster.server, 0)["policy"]["layout"] == "whole").then_some(())
    });
    drop(import);
    wait_until("the pin is gone", || settings(&cluster.server, 0)["pinned_to"].is_null().then_some(()));
}

#[test]
fn printed_url_works_as_the_master_option_and_its_token_is_never_echoed() {
    let cluster = Cluster::start();
    let created = run(&cluster, "database create shop --json", 0).json();
    let url = created["url"].as_str().unwrap();
    let token = created["token"].as_str().unwrap();
    cluster.env.run(&["put", "cart", "full", "--master", url]).assert_exit(0);
    assert_eq!(run(&cluster, "get cart --db shop", 0).text(), "full");

    let closed_port = url.replace(&cluster.server.address(), "127.0.0.1:1");
    for line in [
        format!("status --master {url}"),
        format!("status {url}"),
        format!("get cart --master {closed_port}"),
        format!("get cart --master {url}0"),
        format!("get cart --master {url},3000"),
        format!("get cart --master {}", url.replace("redis:", "rediss:")),
        format!("get cart --master {}", url.replace("redis:", "http:")),
        format!("get cart --master {token}@cats:3000"),
        format!("get cart --master cats:3000,password={token}"),
        format!("get cart --url={url}"),
        format!("worker 0 --data w --master {url}"),
        "get --help".to_owned(),
    ] {
        let mut command = cluster.env.command(binary());
        command.args(line.split(' ')).env("CATSTORE_MASTER", url);
        let output = catstore_harness::run_command(command, &[]);
        let text = output.text() + &output.stderr;
        assert!(!text.is_empty() && !text.contains(token), "{line}: {text}");
    }
}

#[test]
fn prune_revokes_only_the_declared_tokens_of_other_databases() {
    let cluster = catstore_harness::Cluster::start();
    let mut tokens = Vec::new();
    for name in ["shop", "old"] {
        let token = cluster.run(&["token", "database"]).assert_exit(0).text();
        std::fs::write(cluster.env.path(name), &token).unwrap();
        cluster
            .run(&["database", "apply", name, "--tokens", cluster.env.path(name).to_str().unwrap()])
            .assert_exit(0);
        tokens.push(token.trim().to_owned());
    }
    tokens.push(
        cluster.run(&["database", "token", "old", "--name", "manual", "--json"]).json()["token"]
            .as_str()
            .unwrap()
            .into(),
    );
    let accepted =
        || {
            Vec::from_iter(tokens.iter().map(|token| {
                Redis::connect(cluster.server.port).unwrap().call(&["AUTH", token]) == Value::ok()
            }))
        };
    cluster.run(&["database", "prune", "shop"]).assert_exit(2);
    assert_eq!(accepted(), [true, true, true]);
    cluster.run(&["database", "prune", "shop", "--yes"]).assert_exit(0);
    assert_eq!(accepted(), [true, false, true]);
}
