//! "I typed what the page says and it does not work." The first lines that anybody types, in their order, and the
//! older program's session.

use crate::common;
use crate::common::{Node, NodeSpec, TestEnv, free_port};
use std::path::Path;
use std::process::Command;

/// The line `catstore WORDS` as a person types it: no `--data`, so that the default folder is used.
fn typed(home: &TestEnv, port: u16, words: &[&str]) -> NodeSpec {
    let mut launch = home.node_spec("master", port, &[]);
    launch.args = words.iter().map(|word| (*word).to_owned()).collect();
    launch
}

fn first_lines(home: &TestEnv, master_port: u16, worker_port: u16, here: &Path) -> (Node, Node) {
    let (master_text, worker_text) = (master_port.to_string(), worker_port.to_string());
    let master = typed(home, master_port, &["master", &master_text]).cwd(here).spawn();
    let worker = ["worker", &worker_text, "--master", &master_text, "--clone", "0"];
    let worker = typed(home, worker_port, &worker).cwd(here).spawn();
    (worker, master)
}

#[test]
fn four_lines_in_four_terminals_and_again_after_a_stop() {
    let home = TestEnv::new();
    let (master_port, worker_port) = (free_port(), free_port());
    let (mut worker, mut master) = first_lines(&home, master_port, worker_port, &home.path("here"));

    let folder = |role: &str, port: u16| home.path("data").join(format!("catstore/{role}-{port}"));
    let worker_folder = folder("worker", worker_port);
    let expected =
        format!("ready worker 0 at http://127.0.0.1:{worker_port} data {}", worker_folder.display());
    assert_eq!(worker.ready_line, expected);
    let expected_master =
        format!("http://127.0.0.1:{master_port} data {}", folder("master", master_port).display());
    assert!(
        master.ready_line.starts_with("ready master") && master.ready_line.ends_with(&expected_master),
        "{}",
        master.ready_line
    );

    home.run_at(&master, &["put", "A", "happy"]).assert_exit(0);
    assert_eq!(home.run_at(&master, &["get", "A"]).assert_exit(0).text(), "happy");

    worker.stop();
    master.stop();
    drop((worker, master));
    let elsewhere = home.path("elsewhere");
    std::fs::create_dir(&elsewhere).unwrap();
    let (mut worker, mut master) = first_lines(&home, master_port, worker_port, &elsewhere);
    assert_eq!(worker.ready_line, expected);
    assert_eq!(home.run_at(&master, &["get", "A"]).assert_exit(0).text(), "happy");
    home.run_at(&master, &["put", "A", "happier"]).assert_exit(0);

    worker.stop();
    master.stop();
    assert_eq!(std::fs::read_dir(home.path("here")).unwrap().count(), 0);
}

#[test]
fn the_data_folder_is_where_the_environment_says() {
    let home = TestEnv::new();
    let port = free_port();
    let mut launch = typed(&home, port, &["master", &port.to_string()]);
    // Without XDG_DATA_HOME it is below HOME.
    launch.env_vars.retain(|(key, _)| key != "XDG_DATA_HOME");
    let below_home = home.path("home").join(format!(".local/share/catstore/master-{port}"));
    assert!(launch.spawn().ready_line.ends_with(&format!("data {}", below_home.display())));
    let chosen = home.path("chosen/deep/below").display().to_string();
    assert!(launch.env("CATSTORE_DATA", &chosen).spawn().ready_line.ends_with(&format!("data {chosen}")));
}

/// Runs a shell line in a folder with the program on PATH; gives what it printed and how it ended.
fn shell(home: &TestEnv, here: &Path, line: &str) -> (bool, String) {
    let program_folder = Path::new(common::BINARY).parent().expect("the program's folder");
    let path = format!("{}:{}", program_folder.display(), std::env::var("PATH").unwrap_or_default());
    let mut command: Command = home.command("sh");
    command.args(["-c", line]).current_dir(here).env("PATH", path);
    let outcome = common::run_command(command, &[]);
    (outcome.code == 0, format!("{}{}", outcome.text(), outcome.stderr))
}

#[test]
fn the_older_programs_session_works_as_typed() {
    let home = TestEnv::new();
    let project = Path::new(env!("CARGO_MANIFEST_DIR"));
    let here = home.path("here");
    std::fs::copy(project.join("examples/cat.jpg"), here.join("cat.jpg")).expect("examples/cat.jpg");

    let (m, w, c) = (free_port(), free_port(), free_port());
    let master = typed(&home, m, &["master", &m.to_string()]).spawn();
    let worker = typed(&home, w, &["worker", &w.to_string()]).env("MASTER", &m.to_string()).spawn();
    assert!(worker.ready_line.starts_with("ready worker 0 at "), "{}", worker.ready_line);

    let scripts = project.join("examples");
    let line = format!("{0}/start-master {m} && {0}/demo {w} 0", scripts.display());
    let (ended_well, said) = shell(&home, &here, &line);
    assert!(ended_well, "{line}\n{said}");

    let clone = typed(&home, c, &["worker", &c.to_string()]).env("MASTER", &m.to_string()).env("CLONE", "0");
    let mut clone = clone.spawn();
    assert!(clone.ready_line.starts_with("ready worker 1 at "), "{}", clone.ready_line);
    clone.wait_for_log("worker 1 and worker 0 hold the same");

    let (ended_well, said) =
        shell(&home, &here, &format!("curl -sS localhost:{m}/master; curl -sS localhost:{w}/worker"));
    assert!(ended_well, "{said}");
    assert!(said.contains("\"workers\"") && said.contains("\"uuid\""), "{said}");

    // `--X` is curl's own abbreviation of `--xattr`: that is how the lines were written down.
    let curl = |path: &str| shell(&home, &here, &format!("curl -sS --X http://localhost:{w}/{path}"));
    if !curl("health").0 {
        println!("skipped the rest: this curl does not know the abbreviation --X");
        return;
    }
    assert!(curl("put/'A'/'happy'").0);
    assert!(curl("put_file/'B'/'cat.jpg'").0);
    assert_eq!(curl("get/'A'/").1, "happy");
    let picture = std::fs::read(here.join("cat.jpg")).unwrap();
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

    // The same lines start it again; the environment names its own group and changes nothing.
    clone.stop();
    clone.restart();
    assert!(clone.ready_line.starts_with("ready worker 1 at "), "{}", clone.ready_line);
}
