//! A minimal Redis client: RESP2 over a plain socket. Also starts real Redis servers.

use crate::http_client::{connect, invalid_data, read_line};
use crate::{ChildGuard, TestEnv, free_port, wait_until};
use std::io::{self, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Stdio;

/// A RESP2 reply.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value {
    Nil,
    Simple(String),
    Error(String),
    Integer(i64),
    Bulk(Vec<u8>),
    Array(Vec<Value>),
}

impl Value {
    /// Returns the `OK` status reply.
    pub fn ok() -> Value {
        Value::Simple("OK".into())
    }

    /// Returns all strings and numbers of the reply, separated by spaces.
    pub fn text(&self) -> String {
        match self {
            Value::Nil => String::new(),
            Value::Simple(text) | Value::Error(text) => text.clone(),
            Value::Integer(number) => number.to_string(),
            Value::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            Value::Array(items) => items.iter().map(Value::text).collect::<Vec<_>>().join(" "),
        }
    }

    /// Asserts that this is an error that contains `text`.
    #[track_caller]
    pub fn assert_error(&self, text: &str) {
        let shown = || format!("{self:?}").chars().take(300).collect::<String>();
        assert!(
            matches!(self, Value::Error(error) if error.contains(text)),
            "expected {text:?}: {}",
            shown()
        );
    }
}

/// A connection to one node.
pub struct Redis(pub BufReader<TcpStream>);

impl Redis {
    /// Connects to the node on `port` without sending anything.
    pub fn connect(port: u16) -> io::Result<Redis> {
        Ok(Redis(BufReader::new(connect(port)?)))
    }

    /// Sends a command with space-separated arguments, and reads the reply.
    pub fn query(&mut self, command: &str) -> io::Result<Value> {
        let args: Vec<&str> = command.split(' ').collect();
        self.send(&encode_command(&args))?;
        self.read()
    }

    /// Sends one command and returns its reply.
    pub fn call(&mut self, args: &[impl AsRef<[u8]>]) -> Value {
        self.send(&encode_command(args)).expect("the connection works");
        self.read().expect("the connection works")
    }

    /// Sends commands with space-separated arguments in one write, and returns their replies.
    pub fn pipeline(&mut self, commands: &[impl AsRef<str>]) -> Vec<Value> {
        let encode = |command: &str| encode_command(&command.split(' ').collect::<Vec<_>>());
        self.send(&commands.iter().flat_map(|command| encode(command.as_ref())).collect::<Vec<_>>())
            .expect("the connection works");
        commands.iter().map(|_| self.read().expect("the connection works")).collect()
    }

    /// Runs commands between `MULTI` and `EXEC`, and returns the reply to `EXEC`.
    pub fn transaction(&mut self, commands: &[impl AsRef<str>]) -> Value {
        let commands = ["MULTI"].into_iter().chain(commands.iter().map(AsRef::as_ref)).chain(["EXEC"]);
        self.pipeline(&commands.collect::<Vec<_>>()).pop().expect("EXEC has a reply")
    }

    /// Sends raw bytes.
    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.get_mut().write_all(bytes)
    }

    /// Reads one reply.
    pub fn read(&mut self) -> io::Result<Value> {
        let line = read_line(&mut self.0)?;
        let (kind, rest) = line.split_at_checked(1).ok_or_else(|| invalid_data("empty reply line"))?;
        let number = || rest.parse().map_err(|_| invalid_data(&format!("not a number: {line:?}")));
        Ok(match kind {
            "+" => Value::Simple(rest.to_owned()),
            "-" => Value::Error(rest.to_owned()),
            ":" => Value::Integer(number()?),
            "$" | "*" if number()? < 0 => Value::Nil,
            "$" => {
                let mut bytes = vec![0; number()? as usize + 2];
                self.0.read_exact(&mut bytes)?;
                bytes.truncate(bytes.len() - 2);
                Value::Bulk(bytes)
            }
            "*" => Value::Array((0..number()?).map(|_| self.read()).collect::<io::Result<_>>()?),
            _ => return Err(invalid_data(&format!("not a reply: {line:?}"))),
        })
    }
}

/// Encodes a command as a RESP array.
pub fn encode_command(args: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args.iter().map(AsRef::as_ref) {
        bytes.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        bytes.extend_from_slice(arg);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

/// Starts `program`, which is a build of Redis or Valkey, and waits until it has loaded its data. Returns its
/// process and its port.
pub fn start_redis_server(env: &TestEnv, program: &str, options: &[&str]) -> (ChildGuard, u16) {
    let port = free_port();
    let mut command = env.command(program);
    command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", ""]).args(options);
    let process =
        command.stdout(Stdio::null()).spawn().expect("the server is installed; run scripts/setup test");
    let server = ChildGuard(process);
    wait_until("the server has loaded its data", || {
        match Redis::connect(port).ok()?.query("DBSIZE").ok()? {
            Value::Error(error) if error.starts_with("LOADING") => None,
            _ => Some(()),
        }
    });
    (server, port)
}

/// Returns the path of the Redis 8 that `scripts/setup test` installs. It comes from conda-forge, so a
/// machine with only apt lacks it, and the test is then reported as skipped even in CI.
pub fn current_redis() -> Option<String> {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/redis-8/bin/redis-server");
    if !std::path::Path::new(path).exists() {
        crate::report_skipped("Redis 8 is missing; install micromamba, and run `scripts/setup test`");
        return None;
    }
    Some(path.to_owned())
}

/// Returns the builds of Redis and Valkey that `CATSTORE_TEST_SERVERS` lists, separated by spaces. The
/// default is the one that the system has. One that is missing is skipped.
pub fn servers_to_test() -> Vec<String> {
    let list = std::env::var("CATSTORE_TEST_SERVERS").unwrap_or_else(|_| "redis-server".into());
    list.split(' ').filter(|program| crate::has_program(program)).map(str::to_owned).collect()
}
