//! Executes the commands that a script calls.

use super::library::Context;
use super::meter::Stopped;
use super::{ScriptCommand, convert, scalars};
use crate::api::slots::database_of_slot;
use crate::kv::model::number::format_double;
use crate::kv::model::{CommandError, CommandErrorKind, Failure, Reply, RequestLimits, cross_slot};
use crate::kv::txn::{ScriptHandler, ScriptScope, Txn};
use bytes::Bytes;
use mlua::{Lua, MultiValue, Value};

/// The connection between a running script and its transaction.
pub(super) struct Calls<'a, 't> {
    script: &'a ScriptCommand,
    handler: ScriptHandler,
    context: &'a Context,
    txn: &'a mut Txn<'t>,
    scope: ScriptScope,
    /// If set, the transaction is aborted with this failure regardless of what the script does next.
    failure: Option<Failure>,
    /// The error table of the last command that failed at a limit.
    limit_error: Option<Value>,
}

impl<'a, 't> Calls<'a, 't> {
    pub(super) fn new(
        script: &'a ScriptCommand,
        read_only: bool,
        handler: ScriptHandler,
        context: &'a Context,
        txn: &'a mut Txn<'t>,
    ) -> Calls<'a, 't> {
        let scope = ScriptScope { database: script.database, read_only };
        Calls { script, handler, context, txn, scope, failure: None, limit_error: None }
    }

    pub(super) fn into_failure(self) -> Option<Failure> {
        self.failure
    }

    /// Executes the command passed to `redis.call`. Returns the reply, and whether it is an error.
    pub(super) fn call(&mut self, lua: &Lua, arguments: MultiValue) -> mlua::Result<(Value, bool)> {
        self.context.meter.check()?;
        let limits = self.txn.config().request_limits_of(self.txn.caller());
        // The reply is converted to a Lua value, which counts toward the memory of the script.
        let execute = |arguments: Vec<Bytes>| {
            self.txn.with_scratch_memory(|txn| (self.handler)(txn, &mut self.scope, &arguments))
        };
        let reply = match to_arguments(arguments, &limits).and_then(execute) {
            Ok(reply) => reply,
            Err(Failure::Command(error)) => Reply::Error(error),
            Err(Failure::NotOwner(slot)) => return Err(self.abort(self.foreign_slot(slot))),
            Err(failure) => return Err(self.abort(failure)),
        };
        let error_kind = if let Reply::Error(error) = &reply { Some(error.kind()) } else { None };
        let value = self.context.convert(lua, reply.size(), || convert::to_lua(lua, reply, self.context))?;
        if error_kind == Some(CommandErrorKind::Limit) {
            self.limit_error = Some(value.clone());
        }
        Ok((value, error_kind.is_some()))
    }

    /// Returns the kind of an error that the script has raised or returned. Tables are compared by identity, so a script
    /// can pass on a limit that it has met, but cannot imitate one.
    pub(super) fn kind_of(&self, error: &Value) -> CommandErrorKind {
        if self.limit_error.as_ref() == Some(error) {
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

/// Copies the arguments of `redis.call`. They are subject to the same limits as a client request.
fn to_arguments(values: MultiValue, limits: &RequestLimits) -> Result<Vec<Bytes>, Failure> {
    const NO_ARGUMENTS: &str = "ERR Please specify at least one argument for this redis lib call";
    const WRONG_TYPE: &str = "ERR Lua redis lib command arguments must be strings or integers";
    if values.is_empty() {
        return Err(CommandError::new(NO_ARGUMENTS).into());
    }
    limits.check_arguments(values.len(), 0)?;
    let mut arguments = Vec::with_capacity(values.len());
    let mut total = 0;
    for value in values {
        arguments.push(if let Value::String(string) = &value {
            let bytes = string.as_bytes();
            total += bytes.len();
            limits.check_arguments(0, total)?;
            Bytes::copy_from_slice(&bytes)
        } else {
            format_double(scalars::number(&value).ok_or(CommandError::new(WRONG_TYPE))?).into()
        });
    }
    Ok(arguments)
}
