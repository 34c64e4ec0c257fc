//! Generates write load with wrk.

use crate::servers::{BATCH, key};
use crate::{Result, VALUE_SIZE};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const CONNECTIONS: usize = 50;

/// Lua code that is appended to every script. The script must define `placeholder`, `random_key()`, and
/// `template()`, which returns a request containing the placeholder. The template is split once, because
/// formatting each request would take CPU time away from the server. Each wrk thread has its own Lua state and
/// random seed.
const REQUEST_LOOP: &str = "
local threads, head, tail = 0
function setup(thread) threads = threads + 1; thread:set('number', threads) end
function init(args) math.randomseed(number * 7919 + os.time()) end
function request()
  if not head then
    local text = template()
    local from, to = text:find(placeholder, 1, true)
    head, tail = text:sub(1, from - 1), text:sub(to + 1)
  end
  return head .. random_key() .. tail
end
";

/// A Lua script that puts random keys.
pub struct Script {
    path: PathBuf,
}

impl Script {
    /// Writes the script for catstore.
    pub fn catstore(dir: &Path, keys: usize) -> Result<Script> {
        // `random_key` returns the percent-encoded form of `key`.
        let definitions = format!(
            "local placeholder = 'KEY'
             local function template() return wrk.format('PUT', '/kv/KEY', nil, string.rep('v', {VALUE_SIZE})) end
             local function random_key()
               local number = math.random(0, {keys} - 1)
               return string.format('%%7B%05d%%7D-%08d', math.floor(number / {BATCH}), number)
             end"
        );
        Script::write(dir.join("catstore.lua"), &definitions)
    }

    /// Writes the script for etcd's JSON gateway. All keys have the same length, so `Content-Length` is constant.
    pub fn etcd(dir: &Path, keys: usize) -> Result<Script> {
        let list = dir.join("etcd.keys");
        let keys: Vec<String> = (0..keys).map(|number| BASE64.encode(key(number))).collect();
        fs::write(&list, keys.join("\n"))?;
        let (list, value) = (list.display(), BASE64.encode("v".repeat(VALUE_SIZE)));
        let definitions = format!(
            r#"local keys = {{}}
               for line in io.lines('{list}') do keys[#keys + 1] = line end
               local placeholder = keys[1]
               local body = '{{"key":"' .. placeholder .. '","value":"{value}"}}'
               local function template() return wrk.format('POST', '/v3/kv/put', nil, body) end
               local function random_key() return keys[math.random(1, #keys)] end"#
        );
        Script::write(dir.join("etcd.lua"), &definitions)
    }

    fn write(path: PathBuf, definitions: &str) -> Result<Script> {
        fs::write(&path, format!("{definitions}{REQUEST_LOOP}"))?;
        Ok(Script { path })
    }

    /// Runs wrk and returns the throughput in requests per second. Fails on any non-2xx response or socket error,
    /// or if a request takes more than ten seconds.
    pub fn run(&self, port: u16, seconds: usize) -> Result<f64> {
        let output = Command::new("wrk")
            .args(["-t2", "--timeout=10s", &format!("-c{CONNECTIONS}"), &format!("-d{seconds}s"), "-s"])
            .arg(&self.path)
            .arg(format!("http://127.0.0.1:{port}/"))
            .output()
            .map_err(|error| format!("cannot run wrk: {error}; run `scripts/setup bench-watch`"))?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let failed = !output.status.success() || text.contains("Non-2xx") || text.contains("Socket errors");
        let rate = text.lines().find_map(|line| line.strip_prefix("Requests/sec:")?.trim().parse().ok());
        rate.filter(|_| !failed).ok_or_else(|| format!("wrk failed: {text}").into())
    }
}
