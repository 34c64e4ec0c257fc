//! Runs the shell commands in README.md in order, and checks their effects.
//!
//! Commands run as written, except that ports are replaced with free ones and the home and working directories are
//! temporary. `make` commands are not run; the test only checks that their targets exist. Without `redis-cli`, the
//! harness sends its commands.
//! Every other command needs an arm in [`Shell::check`], or the test fails.

use catstore_harness::redis_client::Redis;
use catstore_harness::{Node, TestEnv, binary, free_port, is_installed, run_command, wait_until};
use std::collections::BTreeMap;
use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;

const README: &str = include_str!("../../../README.md");
const MAKEFILE: &str = include_str!("../../../Makefile");
const IMAGE: &[u8] = include_bytes!("../../../examples/cat.jpg");

/// The ports that the README uses.
const PORTS: RangeInclusive<u16> = 3000..=3003;
const MASTER_PORT: u16 = 3000;
/// The keys that the quick start creates, in byte order.
const KEYS: [&str; 5] = ["A", "B", "cat", "session", "visits"];

/// Returns the commands in the `sh` code blocks of `markdown`, without comments.
///
/// Panics on any other kind of code block that could hide a command from the test.
fn shell_commands(markdown: &str) -> Vec<&str> {
    let mut commands = Vec::new();
    let mut language = None;
    for line in markdown.lines() {
        match (language, line.trim_start().strip_prefix("```")) {
            (None, Some(name @ ("sh" | "text" | "rust"))) => language = Some(name),
            (None, Some(name)) => panic!("code block has the language {name:?}; use sh, text or rust"),
            (None, None) => assert!(!line.starts_with("    "), "use a fenced code block for {line:?}"),
            (Some(_), Some(_)) => language = None,
            (Some("sh"), None) => commands.push(line.split(" #").next().unwrap().trim()),
            (Some(_), None) => {}
        }
    }
    commands.retain(|command| !command.is_empty() && !command.starts_with('#'));
    commands
}

/// The shell session of a user following the README.
struct Shell {
    /// The running nodes, keyed by the port that the README uses for them. Declared first, so that they are dropped
    /// before `env`.
    nodes: BTreeMap<u16, Node>,
    /// Maps each port in the README to a free one.
    ports: BTreeMap<u16, u16>,
    env: TestEnv,
}

impl Shell {
    fn new() -> Shell {
        let env = TestEnv::new();
        fs::create_dir(env.path("cwd/examples")).unwrap();
        fs::write(env.path("cwd/examples/cat.jpg"), IMAGE).unwrap();
        Shell { nodes: BTreeMap::new(), ports: PORTS.map(|port| (port, free_port())).collect(), env }
    }

    fn master(&self) -> &Node {
        &self.nodes[&MASTER_PORT]
    }

