//! Generates scripts for wrk, runs it, and parses its output.

use super::Result;
use super::dataset::{BATCH, Dataset};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Lua code that seeds each wrk thread differently. Every thread has its own Lua state.
const SEED_THREADS: &str = "local threads = 0\n\
                     function setup(thread) threads = threads + 1; thread:set('number', threads) end\n\
                     function init(args) math.randomseed(number * 7919 + os.time()) end\n";

/// Lua code that splits a template request around its key. Formatting each request from scratch would take
/// CPU time from the server; redis-benchmark uses the same optimization.
const SPLIT_TEMPLATE: &str = "local head, tail\n\
                   local function cut(template, middle)\n\
                   \x20 local from, to = template:find(middle, 1, true)\n\
                   \x20 head, tail = template:sub(1, from - 1), template:sub(to + 1)\n\
                   end\n";

/// A Lua script on disk.
pub struct Script {
    path: PathBuf,
}

/// The result of one measurement.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    pub per_second: f64,
    /// 99th percentile latency in milliseconds.
    pub p99: f64,
}

impl Script {
    /// Writes a script that gets random keys.
    pub fn get(dir: &Path, data: &Dataset) -> Result<Script> {
        Script::write(dir.join("get.lua"), data, "GET", "nil")
    }

    /// Writes a script that puts random keys.
    pub fn put(dir: &Path, data: &Dataset) -> Result<Script> {
        Script::write(dir.join("put.lua"), data, "PUT", &format!("string.rep('v', {})", data.size))
    }

    /// Writes a script that posts JSON with a random base64 key, as etcd's gateway expects. `extra_fields` is
    /// appended to the JSON object. All keys must have the same length.
    pub fn post(
        dir: &Path,
        url_path: &str,
        keys: impl Iterator<Item = String>,
        extra_fields: &str,
    ) -> Result<Script> {
        let name = url_path.replace('/', "-");
        let list = dir.join(format!("{name}.keys"));
        let keys: Vec<String> = keys.map(|key| BASE64.encode(key)).collect();
        if keys.iter().any(|key| key.len() != keys[0].len()) {
            return Err("all keys must have the same length".into());
        }
        fs::write(&list, keys.join("\n"))?;
        let script = format!(
            "{SEED_THREADS}{SPLIT_TEMPLATE}local keys = {{}}\n\
             for line in io.lines('{}') do keys[#keys + 1] = line end\n\
             local headers = {{ ['Content-Type'] = 'application/json' }}\n\
             function request()\n\
             \x20 if not head then\n\
             \x20   cut(wrk.format('POST', '{url_path}', headers, '{{\"key\":\"' .. keys[1] .. '\"{extra_fields}}}'), keys[1])\n\
             \x20 end\n\
             \x20 return head .. keys[math.random(1, #keys)] .. tail\n\
             end\n",
            list.display()
        );
        let path = dir.join(format!("{name}.lua"));
        fs::write(&path, script)?;
        Ok(Script { path })
    }

    fn write(path: PathBuf, data: &Dataset, method: &str, body: &str) -> Result<Script> {
        // The percent-encoded form of `Dataset::key`.
        let key = format!("string.format('%%7B%d%%7D-%07d', math.floor(number / {BATCH}), number)");
        let script = format!(
            "{SEED_THREADS}{SPLIT_TEMPLATE}function request()\n\
             \x20 if not head then cut(wrk.format('{method}', '/kv/KEY', nil, {body}), 'KEY') end\n\
             \x20 local number = math.random(0, {} - 1)\n\
             \x20 return head .. {key} .. tail\n\
             end\n",
            data.keys
        );
        fs::write(&path, script)?;
        Ok(Script { path })
    }
}

/// Runs `script` against `address`. Fails on any non-2xx response, socket error, or ten-second timeout.
pub fn run(script: &Script, address: &str, connections: usize, seconds: u64) -> Result<Sample> {
    let output = Command::new("wrk")
        .args([&format!("-t{}", connections.min(2)), "--latency", "--timeout=10s"])
        .args([&format!("-c{connections}"), &format!("-d{seconds}s")])
        .arg("-s")
        .arg(&script.path)
        .arg(format!("http://{address}/"))
        .output()
        .map_err(|error| format!("cannot run wrk: {error}; run `scripts/setup bench`"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        return Err(format!("wrk failed: {text}{}", String::from_utf8_lossy(&output.stderr)).into());
    }
    match text.lines().find(|line| line.contains("Non-2xx") || line.contains("Socket errors")) {
        Some(line) => Err(format!("wrk at {address}: {}", line.trim()).into()),
        None => parse_output(&text),
    }
}

/// Parses wrk's output.
fn parse_output(text: &str) -> Result<Sample> {
    let per_second = field(text, "Requests/sec:").and_then(|value| value.parse().ok());
    let p99 = field(text, "99%").and_then(milliseconds);
    match (per_second, p99) {
        (Some(per_second), Some(p99)) => Ok(Sample { per_second, p99 }),
        _ => Err(format!("unexpected wrk output: {text}").into()),
    }
}

fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.trim().strip_prefix(name)).map(str::trim)
}

/// Parses a duration such as `456.00us`, `1.23ms` or `1.20s`.
fn milliseconds(value: &str) -> Option<f64> {
    for (unit, factor) in [("us", 0.001), ("ms", 1.0), ("s", 1000.0)] {
        if let Some(number) = value.strip_suffix(unit) {
            return number.parse::<f64>().ok().map(|number| number * factor);
        }
    }
    None
}
