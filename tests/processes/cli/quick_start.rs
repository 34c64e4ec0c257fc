//! The quick-start commands and the legacy command lines work exactly as documented.

use catstore_harness::{Node, NodeSpec, TestEnv, free_port};
use std::path::Path;
use std::process::Command;

/// Returns the spec for `catstore ARGS` as a user would type it. There is no `--data`, so the default data
/// directory is used.
fn user_command(env: &TestEnv, port: u16, args: &[&str]) -> NodeSpec {
    let mut spec = env.node_spec("master", port, &[]);
    spec.args = args.iter().map(|arg| (*arg).to_owned()).collect();
    spec
}

fn start_nodes(env: &TestEnv, master_port: u16, worker_port: u16, cwd: &Path) -> (Node, Node) {
    let master_arg = master_port.to_string();
    let worker_arg = worker_port.to_string();
    let master = user_command(env, master_port, &["master", &master_arg]).cwd(cwd).spawn();
    let worker = ["worker", &worker_arg, "--master", &master_arg, "--clone", "0"];
    let worker = user_command(env, worker_port, &worker).cwd(cwd).spawn();
    (worker, master)
}

#[test]
fn quick_start_works_and_data_survives_a_restart() {
    let env = TestEnv::new();
    let master_port = free_port();
    let worker_port = free_port();
    let (mut worker, mut master) = start_nodes(&env, master_port, worker_port, &env.path("cwd"));

    let data_dir = |role: &str, port: u16| env.path("data").join(format!("catstore/{role}-{port}"));
    let worker_dir = data_dir("worker", worker_port);
    let expected = format!("ready worker 0 at http://127.0.0.1:{worker_port} data {}", worker_dir.display());
    assert_eq!(worker.ready_line, expected);
    let expected_master =
        format!("http://127.0.0.1:{master_port} data {}", data_dir("master", master_port).display());
    assert!(
        master.ready_line.starts_with("ready master") && master.ready_line.ends_with(&expected_master),
        "{}",
        master.ready_line
    );

    env.run_at(&master, &["put", "A", "happy"]).assert_exit(0);
    assert_eq!(env.run_at(&master, &["get", "A"]).assert_exit(0).text(), "happy");

    worker.stop();
    master.stop();
    drop((worker, master));
    let elsewhere = env.path("elsewhere");
    std::fs::create_dir(&elsewhere).unwrap();
    let (mut worker, mut master) = start_nodes(&env, master_port, worker_port, &elsewhere);
    assert_eq!(worker.ready_line, expected);
    assert_eq!(env.run_at(&master, &["get", "A"]).assert_exit(0).text(), "happy");
    env.run_at(&master, &["put", "A", "happier"]).assert_exit(0);

    worker.stop();
    master.stop();
    assert_eq!(std::fs::read_dir(env.path("cwd")).unwrap().count(), 0);
}

#[test]
fn data_directory_is_determined_by_environment_variables() {
    let env = TestEnv::new();
    let port = free_port();
    let mut spec = user_command(&env, port, &["master", &port.to_string()]);
    // Without `XDG_DATA_HOME`, the directory is under `HOME`.
    spec.env_vars.retain(|(key, _)| key != "XDG_DATA_HOME");
    let default_dir = env.path("home").join(format!(".local/share/catstore/master-{port}"));
    assert!(spec.spawn().ready_line.ends_with(&format!("data {}", default_dir.display())));
    let custom_dir = env.path("chosen/deep/below").display().to_string();
    assert!(
        spec.env("CATSTORE_DATA", &custom_dir).spawn().ready_line.ends_with(&format!("data {custom_dir}"))
    );
}

/// Runs a shell command in `cwd` with the binary on `PATH`. Returns whether it succeeded, and its combined
/// output.
fn shell(env: &TestEnv, cwd: &Path, line: &str) -> (bool, String) {
    let binary_dir =
        Path::new(catstore_harness::binary()).parent().expect("the binary has a parent directory");
    let path = format!("{}:{}", binary_dir.display(), std::env::var("PATH").unwrap_or_default());
    let mut command: Command = env.command("sh");
    command.args(["-c", line]).current_dir(cwd).env("PATH", path);
    let output = catstore_harness::run_command(command, &[]);
    (output.code == 0, format!("{}{}", output.text(), output.stderr))
}

#[test]
fn legacy_commands_work_as_typed() {
    let env = TestEnv::new();
    let project = Path::new(env!("CARGO_MANIFEST_DIR"));
    let cwd = env.path("cwd");
    std::fs::copy(project.join("examples/cat.jpg"), cwd.join("cat.jpg")).expect("examples/cat.jpg");

    let master_port = free_port();
    let worker_port = free_port();
    let clone_port = free_port();
    let master = user_command(&env, master_port, &["master", &master_port.to_string()]).spawn();
    let worker = user_command(&env, worker_port, &["worker", &worker_port.to_string()])
        .env("MASTER", &master_port.to_string())
        .spawn();
    assert!(worker.ready_line.starts_with("ready worker 0 at "), "{}", worker.ready_line);

    let scripts = project.join("examples");
    let line = format!("{0}/start-master {master_port} && {0}/demo {worker_port} 0", scripts.display());
    let (succeeded, output) = shell(&env, &cwd, &line);
    assert!(succeeded, "{line}\n{output}");

    let clone = user_command(&env, clone_port, &["worker", &clone_port.to_string()])
        .env("MASTER", &master_port.to_string())
        .env("CLONE", "0");
    let mut clone = clone.spawn();
    assert!(clone.ready_line.starts_with("ready worker 1 at "), "{}", clone.ready_line);
    clone.wait_for_log("worker 1 matches worker 0");

    let (succeeded, output) = shell(
        &env,
        &cwd,
        &format!("curl -sS localhost:{master_port}/master; curl -sS localhost:{worker_port}/worker"),
    );
    assert!(succeeded, "{output}");
    assert!(output.contains("\"workers\"") && output.contains("\"uuid\""), "{output}");

    // The legacy examples use `--X`, which curl accepts as an abbreviation of `--xattr`.
    let curl = |path: &str| shell(&env, &cwd, &format!("curl -sS --X http://localhost:{worker_port}/{path}"));
    if !curl("health").0 {
        catstore_harness::skip("this curl does not support the abbreviation --X");
        return;
    }
    assert!(curl("put/'A'/'happy'").0);
    assert!(curl("put_file/'B'/'cat.jpg'").0);
    assert_eq!(curl("get/'A'/").1, "happy");
    let picture = std::fs::read(cwd.join("cat.jpg")).unwrap();
    assert_eq!(worker.get("/get/B").assert_status(200).body, picture);
    assert_eq!(master.get("/get/B").assert_status(200).body, picture);
    assert_eq!(clone.get("/get/B").assert_status(200).body, picture);
    clone.get("/clear/1").assert_problem(409, "conflict");
    assert!(curl("delete/'A'").0);
    worker.get("/get/A").assert_problem(404, "not_found");
    worker.get("/get/B").assert_status(200);
    assert!(curl("clear/0").0);
    worker.get("/get/B").assert_problem(404, "not_found");
    clone.get("/get/B").assert_problem(404, "not_found");

    // The clone restarts with the same command line. `CLONE` has no effect, because the worker already belongs to
    // that group.
    clone.stop();
    clone.restart();
    assert!(clone.ready_line.starts_with("ready worker 1 at "), "{}", clone.ready_line);
}
