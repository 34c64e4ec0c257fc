//! The Lua scripts that clients run, and their sequential specification.

use crate::checks::model::{Check, Model, ensure};
use catstore::internals::encoding::codec::Blob;
use catstore::internals::kv::{Command, Key, Reply, Script, ScriptCommand};
use std::sync::LazyLock;

/// A test script. Each script returns its only argument as the first element of its reply, because the model
/// cannot read the argument from the opaque [`ScriptCommand`].
#[derive(Debug, Clone, Copy)]
pub enum Program {
    /// Pushes its argument to a list, records it in a hash, and stores it in a string. Returns the previous state.
    Enqueue,
    /// A read-only script that returns the state of the same keys.
    Inspect,
    /// Swaps two strings and returns their previous values.
    Swap,
}

const PROGRAMS: [Program; 3] = [Program::Enqueue, Program::Inspect, Program::Swap];

static SCRIPTS: LazyLock<[Script; 3]> = LazyLock::new(|| {
    [
        "local state = {ARGV[1], redis.call('RPUSH', KEYS[1], ARGV[1]) - 1, redis.call('HLEN', KEYS[2]),
                        redis.call('GET', KEYS[3])}
         redis.call('HSET', KEYS[2], 'last', ARGV[1])
         redis.call('SET', KEYS[3], ARGV[1])
         return state",
        "#!lua flags=no-writes
         return {ARGV[1], redis.call('LLEN', KEYS[1]), redis.call('HLEN', KEYS[2]), redis.call('GET', KEYS[3])}",
        "local values = redis.call('MGET', KEYS[1], KEYS[2])
         for index, key in ipairs(KEYS) do
             local other = values[3 - index]
             if other then redis.call('SET', key, other) else redis.call('DEL', key) end
         end
         return {ARGV[1], values[1], values[2]}",
    ]
    .map(|source| Script::new(source.as_bytes()).expect("the script is valid"))
});

impl Program {
    pub fn command(self, keys: &[Key], argument: Blob) -> Command {
        let script = SCRIPTS[self as usize].clone();
        let names = keys.iter().cloned().map(Key::into_blob);
        Command::Script(Box::new(ScriptCommand::new(script, 0, names.collect(), vec![argument], false)))
    }
}

/// Executes a script on `model`, and checks its reply.
pub fn check(model: &mut Model, command: &Command, reply: &Reply) -> Check {
    let Reply::Array(elements) = reply else { return None };
    let (Reply::Bytes(argument), returned) = elements.split_first()? else { return None };
    let keys: Vec<Key> = command.keys().into_iter().cloned().collect();
    let program =
        PROGRAMS.into_iter().find(|program| program.command(&keys, argument.clone()) == *command)?;
    let to_reply = |value: Option<Blob>| value.map_or(Reply::Nil, Reply::Bytes);
    if let Program::Swap = program {
        let values = [model.string(&keys[0]), model.string(&keys[1])];
        model.set_string(&keys[0], values[1].clone());
        model.set_string(&keys[1], values[0].clone());
        return ensure(returned == values.map(to_reply));
    }
    let queued = model.collections.get(&keys[0]).list.len();
    let fields = model.collections.get(&keys[1]).members.len();
    let string = to_reply(model.string(&keys[2]));
    ensure(returned == [Reply::Integer(queued as i64), Reply::Integer(fields as i64), string])?;
    if let Program::Enqueue = program {
        model.collections.edit(&keys[0], |queue| queue.list.push_back(argument.clone()));
        model.collections.edit(&keys[1], |hash| hash.members.insert("last".into(), argument.clone()));
        model.set_string(&keys[2], Some(argument.clone()));
    }
    Some(())
}
