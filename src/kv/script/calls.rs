//! Executes the commands that a script calls.

use super::library::Context;
use super::meter::Stopped;
use super::stack::{Item, Stack};
use super::{ScriptCommand, convert};
use crate::api::slots::database_of_slot;
use crate::kv::model::number::format_double;
use crate::kv::model::{CommandError, CommandErrorKind, Failure, Reply, RequestLimits, cross_slot};
use crate::kv::txn::{ScriptHandler, ScriptScope, Txn};
use bytes::{Bytes, BytesMut};

/// Arguments up to this length share a buffer.
const MAX_SHARED_BYTES: usize = 128;
/// The size of that buffer. It is small because an argument that a command keeps holds all of it.
const BUFFER_BYTES: usize = 512;

/// The connection between a running script and its transaction.
pub(super) struct Calls<'a, 't> {
    script: &'a ScriptCommand,
    handler: ScriptHandler,
    context: &'a Context,
    txn: &'a mut Txn<'t>,
    scope: ScriptScope,
    limits: RequestLimits,
    arguments: Arguments,
    /// If set, the transaction is aborted with this failure regardless of what the script does next.
    failure: Option<Failure>,
    /// Whether a command has failed at a limit. The error table of the last one is [marked](Stack::mark).
    has_met_limit: bool,
}

impl<'a, 't> Calls<'a, 't> {
    pub(super) fn new(
        script: &'a ScriptCommand,
        read_only: bool,
        handler: ScriptHandler,
        context: &'a Context,
        txn: &'a mut Txn<'t>,
    ) -> Calls<'a, 't> {
        let scope = ScriptScope { database: script.database, read_only, has_written: false, time_us: None };
        let limits = txn.config().request_limits();
        let arguments = Arguments::default();
        Calls { script, handler, context, txn, scope, limits, arguments, failure: None, has_met_limit: false }
    }

    pub(super) fn into_failure(self) -> Option<Failure> {
        self.failure
    }

    /// Executes the command passed to `redis.call`. Pushes the reply, and returns whether it is an error.
    pub(super) fn call(&mut self, stack: &mut Stack<'_>) -> mlua::Result<bool> {
        self.context.meter.check()?;
        // The reply is converted to a Lua value, which counts toward the memory of the script.
        let result = self.arguments.read(stack, &self.limits).and_then(|arguments| {
            self.txn.with_scratch_memory(|txn| (self.handler)(txn, &mut self.scope, arguments))
        });
        self.arguments.list.clear();
        let reply = match result {
            Ok(reply) => reply,
            Err(Failure::Command(error)) => Reply::Error(error),
            Err(Failure::NotOwner(slot)) => return Err(self.abort(self.foreign_slot(slot))),
            Err(failure) => return Err(self.abort(failure)),
        };
        convert::push_reply(stack, &reply, self.context)?;
        let Reply::Error(error) = reply else { return Ok(false) };
        if error.kind() == CommandErrorKind::Limit {
            stack.mark();
            self.has_met_limit = true;
        }
        Ok(true)
    }

    /// Returns the kind of an error that the script has raised or returned. Tables are compared by identity,
    /// so a script can pass on a limit that it has met, but cannot imitate one.
    pub(super) fn kind_of(&self, error: Item<'_>) -> CommandErrorKind {
        if self.has_met_limit && matches!(error, Item::Table(table) if table.is_marked()) {
            CommandErrorKind::Limit
        } else {
            CommandErrorKind::Other
        }
    }

    /// Charges the transaction for a part of the script's own reply.
    pub(super) fn charge_reply(&mut self, bytes: usize) -> mlua::Result<()> {
        self.txn.charge_reply(bytes as u64).map_err(|failure| self.abort(failure))
    }

    fn abort(&mut self, failure: Failure) -> mlua::Error {
        self.failure.get_or_insert(failure);
        self.context.meter.stop(Stopped::Aborted)
    }

    /// Returns the failure for an access to an undeclared key in another group. Redirecting the script would not
    /// help, because its declared keys and its database belong to this group.
    fn foreign_slot(&self, slot: u16) -> Failure {
        let detail = format!("the script accessed a key in slot {slot}, which belongs to another group");
        Failure::Abort(cross_slot(detail, [self.script.database, database_of_slot(slot)]))
    }
}

/// Memory for the arguments of `redis.call`, which the next call reuses.
#[derive(Default)]
struct Arguments {
    /// Empty between calls.
    list: Vec<Bytes>,
    buffer: BytesMut,
}

impl Arguments {
    /// Copies the arguments, because a command may keep them. They are subject to the same limits as a client request.
    fn read(&mut self, stack: &Stack<'_>, limits: &RequestLimits) -> Result<&[Bytes], Failure> {
        const NO_ARGUMENTS: &str = "ERR Please specify at least one argument for this redis lib call";
        const WRONG_TYPE: &str = "ERR Lua redis lib command arguments must be strings or integers";
        let count = stack.arguments().len();
        if count == 0 {
            return Err(CommandError::new(NO_ARGUMENTS).into());
        }
        limits.check_arguments(count, 0)?;
        self.list.reserve(count);
        // This fails if an earlier argument is still in use. The rest of the buffer remains available.
        let _ = self.buffer.try_reclaim(BUFFER_BYTES);
        let mut total = 0;
        for argument in stack.arguments() {
            match argument {
                Item::String(bytes) => {
                    total += bytes.len();
                    limits.check_arguments(0, total)?;
                    self.push(bytes);
                }
                Item::Number(number) if f64::from(number as i32) == number => {
                    self.push(itoa::Buffer::new().format(number as i32).as_bytes());
                }
                Item::Number(number) if number.is_nan() && number.is_sign_negative() => self.push(b"-nan"),
                Item::Number(number) => self.push(format_double(number).as_bytes()),
                _ => return Err(CommandError::new(WRONG_TYPE).into()),
            }
        }
        Ok(&self.list)
    }

    fn push(&mut self, bytes: &[u8]) {
        if bytes.len() > MAX_SHARED_BYTES {
            self.list.push(Bytes::copy_from_slice(bytes));
            return;
        }
        if self.buffer.capacity() < bytes.len() {
            self.buffer = BytesMut::with_capacity(BUFFER_BYTES);
        }
        self.buffer.extend_from_slice(bytes);
        self.list.push(self.buffer.split().freeze());
    }
}
