//! Runs arbitrary text as a script, in the way that a leader does: it is compiled in a child process, loaded into the
//! virtual machine, and may call commands. Nothing may crash this process or cause an internal error.
//!
//! What follows the first tab is `ARGV[2]`, so that the input of a decoder can change without breaking the script.
#![no_main]

use catstore::internals::access::{Caller, Tenant};
use catstore::internals::kv::{
    self, Command, Keyspace, Request, Script, ScriptCommand, ScriptConfig, Transaction, execute_script_call,
};
use catstore::internals::replica::{BatchContext, Effort, Evaluator as _, GroupTime, StateMachine as _};
use catstore::internals::store::state::{Generations as _, State};
use catstore_client::api::slots::SlotTable;
use catstore_client::error::ErrorCode;
use libfuzzer_sys::fuzz_target;
use std::sync::{Arc, LazyLock};

/// An empty keyspace. The effects of scripts are never applied to it.
static STATE: LazyLock<Arc<dyn State>> = LazyLock::new(|| {
    let rows = kv::initial_rows(&SlotTable::with_single_owner(0)).unwrap();
    catstore::internals::store::doubles::SimDisk::new(1, Default::default(), &rows).open().1.live()
});

fn run(script: Script, data: &[u8]) {
    let mut config = kv::Config::default();
    config.scripts =
        ScriptConfig { handler: Some(execute_script_call), real_time: true, isolates_compiler: true };
    // Most scripts get little memory, and not all the same, so that it runs out in many different places.
    let script_bytes = match script.size() as u64 % 16 {
        0 => kv::Limits::BOUNDED.script_bytes,
        share => share * (48 << 10),
    };
    config.long = kv::Limits { time_us: 100_000, script_bytes, ..kv::Limits::BOUNDED };
    let mut keyspace = Keyspace::load(&**STATE, &config).unwrap();
    let view = STATE.view().unwrap();
    let command =
        ScriptCommand::new(script, 0, vec!["k".into()], vec!["1".into(), data.to_vec().into()], false);
    let request = Request::single(Caller::admin(), Transaction::single(Command::Script(Box::new(command))));
    let time = GroupTime { clock: 1, wall_offset: 0 };
    let context = BatchContext::at(1, time);
    let response = keyspace.begin_batch(&*view, context).evaluate(&request, Effort::Long).unwrap();
    if let Err(error) = response.into_reply() {
        assert_ne!(error.code(), ErrorCode::Internal, "{error}");
    }
}

fuzz_target!(
    init: {
        if std::env::args().nth(1).as_deref() == Some(kv::COMPILER_SUBCOMMAND) {
            std::process::exit(kv::run_compiler().is_err().into());
        }
        assert_eq!(Script::new(b"return 1").unwrap().compile(Tenant::ADMIN).unwrap(), None, "the compiler must work");
    },
    |input: &[u8]| {
        let mut parts = input.splitn(2, |byte| *byte == b'\t');
        if let Ok(script) = Script::new(parts.next().unwrap_or_default()) {
            run(script, parts.next().unwrap_or_default());
        }
    }
);