    /// Returns environment variables that add the binary under test to `PATH` and override the CLI's default port.
    fn variables(&self) -> [(&'static str, String); 2] {
        let binary_dir = Path::new(binary()).parent().unwrap();
        [
            ("PATH", format!("{}:{}", binary_dir.display(), std::env::var("PATH").unwrap_or_default())),
            ("CATSTORE_MASTER", self.ports[&MASTER_PORT].to_string()),
        ]
    }

    fn substitute_ports(&self, command: &str) -> String {
        let substitute = |piece: &str| {
            let digits = piece.trim_end_matches(|character: char| !character.is_ascii_digit());
            match digits.parse().ok().and_then(|port| self.ports.get(&port)) {
                Some(port) => format!("{port}{}", &piece[digits.len()..]),
                None => piece.to_owned(),
            }
        };
        command.split_inclusive(|character: char| !character.is_ascii_digit()).map(substitute).collect()
    }

    /// Runs a command that must succeed, and returns its standard output.
    fn run(&self, command: &str) -> String {
        if let Some(arguments) = command.strip_prefix("redis-cli -p 3000 ")
            && !is_installed("redis-cli")
        {
            return Redis::connect(self.master().port).unwrap().query(arguments).unwrap().text() + "\n";
        }
        let mut shell = self.env.command("sh");
        shell.args(["-c", &self.substitute_ports(command)]).envs(self.variables());
        run_command(shell, &[]).assert_exit(0).text()
    }

    /// Starts a node and waits for its ready line, which must begin with `ready {name}`.
    fn start(&mut self, command: &str, name: &str) {
        let port: u16 = command.split(' ').nth(2).map_or(MASTER_PORT, |port| port.parse().unwrap());
        let mut spec = self.env.node_spec("node", self.ports[&port], &[]);
        spec.program = "/bin/sh".to_owned();
        spec.args = vec!["-c".to_owned(), format!("exec {}", self.substitute_ports(command))];
        spec = spec.env("CATSTORE_PORT", &self.ports[&port].to_string());
        let node = self.variables().iter().fold(spec, |spec, (key, value)| spec.env(key, value)).spawn();
        assert!(node.ready_line.starts_with(&format!("ready {name} at ")), "{}", node.ready_line);
        self.nodes.insert(port, node);
    }

    /// Runs one command of the README and checks its effect.
    fn check(&mut self, command: &str) {
        match command {
            "catstore server" => self.start(command, "server 0"),
            "catstore master 3000" => {
                self.nodes.remove(&MASTER_PORT).unwrap().stop();
                self.start(command, "master");
            }
            "catstore worker 3001 --master 3000" => self.start(command, "worker 0"),
            "catstore worker 3002 --master 3000 --clone 0" => self.start(command, "worker 1"),
            "catstore worker 3003 --master 3000 --clone 0" => self.start(command, "worker 2"),
            "catstore put A happy" => self.check_write(command, "A", b"happy"),
            "catstore get A" | "curl localhost:3000/kv/A" => assert_eq!(self.run(command), "happy"),
            "curl -X PUT --data-binary hello localhost:3000/kv/B" => self.check_write(command, "B", b"hello"),
            "redis-cli -p 3000 get B" => assert_eq!(self.run(command), "hello\n"),
            "redis-cli -p 3000 incr visits" => self.check_write(command, "visits", b"1"),
            "catstore put-file cat examples/cat.jpg" => self.check_write(command, "cat", IMAGE),
            "catstore put session abc --ttl 1h" => {
                self.check_write(command, "session", b"abc");
                let stat = self.env.run_at(self.master(), &["stat", "session", "--json"]).json();
                assert!((3_000_000..=3_600_000).contains(&stat["ttl_ms"].as_u64().unwrap()), "{stat}");
            }
            "catstore backup keys.tar" => {
                self.run(command);
                assert_eq!(self.run("catstore list --keys-only").lines().collect::<Vec<_>>(), KEYS);
                self.run("catstore restore keys.tar --dry-run");
                assert_eq!(self.run("tar -xOf keys.tar A"), "happy");
            }
            "catstore status" => {
                let status = self.run(command);
                assert!(self.nodes.values().all(|node| status.contains(&node.address())), "{status}");
            }
            _ => check_without_running(command),
        }
    }

    fn check_write(&self, command: &str, key: &str, value: &[u8]) {
        assert_eq!(self.master().value(key), None);
        self.run(command);
        self.master().assert_value(key, value);
    }
}

/// Checks that `command` refers to an existing make target.
fn check_without_running(command: &str) {
    match command.split(' ').collect::<Vec<_>>()[..] {
        ["make", target] => assert!(MAKEFILE.contains(&format!("\n{target}:")), "no make target {target}"),
        _ => panic!("README.md has a command that is not tested: {command}"),
    }
}

#[test]
fn commands_work_as_written() {
    let mut shell = Shell::new();
    for command in shell_commands(README) {
        println!("$ {command}");
        shell.check(command);
    }
    wait_until("the group tolerates one failure", || {
        shell.run("catstore status").contains("tolerates 1 failure among 3 voters").then_some(())
    });
}

#[test]
#[should_panic(expected = "not tested: catstore clear --all")]
fn untested_command_fails() {
    Shell::new().check(shell_commands("```sh\ncatstore clear --all  # Comment\n```")[0]);
}
