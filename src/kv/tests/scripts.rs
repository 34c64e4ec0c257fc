//! Tests for script semantics, the Lua libraries, and attacks on the sandbox.

use super::*;
use crate::access::DatabaseId;
use crate::kv::txn::ScriptHandler;
use crate::kv::types::script_call::execute_script_call;
use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

fn group_with(real_time: bool, time_us: u64) -> Group {
    let defaults = Config::default();
    let scripts = ScriptConfig { handler: Some(execute_script_call), real_time, isolates_compiler: false };
    let heavy = Limits { time_us: time_us.min(defaults.heavy.time_us), ..defaults.heavy };
    Group::with_config(Config { scripts, heavy, long: Limits { time_us, ..Limits::BOUNDED }, ..defaults })
}

/// Creates a group whose script time limit does not depend on machine load.
pub(super) fn group() -> Group {
    group_with(false, 500_000)
}

pub(super) fn script(source: &str) -> Transaction {
    let script = Script::new(source.as_bytes()).unwrap();
    Transaction::single(Command::Script(Box::new(ScriptCommand::new(script, 0, vec![], vec![], false))))
}

#[test]
fn request_carries_each_source_once() {
    let [first, second] = ["1", "2"].map(|name| script(&name.repeat(10_000)));
    let both = Transaction::atomic([&second, &first, &second].map(|call| call.commands[0].clone()));
    let request = Request::new(Caller::admin(), vec![first.clone(), both, first, second]);
    let encoded = postcard::to_vec(&request).unwrap();
    assert!(encoded.len() < 21_000 && request.size().abs_diff(encoded.len()) < 100, "{}", encoded.len());
    assert_eq!(postcard::from_bytes::<Request>(&encoded).unwrap(), request);
}

/// Runs `source` as `caller`, and returns the reply or the transaction's error as text.
fn eval_as(group: &mut Group, caller: Caller, source: &str) -> String {
    fn show(reply: &Reply) -> String {
        match reply {
            Reply::Bytes(bytes) => String::from_utf8_lossy(bytes).into_owned(),
            Reply::Integer(integer) => integer.to_string(),
            Reply::Array(elements) => {
                format!("[{}]", elements.iter().map(show).collect::<Vec<_>>().join(" "))
            }
            Reply::Error(error) => format!("-{}", error.text()),
            reply => format!("{reply:?}"),
        }
    }
    match group.submit(&Request::single(caller, script(source))).results.remove(0) {
        Ok(outcome) => show(&outcome.into_reply()),
        Err(error) => format!("aborted: {error}"),
    }
}

fn eval(group: &mut Group, source: &str) -> String {
    eval_as(group, Caller::admin(), source)
}

#[track_caller]
fn check(cases: &[(&str, &str)]) {
    let mut group = group();
    let results = cases.iter().map(|(source, expected)| (source, expected, eval(&mut group, source)));
    let failures = results.filter(|(_, expected, actual)| match expected.strip_prefix('~') {
        Some(part) => !actual.contains(part),
        None => actual != **expected,
    });
    let failures: Vec<_> =
        failures.map(|(source, _, actual)| format!("{source:.200} => {actual:.200}")).collect();
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn time_and_random_numbers_are_fresh_in_each_script() {
    let call = script(
        "local time, again = redis.call('time'), redis.call('time') assert(time[2] == again[2]) \
         redis.call('incr', 'calls') return {time[1] * 1e6 + time[2], math.random(2^52)}",
    );
    let mut group = group();
    let mut times = Vec::new();
    let mut numbers = std::collections::BTreeSet::new();
    for round in 0..20 {
        // The clock stands still in most rounds, also when another leader takes over.
        if round % 4 == 0 {
            group.clock += 1;
        }
        if round % 3 == 0 {
            let config =
                Config { random_seed: round << 32, ..Config::clone(&group.machine.publish().config) };
            group.machine = Keyspace::load(&*group.generations.live(), &config).unwrap();
        }
        for result in group.submit(&pipeline(vec![call.clone(); 50])).results {
            let reply = result.unwrap().into_reply();
            let Reply::Array(parts) = &reply else { panic!("{reply:?}") };
            let [Reply::Integer(time), Reply::Integer(number)] = parts[..] else { panic!("{reply:?}") };
            assert_eq!(time as u64 / 1000, group.clock);
            times.push(time);
            numbers.insert(number);
        }
    }
    assert!(times.is_sorted_by(|earlier, later| earlier < later), "{times:?}");
    assert_eq!((times.len(), numbers.len()), (1000, 1000));
}

/// The handler ignores that the script is read-only, like a write that `is_read` has forgotten.
#[test]
fn read_that_writes_fails_and_changes_nothing() {
    let handler: ScriptHandler = |txn, _, _| set("a", "1").execute(txn);
    let scripts = ScriptConfig { handler: Some(handler), ..ScriptConfig::default() };
    let mut group = Group::with_config(Config { scripts, ..Config::default() });
    let script = Script::new(b"return redis.call('get', 'a')").unwrap();
    let read = Command::Script(Box::new(ScriptCommand::new(script, 0, vec![], vec![], true)));
    let result = group.submit(&Request::single(Caller::admin(), Transaction::single(read))).results.remove(0);
    assert_eq!(result.unwrap_err().code(), ErrorCode::Internal);
    assert_eq!(group.value("a"), None);
}

#[test]
fn a_panic_in_a_command_passes_through_luau_and_cannot_be_caught() {
    let handler: ScriptHandler = |_, _, _| panic!("expected");
    let scripts = ScriptConfig { handler: Some(handler), ..ScriptConfig::default() };
    let mut group = Group::with_config(Config { scripts, ..Config::default() });
    let result = eval(&mut group, "pcall(string.gsub, 'x', '.', function() redis.pcall('ping') end)");
    assert!(result.starts_with("aborted") && result.contains("caused a panic"), "{result}");
    assert_eq!(eval(&mut group, "return 1"), "1");
}

/// This would fail if Luau were built with `longjmp`, which skips destructors.
#[test]
fn a_reply_that_exhausts_the_memory_of_a_script_is_dropped() {
    static VALUE: std::sync::LazyLock<bytes::Bytes> = std::sync::LazyLock::new(|| vec![0; 2 << 20].into());
    let handler: ScriptHandler = |_, _, _| Ok(Reply::Bytes(VALUE.clone().into()));
    let scripts = ScriptConfig { handler: Some(handler), ..ScriptConfig::default() };
    let mut config = Config { scripts, ..Config::default() };
    for limits in [&mut config.light, &mut config.heavy, &mut config.long] {
        limits.script_bytes = 1 << 20;
    }
    let result = eval(&mut Group::with_config(config), "pcall(redis.call, 'get', 'k')");
    assert!(result.starts_with("aborted") && result.contains("1 MiB of memory"), "{result}");
    assert!(VALUE.is_unique());
}

#[test]
fn a_script_writes_nothing_wherever_it_runs_out_of_memory() {
    let scripts = ScriptConfig { handler: Some(execute_script_call), ..ScriptConfig::default() };
    let mut config = Config { scripts, ..Config::default() };
    for limits in [&mut config.light, &mut config.heavy, &mut config.long] {
        limits.script_bytes = 1 << 20;
    }
    let mut group = Group::with_config(config);
    // Each call allocates two strings: its argument and its result.
    for padding in (600_000..1_000_000).step_by(7001) {
        let source = format!(
            "redis.call('set', 'k', 1) local kept = {{}} for i = 1, 8000 do kept[i] = false end \
             local padding = ('x'):rep({padding}) for i = 1, 8000 do kept[i] = redis.sha1hex(i) end return #padding"
        );
        let result = eval(&mut group, &source);
        assert_eq!(group.run(delete("k")), Reply::from_bool(result == padding.to_string()), "{result}");
    }
}

#[test]
fn overloaded_error_stops_the_rest_of_the_request() {
    let handler: ScriptHandler =
        |_, _, _| Err(crate::error::Error::new(ErrorCode::Overloaded, "busy").into());
    let scripts = ScriptConfig { handler: Some(handler), ..ScriptConfig::default() };
    let mut group = Group::with_config(Config { scripts, ..Config::default() });
    let response =
        group.submit(&pipeline([script("redis.call('get', 'k')"), Transaction::single(set("a", "v"))]));
    assert!(matches!(&response.results[..], [Err(error)] if error.code() == ErrorCode::Overloaded));
}

#[test]
fn checkpoints_preserve_control_flow_and_line_numbers() {
    let long_block = "x = x + 1 ".repeat(3000);
    check(&[
        (
            "local s = 0 for i = 1, 10 do if i % 2 == 0 then s = s + i elseif i > 7 then break end end return s",
            "20",
        ),
        ("local s = '' for k, v in ipairs({'a', 'b'}) do s = s .. k .. v end return s", "1a2b"),
        ("local i = 0 repeat i = i + 1 until i >= 3 while i < 9 do i = i * 2 end return i", "12"),
        ("local a, b = 1, 2 return {a < b, a == b, not (a >= b) and 'x' or 'y'}", "[1 Nil x]"),
        (
            "local a = 'a' return a..1 ..a..2 ..a..3 ..a..4 ..a..5 ..a..6 ..a..7 ..a..8 ..a..9",
            "a1a2a3a4a5a6a7a8a9",
        ),
        ("local function f(...) local t = {n = 1, ...} return #t + t.n, ... end return {f(5, 6)}", "[3 5 6]"),
        (&format!("local x = 0 for i = 1, 2 do {long_block} end return x"), "6000"),
        (&format!("local x = 0 for i = 1, 2 do {} end", long_block.repeat(4)), "~blocks is too long"),
        (&format!("local x = 1{}x = x + {{}}", "\n".repeat(700)), "~on @user_script:701."),
        // Optimized code would call built-in functions without a checkpoint.
        ("@native local function f() end", "~uses @native"),
        (
            "return select(2, loadstring('if false then local f = @[native] function() end end'))",
            "~loadstring is too complex",
        ),
        ("--!native\n--!optimize 2\nreturn math.abs(-1)", "1"),
        ("return (", "~-ERR Error compiling script (new function): user_script:1:"),
    ]);
}

#[test]
fn libraries_match_redis() {
    check(&[
        (
            "return cjson.encode({1, 0.1, 'a/\\1', {}, {k = cjson.null}})",
            r#"[1,0.1,"a\/\u0001",{},{"k":null}]"#,
        ),
        (
            "local t = setmetatable({}, {__tostring = function() return 'x' end}) return `{nil}{t}{1}`",
            "nilx1",
        ),
        ("return cjson.encode({1e15, 1/3, -0.00001})", "[1e+15,0.33333333333333,-1e-05]"),
        (r#"return cjson.decode(' {"a": [1, "\\ud83d\\ude00\\n", true]} ').a"#, "[1 \u{1f600}\n 1]"),
        (
            "return {pcall(cjson.decode, '[1,]')}",
            "[Nil Expected value but found invalid token at character 4]",
        ),
        ("return cjson.encode({[100] = 1})", "~excessively sparse"),
        (
            "return {cmsgpack.unpack(cmsgpack.pack(-33, 2^40, {'a', {}}, true))}",
            "[-33 1099511627776 [a []] 1]",
        ),
        (
            "return {struct.unpack('>hI3sBc0', struct.pack('>hI3sBc0', -2, 70000, 'z', 2, 'ab'))}",
            "[-2 70000 z ab 11]",
        ),
        ("return struct.size('!bid')", "16"),
        ("return {bit.band(0xff, -2), bit.lshift(1, 31), bit.tohex(255, -4)}", "[254 -2147483648 00FF]"),
        ("return {math.mod(7, 4), string.gfind('ab', '.')(), loadstring('return 1 + 1')()}", "[3 a 2]"),
        ("local t = {3, 1, 2} table.sort(t) return t", "[1 2 3]"),
        ("return redis.call('echo', 1700000000000 * 4096 + 1)", "6963200000000001"),
        ("return redis.call('echo', 0.1)", "0.1"),
        ("return {pcall(redis.call, 'select', 999)}", "[Nil ERR DB index is out of range]"),
        ("return {(pcall(unpack, {}, 1, 8000)), select('#', unpack({}, 1, 7999))}", "[Nil 7999]"),
        ("redis.call('mset', 'a1', 1, 'a2', 1, 'b', 1) return redis.call('keys', 'a*')", "[a1 a2]"),
        ("redis.call('set', 'big', ('x'):rep(3e6)) return #redis.call('get', 'big')", "3000000"),
        ("return {(('a'):rep(1e6) .. 'b'):find(('a'):rep(1e3) .. 'b', 1, true)}", "[999001 1000001]"),
    ]);
}

#[test]
fn writes_made_before_an_error_are_kept() {
    let mut group = group();
    assert!(
        eval(&mut group, "redis.call('set', 'k', 'v') redis.call('incr', 'k')")
            .starts_with("-ERR value is not")
    );
    assert_eq!(group.value("k"), Some(b"v".to_vec()));
}

#[test]
fn an_expensive_script_is_deferred_until_it_has_the_full_budget() {
    let mut group = group();
    for (source, is_light) in [
        ("for i = 1, 100 do redis.call('incr', 'k') end", true),
        ("pcall(function() for i = 1, 5000 do redis.call('incr', 'k') end end)", false),
        ("pcall(string.rep, 'x', 1e7)", false),
        ("pcall(loadstring, '')", false),
        ("local function f(...) return f(unpack({}, 1, 7000)) end pcall(f)", false),
    ] {
        let request = pipeline([script(source)]);
        let response = group.evaluate_on(&*group.snapshot().view, &request, Effort::Light);
        assert_eq!(response.is_some(), is_light, "{source}");
    }
    assert_eq!(group.value("k"), Some(b"100".to_vec()));
}

#[test]
fn sandbox_escape_attempts_fail() {
    // CVE-2022-0543 used `package`, and CVE-2025-46818 used function environments.
    let names =
        "io package require debug buffer coroutine load loadfile dofile print getfenv setfenv newproxy";
    for name in names.split(' ') {
        check(&[(&format!("return {name}"), "~nonexistent global variable")]);
    }
    check(&[
        (
            "return {table.move == nil, table.create == nil, string.dump == nil, ('').pack == nil}",
            "[1 1 1 1]",
        ),
        ("local names = {} for name in pairs(os) do table.insert(names, name) end return #names", "1"),
        // CVE-2015-4335: crafted bytecode.
        ("return {loadstring('\\27Lua') == nil, loadstring('\\9\\3\\0\\0\\0') == nil}", "[1 1]"),
        ("\u{9}\u{3}\u{0}\u{0}", "~Error compiling"),
        // CVE-2025-46818: the metatables of basic types.
        ("getmetatable('').__index = {}", "~readonly table"),
        ("getmetatable('').__index.rep = nil", "~readonly table"),
        ("setmetatable(1, {})", "~table expected"),
        ("setmetatable(cjson.null, {})", "~table expected"),
        ("getmetatable(_G).__index = nil", "~readonly table"),
        ("setmetatable(_G, nil)", "~readonly table"),
        ("x = 1", "~readonly table"),
        ("loadstring('x = 1')()", "~readonly table"),
        ("return loadstring('return require')()", "~nonexistent global variable"),
        ("redis.call = nil", "~readonly table"),
        ("table.sort(string)", "~readonly table"),
        // Errors raised by Rust functions are userdata with a metatable that all calls share.
        (
            "return {type(select(2, pcall(cjson.decode, ''))), select(2, xpcall(bit.bor, type))}",
            "[string string]",
        ),
        (
            "local function check(t, seen) if type(t) == 'table' and not seen[t] and t ~= KEYS and t ~= ARGV then \
             seen[t] = true assert(not pcall(rawset, t, 'x', 1)) check(getmetatable(t), seen) \
             for _, v in pairs(t) do check(v, seen) end end end check(_G, {}) check(getmetatable(''), {}) return 1",
            "1",
        ),
        ("rawset(_G, 'x', 1)", "~readonly table"),
        ("table.insert(redis, 1)", "~readonly table"),
        ("setmetatable(cjson, {})", "~readonly table"),
    ]);
}

#[test]
fn objects_are_printed_without_their_addresses() {
    let disguised = "setmetatable({}, {__metatable = {__tostring = type}})";
    for (object, kind) in [
        ("{}", "table"),
        (disguised, "table"),
        ("function() end", "function"),
        ("string.len", "function"),
        ("cjson.encode", "function"),
        ("cjson.null", "userdata"),
    ] {
        let name = format!("~{kind}: 0x0000000000000001");
        for expression in [
            "tostring(x)",
            "`{x}`",
            "('%%%*'):format(x)",
            "_G[x]",
            "tostring(setmetatable({}, {__tostring = function() return tostring(x) end}))",
        ] {
            check(&[(&format!("local x = {object} return {expression}"), &name)]);
        }
    }
    check(&[
        ("local a, b = {}, {} return {tostring(a) == tostring(a), tostring(a) ~= tostring(b)}", "[1 1]"),
        ("return tostring({})", "table: 0x0000000000000001"),
        ("return {tostring(nil), tostring(1.5), tostring(false), (pcall(tostring))}", "[nil 1.5 false Nil]"),
        (
            "local weak = setmetatable({}, {__mode = 'v'}) local x = setmetatable({}, weak) \
             for i = 1, 30000 do weak.__tostring = function() return 'x' .. i end \
             assert(not tostring(x):find('0x0*[1-9a-f]%x%x%x%x%x')) end return 1",
            "1",
        ),
        // No function puts an address into its result or its error message.
        (
            "for _, library in {_G, string, table, math, redis, cjson, cmsgpack, struct, bit} do \
             for name, f in library do for _, x in {{}, function() end, cjson.null} do \
             for _, arguments in {{x}, {x, x}, {'%s', x}, {'%p', x}, {'%q', x}, {{x}, x}, {{[x] = x}}} do \
             for _, result in {pcall(f, unpack(arguments))} do \
             assert(type(result) ~= 'string' or not result:find('0x0*[1-9a-f]%x%x%x%x'), name) \
             end end end end end return 1",
            "1",
        ),
    ]);
}

#[test]
fn known_crash_inputs_are_handled_safely() {
    let nested = |open: &str, close: &str| format!("return {}1{}", open.repeat(20_000), close.repeat(20_000));
    check(&[
        ("return ('x'):rep(9e5):byte(1, -1)", "~string slice too long"),
        ("return {('x'):rep(9e5):byte(-2, -1)}", "[120 120]"),
        // CVE-2025-46817.
        ("return unpack({1, 2, 3}, 0, 2147483647)", "~too many results"),
        ("return unpack({1, 2, 3}, -2147483648, 2147483647)", "~too many results"),
        // Indices that wrap around when they are converted to 32 bits.
        ("return select('#', unpack({}, 2^31, -2^31 + 1e5))", "0"),
        ("return select('#', unpack({}, 2^31 - 1, 2^31 + 1))", "~too many results"),
        ("return select('#', ('x'):rep(1e5):byte(2^31, -1))", "0"),
        ("return ('x'):rep(1e5):byte(0/0, -1)", "~string slice too long"),
        // CVE-2022-24834: sizes and nesting in cjson and cmsgpack.
        ("return cjson.decode(('['):rep(1e6))", "~levels of nesting"),
        ("local t = {} t[1] = t return cjson.encode(t)", "~levels of nesting"),
        ("return cmsgpack.unpack(('\\145'):rep(1e6))", "~levels of nesting"),
        ("return cmsgpack.unpack('\\221\\255\\255\\255\\255')", "~Missing bytes"),
        ("return cmsgpack.unpack('\\219\\255\\255\\255\\255')", "~Missing bytes"),
        ("return cmsgpack.unpack('\\129\\192\\1')", "~index is nil"),
        ("return cmsgpack.unpack(('\\1'):rep(1e6))", "~too many return values"),
        ("return struct.pack('I2147483648', 1)", "~overflow"),
        ("return struct.unpack('bc0', '\\127')", "~too short"),
        ("return struct.unpack('b', 'x', 2^62)", "~too short"),
        ("return bit.tohex(1, -2147483648)", "00000001"),
        // CVE-2025-49844: garbage collection while a chunk is parsed.
        ("for i = 1, 50 do loadstring('return 1', ('x'):rep(1e5) .. i)() collectgarbage() end return 1", "1"),
        // CVE-2024-31228.
        ("redis.call('set', ('a'):rep(4000), 1) return redis.call('keys', ('a*'):rep(5e4) .. 'b')", "[]"),
        ("return (('a'):rep(3e5)):match(('a?'):rep(3e5))", "~pattern too complex"),
        ("local function f() return 1 + f() end return f()", "~stack overflow"),
        ("local function f() return (('x'):gsub('.', f)) end return f()", "~stack overflow"),
        (
            "local t = {} for i = 1, 127 do t = {t} end \
             local function f() pcall(cjson.encode, t) return (('x'):gsub('.', f)) end return f()",
            "~stack overflow",
        ),
        ("local t = {} t[1] = t return t", "~reached lua stack limit"),
        ("error(setmetatable({}, {__tostring = error}))", "~unknown error"),
        (&nested("(", ")"), "~Error compiling"),
        (&nested("{", "}"), "~Error compiling"),
        (&nested("1+", ""), "~Error compiling"),
        (&nested("function() ", ""), "~Error compiling"),
    ]);
    assert!(Script::new(&vec![b' '; 4 << 20]).is_err());
}

/// The CPU time of this thread, which does not grow while other tests have the CPU.
fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap()
}

/// Asserts that each attack is aborted promptly with `limit` in its error, even though the script catches errors.
fn assert_aborted(mut group: Group, limit: &str, attacks: &[&str]) {
    for (prefix, attack) in (0..).zip(attacks) {
        let source = format!(
            "--!optimize 2\nlocal prefix = '{prefix}' redis.call('set', prefix .. 'k', 1) xpcall(function() \
             {attack} end, type)"
        );
        let started = cpu_time();
        let result = eval_as(
            &mut group,
            Caller::of_database(DatabaseId { number: 0, generation: prefix }, false),
            &source,
        );
        let used = cpu_time() - started;
        assert!(result.starts_with("aborted") && result.contains(limit), "{attack:.200} => {result:.200}");
        assert!(used < Duration::from_secs(3), "{attack:.200} took {used:?} of CPU time");
        assert_eq!(group.value(&format!("{prefix}k")), None, "{attack:.200}");
    }
}

#[test]
#[ignore = "make test-all"]
fn every_slow_script_is_stopped() {
    let setup = "local a = ('0'):rep(8e6) local b, x = a .. '1'";
    let straight = |statement: &str| format!("{setup} {}", statement.repeat(9000));
    assert_aborted(
        group_with(true, 300_000),
        "nothing was written",
        &[
            "while true do end",
            "while true do pcall(function() while true do end end) end",
            "while true do redis.pcall('ping') end",
            &straight("x = a < b "),
            &straight("x = a + 1 "),
            &straight("x = tonumber(a) "),
            &straight("x = string.upper(a) "),
            &format!(
                "{setup} local t = {{}} for i = 1, 5e4 do t[i] = i % 2 == 0 and a or b end table.sort(t)"
            ),
            &format!("{setup} local t = {{}} for i = 1, 5e4 do t[i] = a end table.sort(t, string.upper)"),
            &format!("{setup} local t = {{}} for i = 1, 7000 do t[i] = a end bit.bor(unpack(t))"),
            "string.find(('a'):rep(50), ('a*'):rep(50) .. 'b')",
            "string.find(('a'):rep(1e6), '.-b')",
            "local a, b = ('a'):rep(8e6), ('a'):rep(4e6) .. 'b' while true do a:find(b, 1, true) end",
            "string.find(('('):rep(1e6), '%b()')",
            "string.find(('a'):rep(1e6), '(a*)%1b')",
            "string.gsub(('a'):rep(1e6), '(b?)', ('%1'):rep(1e6))",
            &format!("{setup} for _ in string.upper, a do end"),
            &format!(
                "{setup} local t = setmetatable({{}}, {{__lt = rawequal}}) {}",
                "x = t < t and a < b ".repeat(2000)
            ),
            "while true do loadstring(('local x = 1 do end '):rep(150) .. ('x = x + 1 '):rep(2e4)) end",
        ],
    );
}

/// A C function has no checkpoints, so no library function may call one in a loop, whether as a metamethod or as a
/// callback.
#[test]
#[ignore = "make test-all"]
fn slow_metamethods_and_callbacks_are_stopped() {
    let setup = "local slow = table.maxn \
        local t = setmetatable({}, {__tostring = slow, __index = slow, __concat = slow, __lt = slow}) \
        for i = 1, 2^19 do t[i] = 1 end \
        local many = {} for i = 1, 7900 do many[i] = t end";
    let attacks = [
        "string.format(('%*'):rep(7900), unpack(many))",
        "string.gsub(('a'):rep(7900), '.', t)",
        "table.sort(many)",
        "table.sort(many, function(a) slow(a) end)",
        "table.foreach(many, function(_, a) tostring(a) end)",
    ];
    let attacks = attacks.map(|attack| format!("{setup} {attack}"));
    assert_aborted(group_with(true, 300_000), "nothing was written", &attacks.each_ref().map(String::as_str));
}

#[test]
#[ignore = "make test-all"]
fn every_large_allocation_is_stopped() {
    let tree = "local t = {('x'):rep(1e6)} for i = 1, 14 do t = {t, t, t} end";
    assert_aborted(
        group(),
        "iB",
        &[
            "string.rep('x', 1e9)",
            "local s = 'x' while true do s = s .. s end",
            "local t, a = {}, ('x'):rep(1e6) for i = 1, 999 do t[i] = a end table.concat(t)",
            "string.gsub(('x'):rep(1e3), '.', ('y'):rep(1e6))",
            "local t = {} for i = 1, 1e9 do t[i] = ('x'):rep(1e5) .. i end",
            "local t = {} for i = 1, 1e9 do t[i] = redis.call('echo', ('x'):rep(1e6) .. i) end",
            // Nothing but small conversions allocates in the second loop.
            "local t, tables = {}, '\\220\\15\\160' .. ('\\144'):rep(4000) \
             for i = 1, 500 do t[i] = 0 end for i = 1, 500 do t[i] = cmsgpack.unpack(tables) end",
            "loadstring(('x = 1 '):rep(1e6))",
            "redis.pcall('set', prefix .. 'k', ('x'):rep(2e7))",
            "for i = 1, 100 do redis.pcall('set', prefix .. i, ('x'):rep(1e6)) end",
        ],
    );
    assert_aborted(
        group(),
        "a quarter",
        &[
            "local t = {} for i = 1, 99 do t[i] = ('x'):rep(2e5) end cjson.encode(t)",
            &format!("{tree} cmsgpack.pack(t)"),
            "local a, t = ('0'):rep(8e6), {} for i = 1, 7000 do t[i] = a end math.max(unpack(t))",
            "local t, a = {}, ('x'):rep(1e6) for i = 1, 999 do t[i] = a end struct.pack(('s'):rep(999), unpack(t))",
        ],
    );
    assert_aborted(group(), "pattern", &["string.find(('a'):rep(1e6), '[' .. ('b'):rep(1e6) .. 'a]*c')"]);
    check(&[(&format!("{tree} return t"), "~aborted")]);
}

#[test]
fn the_scripts_of_a_transaction_share_one_time_limit() {
    let mut group = group_with(false, 10_000);
    let command = script("for i = 1, 20000 do end").commands.remove(0);
    assert!(group.multi([command.clone()]).is_ok());
    assert_eq!(group.multi(vec![command; 10]).unwrap_err().code(), ErrorCode::RequestTooLarge);
}

#[test]
#[ignore = "make test-all"]
fn the_keys_calls_of_a_script_share_one_matching_limit() {
    let keys = |count| {
        format!(
            "redis.call('set', ('a'):rep(4000), 1) \
             for i = 1, {count} do redis.pcall('keys', '*[' .. ('b'):rep(2000) .. ']') end"
        )
    };
    check(&[(&keys(1), "Nil"), (&keys(5), "~too expensive to match")]);
}

#[test]
fn a_read_only_script_runs_on_a_snapshot() {
    let mut group = group();
    group.run(set("k", "v"));
    let script = Script::new(b"return redis.call('get', 'k')").unwrap();
    let command = Command::Script(Box::new(ScriptCommand::new(script, 0, vec!["k".into()], vec![], true)));
    for budget in [ReadBudget::Small, ReadBudget::Large] {
        assert_eq!(group.read(command.clone(), budget).0, ReadProgress::OutOfBudget);
    }
    assert_eq!(group.read(command, ReadBudget::Script).1.into_reply().unwrap(), Reply::Bytes("v".into()));
}

#[test]
fn a_write_is_rolled_back_if_there_is_no_memory_for_its_reply() {
    let mut group = group();
    let mut is_executed = |small_replies_only, reply: &str| {
        let write = script(&format!("redis.call('set', 'k', 1) return {reply}"));
        let response = group.submit(&Request { small_replies_only, ..pipeline([write]) });
        assert_eq!(response.results.is_empty(), matches!(response.stop, Some(Stop::Retry(_))));
        assert_eq!(group.run(delete("k")), Reply::Integer(response.results.len() as i64));
        response.stop.is_none()
    };
    let large = "('x'):rep(1e5)";
    let errors = "cjson.decode('[' .. ('{\"err\":\"' .. ('x'):rep(999) .. '\"},'):rep(99) .. '1]')";
    assert!(is_executed(false, large) && is_executed(true, "1"));
    assert!(!is_executed(true, large) && !is_executed(true, errors));
}

#[test]
fn nothing_is_shared_between_calls() {
    check(&[
        ("KEYS[1] = 1 ARGV.x = 1 redis.setresp(3) cjson.encode_max_depth(1) redis.call('select', 1)", "Nil"),
        (
            "redis.call('set', 'k', 1) return {#KEYS, ARGV.x == nil, redis.call('get', 'no') == false}",
            "[0 1 1]",
        ),
        ("redis.call('select', 0) return {cjson.encode({{1}}), redis.call('get', 'k')}", "[[[1]] 1]"),
    ]);
}

#[test]
fn a_forbidden_key_aborts_the_script() {
    let mut group = group();
    let caller = Caller::writer_of(0);
    for call in ["'move', 'k', 1", "'copy', 'k', 'k', 'db', 1"] {
        let source = format!("redis.call('set', 'k', 1) pcall(redis.pcall, {call}) return 1");
        assert!(eval_as(&mut group, caller.clone(), &source).contains("has no database 1"), "{call}");
    }
    assert_eq!(eval_as(&mut group, caller, "return redis.call('keys', '*')"), "[]");
}

#[test]
fn tokens_do_not_share_a_virtual_machine() {
    let mut group = group();
    let mut heap_kib = |token_id, source: &str| -> u64 {
        let caller = Caller::of_database(DatabaseId { number: 0, generation: token_id }, false);
        eval_as(&mut group, caller, &format!("{source} return collectgarbage('count')")).parse().unwrap()
    };
    assert!(heap_kib(1, "ARGV[1] = ('x'):rep(4e6)") > 3000);
    assert!(heap_kib(2, "") < 1000);
}

#[test]
fn limits_that_redis_lacks_abort_the_script() {
    let attacks = [
        "cjson.decode(('['):rep(200) .. (']'):rep(200))",
        "local t = {} for i = 1, 200 do t = {t} end cjson.encode(t)",
        "cmsgpack.unpack(('\\145'):rep(200) .. '\\1')",
        "local function f(n) if n > 0 then return f(n - 1) end end f(30000)",
        "(('a'):rep(300)):find(('a?'):rep(300))",
        "local t = {} for i = 1, 9000 do t[i] = `'{i}'` end loadstring('return {' .. table.concat(t, ',') .. '}')",
        "redis.pcall('lastsave')",
    ];
    assert_aborted(group(), "nothing was written", &attacks);
}
