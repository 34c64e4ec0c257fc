//! What the leaders of groups are asked for: writes, and operations on keys of any group on behalf of the Redis protocol. Each group
//! gets its own at once, at its leader, here or through another node (`POST /internal/operate/…`). Where slots change hands meanwhile, what was not done is divided anew.
//! Values that are too long for an operation take the way of `/kv`.

use super::blocking;
use super::body::{self, Body, Budget, BudgetShare, Intake};
use super::fairness::{FairPermit, FairSemaphore};
use super::handler::Context;
use super::node::Node;
use super::params::number;
use super::proxy::{Intent, Message, Proxy, ProxyAnswer, Target, body_of, moved};
use super::route::{Call, Style};
use super::upload;
use super::values::{self, PutRequest, check_value, judge, submit, unexpected};
use crate::cluster::slots::slot;
use crate::error::{Error, ErrorCode, Result};
use crate::replica::blob;
use crate::replica::command::{Command, Condition, Reply, Request};
use crate::replica::handle::KeyspaceHandle;
use crate::replica::keyspace::Keyspace;
use crate::replica::machine::Machine as _;
use crate::replica::operation::{
    Action, Expiry, LONGEST, MAX_REPLY_BYTES, MAX_TRANSACTION_BYTES, MAX_TRANSACTION_KEYS,
    MAX_TRANSACTION_WORK, Operation, Operations, Outcome, Refusal, Ttl,
};
use crate::replica::reader::{Progress, ReadBudget};
use crate::replica::tenant::Tenant;
use crate::replica::wall_clock_ms;
use crate::system::scale_to_memory;
use actix_http::BoxedPayloadStream;
use actix_web::HttpResponse;
use actix_web::dev::Payload;
use actix_web::http::{Method, StatusCode};
use bytes::Bytes;
use futures_util::future::{join_all, ready};
use futures_util::stream::once;
use postcard::experimental::serialized_size;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::OwnedSemaphorePermit;

/// Maximum size of a forwarded request or its reply, in bytes.
const LONGEST_BODY: usize = MAX_REPLY_BYTES + (8 << 20);
/// The reply limit is split among the groups of a request, but each gets at least this many bytes.
const MIN_GROUP_REPLY: usize = 4 << 20;
/// Maximum number of large replies that a node with plenty of memory reads from disk concurrently.
const MAX_LARGE_READS: usize = 4;
/// Outcomes of up to this many bytes are not charged to the memory budget.
const UNCHARGED_OUTCOME_BYTES: usize = 64 << 10;
/// The pause before operations are divided anew.
const PAUSE: Duration = Duration::from_millis(10);
/// A group's clock that differs less from the time of day is taken for it, in milliseconds: what was said comes back to the digit.
const SAME_TIME: i64 = 5;

/// Keys that must not have changed: their versions, none if they were absent.
pub type Watched = Vec<(serde_bytes::ByteBuf, Option<u64>)>;

/// What a group is asked for.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum GroupRequest {
    /// A write.
    Write(Request),
    /// Operations on strings. The reply is `NotOwner` only if they must be divided anew.
    Operate(Operations),
    /// The number of keys in each database; the reply is [`Reply::Counted`].
    Count,
}

/// Bounds the memory of large replies on the leader.
pub struct LargeReplies {
    /// One permit for each reply that is being read on the blocking pool.
    reads: FairSemaphore,
    /// Replies that are being sent to the nodes that forwarded their requests.
    unsent: Arc<Budget>,
}

impl Default for LargeReplies {
    fn default() -> LargeReplies {
        LargeReplies { reads: FairSemaphore::new(scale_to_memory(MAX_LARGE_READS)), unsent: Arc::default() }
    }
}

impl LargeReplies {
    /// Waits until there is memory for another large reply. Fails with `Overloaded` at `deadline`.
    async fn admit(&self, tenant: Tenant, deadline: Instant) -> Result<FairPermit> {
        let wait = async {
            let permit = self.reads.acquire_for(tenant).await;
            while self.unsent.lease().grow(1).is_err() {
                tokio::time::sleep(PAUSE).await;
            }
            permit
        };
        let permit = tokio::time::timeout_at(deadline.into(), wait).await;
        permit.map_err(|_| Error::new(ErrorCode::Overloaded, "too many large reads are in progress"))
    }
}

/// An encoded reply, which is counted until it has been sent.
struct UnsentReply {
    bytes: Vec<u8>,
    _share: BudgetShare,
}

impl AsRef<[u8]> for UnsentReply {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Charges the memory budget for outcomes that are held while their request waits for more.
#[derive(Default)]
struct HeldOutcomes(RefCell<Option<BudgetShare>>);

impl HeldOutcomes {
    /// Fails with `Overloaded` if `outcomes` do not fit. With `force` they are charged regardless.
    fn charge(&self, context: &Context<'_>, outcomes: &[Outcome], force: bool) -> Result<()> {
        let bytes = outcomes.iter().map(Outcome::size).sum();
        if bytes <= UNCHARGED_OUTCOME_BYTES {
            return Ok(());
        }
        let mut share = self.0.borrow_mut();
        let share = share.get_or_insert_with(|| context.body_budget().lease());
        if force {
            share.grow_unchecked(bytes);
            return Ok(());
        }
        share.grow(bytes)
    }

    /// Fails with `Overloaded` if outcomes are held and the budget is exceeded.
    fn check(&self) -> Result<()> {
        self.0.borrow_mut().as_mut().map_or(Ok(()), |share| share.grow(0))
    }
}

/// The position of an operation in a request.
#[derive(Clone, Copy)]
struct Position {
    operation: usize,
    transaction: usize,
}

/// The part of a request that one group executes.
struct Share {
    target: Target,
    positions: Vec<Position>,
    operations: Operations,
}

/// Checks a transaction against the limits that do not depend on stored data. `bytes` is its encoded size, with its watched keys.
///
/// # Errors
///
/// `RequestTooLarge` or `ValueTooLarge`, naming the limit.
pub fn check_transaction(node: &Node, watched: usize, operations: &[Operation], bytes: usize) -> Result<()> {
    // The leader checks again, with its own setting.
    let max_value = node.as_worker().map_or(u64::MAX, |worker| worker.max_value);
    operations.iter().try_for_each(|operation| check_value(operation.longest_value(), max_value))?;
    if watched + operations.iter().map(|operation| operation.keys().count()).sum::<usize>()
        > MAX_TRANSACTION_KEYS
    {
        return Err(too_many_keys());
    }
    if bytes > MAX_TRANSACTION_BYTES && !(watched == 0 && is_chunked_put(operations)) {
        return Err(too_many_bytes());
    }
    Ok(())
}

/// The error for a command or transaction that exceeds [`MAX_TRANSACTION_KEYS`].
pub fn too_many_keys() -> Error {
    let detail = format!("a command or transaction is limited to {MAX_TRANSACTION_KEYS} keys");
    Error::new(ErrorCode::RequestTooLarge, detail).hint("split it into smaller ones")
}

/// The error for a command or transaction that exceeds [`MAX_TRANSACTION_BYTES`].
pub fn too_many_bytes() -> Error {
    let detail = format!("a command or transaction is limited to {} MiB", MAX_TRANSACTION_BYTES >> 20);
    Error::new(ErrorCode::RequestTooLarge, detail)
        .hint("split it, and store larger values with a plain SET or over HTTP")
}

/// Converts an outcome that aborted its transaction into an error.
fn check_outcome(outcome: Outcome, max_reply: usize) -> Result<Outcome> {
    let (detail, hint) = match outcome {
        Outcome::Refused(Refusal::ValueTooLarge { length, limit }) => {
            return check_value(length, limit).map(|()| outcome);
        }
        Outcome::Refused(Refusal::ReplyTooLarge) => (
            format!(
                "the values read by a command, transaction or pipeline are limited to {} MiB",
                max_reply >> 20
            ),
            "read fewer keys at a time, or use HTTP",
        ),
        Outcome::Refused(Refusal::TooMuchWork) => (
            format!(
                "a transaction may read and rewrite at most {} MiB of stored values",
                MAX_TRANSACTION_WORK >> 20
            ),
            "split it into smaller ones",
        ),
        outcome => return Ok(outcome),
    };
    Err(Error::new(ErrorCode::RequestTooLarge, detail).hint(hint))
}

/// Executes `operations`, sending each group its share concurrently, and returns one result per operation. Returns `None` if a
/// watched key has changed. Each group gets `timeout` to execute at least one more transaction.
///
/// # Errors
///
/// Only if keys are watched: `CrossSlot` unless all keys belong to one group, and the errors of [`ask`].
pub async fn operate(
    context: &Context<'_>,
    operations: Operations,
    timeout: Duration,
) -> Result<Option<Vec<Result<Outcome>>>> {
    let Operations { watched, list, lengths, .. } = operations;
    if watched.is_empty()
        && let Some(outcome) = put_long(context, &list).await
    {
        return Ok(Some(vec![outcome]));
    }
    let writes: Vec<bool> = list.iter().map(|operation| !operation.is_read()).collect();
    let mut done: Vec<Option<Result<Outcome>>> = list.iter().map(|_| None).collect();
    let transactions =
        lengths.iter().enumerate().flat_map(|(index, length)| std::iter::repeat_n(index, *length));
    let positions =
        transactions.enumerate().map(|(operation, transaction)| Position { operation, transaction });
    let mut left: Vec<(Position, Operation)> = positions.zip(list).collect();
    let (mut deadline, mut reply_left) = (Instant::now() + timeout, MAX_REPLY_BYTES);
    let held = HeldOutcomes::default();
    loop {
        let shares = divide(context.node, &watched, std::mem::take(&mut left), &mut done)?;
        let group_reply = (MAX_REPLY_BYTES / shares.len().max(1)).max(MIN_GROUP_REPLY);
        let max_reply = group_reply.min(reply_left);
        let answers = shares.into_iter().map(async |Share { target, positions, operations }| {
            let request = GroupRequest::Operate(Operations { max_reply, ..operations });
            let answer = async {
                held.check()?;
                let reply = ask(context, target, &request, deadline).await?;
                if let Reply::Operated(Some(outcomes)) = &reply {
                    // A read can be discarded, but a write has already been applied.
                    held.charge(context, outcomes, request.intent() != Intent::Read)?;
                }
                Ok(reply)
            };
            (answer.await, positions, request)
        });
        let (mut moved, mut progressed) = (false, false);
        for (answer, positions, request) in join_all(answers).await {
            let GroupRequest::Operate(Operations { list, .. }) = request else { continue };
            let mut rest = positions.into_iter().zip(list);
            let error = match answer {
                Ok(Reply::Operated(None)) => return Ok(None),
                Ok(Reply::Operated(Some(outcomes))) if !outcomes.is_empty() || rest.len() == 0 => {
                    for (outcome, (position, _)) in outcomes.into_iter().zip(&mut rest) {
                        reply_left = reply_left.saturating_sub(outcome.size());
                        done[position.operation] = Some(check_outcome(outcome, group_reply));
                    }
                    progressed = true;
                    left.extend(rest);
                    continue;
                }
                // Other clients' commands used up the budget of the log entry.
                Ok(Reply::Operated(Some(_))) if Instant::now() + timeout / 2 < deadline => {
                    left.extend(rest);
                    continue;
                }
                Ok(Reply::Operated(Some(_))) => {
                    Error::new(ErrorCode::Overloaded, "too many expensive writes are in progress")
                }
                Ok(Reply::NotOwner { .. }) if Instant::now() + PAUSE < deadline => {
                    moved = true;
                    left.extend(rest);
                    continue;
                }
                Ok(_) => Error::new(ErrorCode::Migrating, "slots are being migrated"),
                Err(error) => error,
            };
            if !watched.is_empty() {
                return Err(error);
            }
            rest.for_each(|(position, _)| done[position.operation] = Some(Err(error.clone())));
        }
        if left.is_empty() && !moved {
            break;
        }
        left.sort_by_key(|(position, _)| position.operation);
        if moved {
            context.node.want_routes();
            tokio::time::sleep(PAUSE).await;
        } else if progressed {
            deadline = Instant::now() + timeout;
        }
    }
    let lost = || Err(Error::new(ErrorCode::UnknownOutcome, "a group's reply is incomplete"));
    let mut results: Vec<_> = done.into_iter().map(|result| result.unwrap_or_else(lost)).collect();
    let mut start = 0;
    for length in lengths {
        mark_partial(&mut results[start..start + length], &writes[start..start + length]);
        start += length;
    }
    Ok(Some(results))
}

/// Rewrites the errors of a transaction that some group may have executed, because they would otherwise say that nothing was
/// written. `writes` tells which of its operations are writes.
fn mark_partial(results: &mut [Result<Outcome>], writes: &[bool]) {
    let may_have_written = results.iter().zip(writes).any(|(result, writes)| match result {
        Ok(_) => *writes,
        Err(error) => *writes && error.code() == ErrorCode::UnknownOutcome,
    });
    for result in results.iter_mut().filter(|_| may_have_written) {
        // `CrossSlot` concerns one command of a `MULTI`, like any other runtime error.
        if let Err(error) = result
            && !matches!(error.code(), ErrorCode::UnknownOutcome | ErrorCode::CrossSlot)
        {
            let detail = format!(
                "partially applied: other groups may have written their keys, but one failed ({})",
                error.detail()
            );
            *error = Error::new(ErrorCode::UnknownOutcome, detail)
                .hint("read the keys to check which writes were applied");
        }
    }
}

/// Assigns operations to the groups that own their keys. An operation whose keys span groups gets an error in `done`. If keys are
/// watched, all keys must belong to one group.
fn divide(
    node: &Node,
    watched: &Watched,
    operations: Vec<(Position, Operation)>,
    done: &mut [Option<Result<Outcome>>],
) -> Result<Vec<Share>> {
    let crossed =
        || Error::new(ErrorCode::CrossSlot, "Keys in request don't hash to the same slot of one group");
    let group_of = node.owners();
    let owner = |keys: &mut dyn Iterator<Item = &[u8]>| -> Result<(u32, u16)> {
        let mut owners = keys.map(slot).map(|slot| Ok((group_of(slot)?, slot)));
        let first = owners.next().unwrap_or_else(|| Err(crossed()))?;
        owners.try_for_each(|other| if other?.0 == first.0 { Ok(()) } else { Err(crossed()) })?;
        Ok(first)
    };
    if !watched.is_empty() {
        let keys = operations.iter().flat_map(|(_, operation)| operation.keys());
        let (_, slot) = owner(&mut watched.iter().map(|(key, _)| &key[..]).chain(keys))?;
        let (positions, list) = operations.into_iter().unzip();
        let operations = Operations::new(watched.clone(), list);
        return Ok(vec![Share { target: Target::Slot(slot), positions, operations }]);
    }
    let new =
        |slot| Share { target: Target::Slot(slot), positions: Vec::new(), operations: Operations::default() };
    let mut shares: BTreeMap<u32, Share> = BTreeMap::new();
    for (position, operation) in operations {
        let owner = owner(&mut operation.keys());
        match owner {
            Ok((group, slot)) => {
                let Share { positions, operations, .. } = shares.entry(group).or_insert_with(|| new(slot));
                let continues = positions.last().is_some_and(|last| last.transaction == position.transaction);
                match operations.lengths.last_mut().filter(|_| continues) {
                    Some(length) => *length += 1,
                    None => operations.lengths.push(1),
                }
                positions.push(position);
                operations.list.push(operation);
            }
            Err(error) => done[position.operation] = Some(Err(error)),
        }
    }
    Ok(shares.into_values().collect())
}

/// Asks the leader of `target`, here or elsewhere, until `deadline`. Errors: those of [`Proxy::run`], and of the replica.
pub async fn ask(
    context: &Context<'_>,
    target: Target,
    request: &GroupRequest,
    deadline: Instant,
) -> Result<Reply> {
    let _permit = enter_write_window(context, target, request, deadline).await?;
    let message = Box::new(move || {
        let path = match target {
            Target::Slot(slot) => format!("/internal/operate/slot/{slot}"),
            Target::Group(group) => format!("/internal/operate/group/{group}"),
        };
        // To encode what was just decoded does not fail.
        let body = postcard::to_stdvec(request).unwrap_or_default().into();
        Message { method: Method::POST, path, body }
    });
    let proxy = Proxy { context, target, intent: request.intent(), deadline, message };
    match proxy.run(async |replica| here(context, replica, target, request, deadline).await).await? {
        ProxyAnswer::Here(reply) => Ok(reply),
        ProxyAnswer::There(answer) => {
            let body = body_of(answer, LONGEST_BODY).await?;
            let broken = |_| Error::new(ErrorCode::UnknownOutcome, "cannot decode the reply of another node");
            postcard::from_bytes(&body).map_err(broken)
        }
    }
}

/// Waits until the tenant may have `request` in flight, if it is a write from a client. The leader's queue is first come, first
/// served, so without this a tenant could fill it or delay other writes past their deadline. The admin's ordinary writes are exempt.
async fn enter_write_window(
    context: &Context<'_>,
    target: Target,
    request: &GroupRequest,
    deadline: Instant,
) -> Result<Option<OwnedSemaphorePermit>> {
    /// The load that a write puts on the leader is its size, plus these costs for its queue slot and for each key.
    const COMMAND_COST: usize = 4096;
    const KEY_COST: usize = 512;
    /// No single-key write or batch of a Redis pipeline costs more than this.
    const ORDINARY_COST: usize = 3 << 20;

    let (bytes, keys) = match request {
        GroupRequest::Write(request) => (Keyspace::size(request), Keyspace::keys(request)),
        GroupRequest::Operate(operations) if request.intent() != Intent::Read => {
            let keys = operations.list.iter().flat_map(Operation::keys).count() + operations.watched.len();
            (serialized_size(operations).unwrap_or_default(), keys)
        }
        GroupRequest::Operate(_) | GroupRequest::Count => return Ok(None),
    };
    let cost = bytes + COMMAND_COST + KEY_COST * keys;
    let is_batch = matches!(request, GroupRequest::Write(Request { command: Command::Batch(_), .. }));
    if context.is_forwarded_by_node() || context.tenant == Tenant::ADMIN && cost <= ORDINARY_COST && !is_batch
    {
        return Ok(None);
    }
    let group = match target {
        Target::Group(group) => group,
        // If no owner is known, routing reports it.
        Target::Slot(slot) => context.node.owners()(slot).unwrap_or_default(),
    };
    let window = context.node.write_windows.enter(context.tenant, group, cost);
    // The other half is left for the write, so that overload does not turn into unknown outcomes.
    tokio::time::timeout(deadline.saturating_duration_since(Instant::now()) / 2, window).await.map_err(|_| {
        Error::new(ErrorCode::Overloaded, "this token has too many writes in flight; nothing was written")
            .hint("send fewer or smaller requests concurrently")
    })
}

/// `POST /internal/operate/slot/N` and `…/group/N`: another node asks.
pub async fn take(it: Call<'_>) -> Result<HttpResponse> {
    let target = match it.rest.split_once('/').unwrap_or_default() {
        ("slot", slot) => Target::Slot(number(slot)?),
        (_, group) => Target::Group(number(group)?),
    };
    let Body { bytes, lease: _lease } = body::read(it.context, LONGEST_BODY).await?;
    let unreadable = |error| Error::new(ErrorCode::BadRequest, "malformed internal request").cause(error);
    let request: GroupRequest = blob::decode(&bytes.into(), 0).map_err(unreadable)?;
    let reply = ask(it.context, target, &request, it.context.deadline()?).await?;
    let bytes = postcard::to_stdvec(&reply).map_err(|_| unexpected(&reply))?;
    let mut share = it.context.node.large_replies.unsent.lease();
    // The reply exists already. Exceeding the budget only delays the next large reads.
    share.grow_unchecked(bytes.len());
    let reply = Bytes::from_owner(UnsentReply { bytes, _share: share });
    Ok(HttpResponse::Ok().content_type("application/octet-stream").body(reply))
}

impl GroupRequest {
    fn intent(&self) -> Intent {
        use Command::{EndUpload, PutPart};
        match self {
            GroupRequest::Operate(operations) if operations.list.iter().all(Operation::is_read) => {
                Intent::Read
            }
            GroupRequest::Operate(_) => Intent::Write { repeatable: false },
            GroupRequest::Count => Intent::Read,
            GroupRequest::Write(Request { id, command }) => {
                let repeatable = id.is_some() || matches!(command, PutPart(_) | EndUpload { .. });
                Intent::Write { repeatable }
            }
        }
    }
}

/// Answers for this member, which leads. Clients say and hear times of day, the log those of the group's clock.
async fn here(
    context: &Context<'_>,
    replica: &KeyspaceHandle,
    target: Target,
    request: &GroupRequest,
    deadline: Instant,
) -> Result<Reply> {
    let node = context.node;
    let ahead = match wall_clock_ms() as i64 - replica.clock()? as i64 {
        ahead if ahead.abs() <= SAME_TIME => 0,
        ahead => ahead,
    };
    // Of one slot the caller finds the owner; of several it divides them anew.
    let elsewhere =
        |slot| if target == Target::Slot(slot) { Err(moved()) } else { Ok(Reply::NotOwner { slot }) };
    let request = match request {
        GroupRequest::Write(request) => request.clone(),
        GroupRequest::Count => {
            let (reader, _) = values::reader(replica, false, deadline).await?;
            return Ok(Reply::Counted(Box::new(reader.count()?)));
        }
        GroupRequest::Operate(operations) => {
            if request.intent() == Intent::Read {
                match read(context, replica, operations, deadline).await {
                    Ok((Progress::NeedsLog, _)) => {}
                    Ok((Progress::WatchFailed, _)) => return Ok(Reply::Operated(None)),
                    Ok((_, outcomes)) => return Ok(Reply::Operated(Some(by_day(outcomes, ahead)))),
                    Err(error) if error.code().is_misdirected() => {
                        let slots = replica.applied()?.published.slots;
                        let watched = operations.watched.iter().map(|(key, _)| slot(key));
                        let mut all = watched.chain(operations.list.iter().map(|it| slot(&it.key)));
                        return all.find(|slot| slots.owner(*slot).is_none()).map_or(Err(error), elsewhere);
                    }
                    Err(error) => return Err(error),
                }
            }
            let mut operations = Operations { max_value: node.worker()?.max_value, ..operations.clone() };
            operations.list.iter_mut().for_each(|operation| operation.action.shift(-ahead));
            Request { id: None, command: Command::Operate(operations) }
        }
    };
    match submit(node, replica, request, deadline).await? {
        Reply::NotOwner { slot } => elsewhere(slot),
        Reply::Operated(Some(outcomes)) => {
            Ok(Reply::Operated(Some(by_day(read_chunked(context, replica, outcomes).await?, ahead))))
        }
        reply => judge(reply),
    }
}

/// The outcomes, with times of day.
fn by_day(mut outcomes: Vec<Outcome>, ahead: i64) -> Vec<Outcome> {
    for outcome in &mut outcomes {
        if let Outcome::Stat { expires: Some(at), .. } = outcome {
            *at = at.saturating_add_signed(ahead);
        }
    }
    outcomes
}

/// Evaluates read-only transactions: on this thread while they are small, and then on the blocking pool.
async fn read(
    context: &Context<'_>,
    replica: &KeyspaceHandle,
    operations: &Operations,
    deadline: Instant,
) -> Result<(Progress, Vec<Outcome>)> {
    let (reader, _) = values::reader(replica, false, deadline).await?;
    let mut outcomes = Vec::with_capacity(operations.list.len());
    let progress = reader.read(operations, &mut outcomes, replica.clock()?, ReadBudget::SMALL)?;
    if progress != Progress::OutOfBudget {
        return Ok((progress, outcomes));
    }
    drop(reader);
    let held = HeldOutcomes::default();
    if held.charge(context, &outcomes, false).is_err() {
        // They are read again once there is a permit.
        outcomes.clear();
    }
    let _permit = context.node.large_replies.admit(context.tenant, deadline).await?;
    let (reader, _) = values::reader(replica, false, deadline).await?;
    let (operations, now) = (operations.clone(), replica.clock()?);
    blocking(move || Ok((reader.read(&operations, &mut outcomes, now, ReadBudget::LARGE)?, outcomes))).await
}

/// Reads the chunked values among the outcomes of a committed write. Never fails with an error that invites a retry.
async fn read_chunked(
    context: &Context<'_>,
    replica: &KeyspaceHandle,
    mut outcomes: Vec<Outcome>,
) -> Result<Vec<Outcome>> {
    if !outcomes.iter().any(|outcome| matches!(outcome, Outcome::Chunked(_))) {
        return Ok(outcomes);
    }
    // The write may have deleted the values, so this is the only chance to return them: wait longer than a read would.
    let permit = context.node.large_replies.admit(context.tenant, Instant::now() + body::SILENCE).await;
    let reader = replica.stale_reader().ok().filter(|_| permit.is_ok());
    let read = blocking(move || {
        for outcome in &mut outcomes {
            if let Outcome::Chunked(value) = outcome {
                let bytes = reader.as_ref().and_then(|(reader, _)| reader.read_chunks(value).ok());
                *outcome = bytes.map_or(Outcome::Refused(Refusal::Unreadable), Outcome::Value);
            }
        }
        Ok(outcomes)
    });
    read.await.map_err(|error| Error::new(ErrorCode::UnknownOutcome, error.detail()))
}

/// Returns whether `operations` is a lone `SET` whose value is stored in chunks.
fn is_chunked_put(operations: &[Operation]) -> bool {
    matches!(
        operations,
        [Operation { if_value: None, action: Action::Set { value, get: false, ttl, .. }, .. }]
            if value.len() > LONGEST && *ttl != Ttl::Keep
    )
}

/// Stores the value of a lone `SET` in chunks. Returns `None` if `operations` is anything else.
async fn put_long(context: &Context<'_>, operations: &[Operation]) -> Option<Result<Outcome>> {
    let operation = operations.first().filter(|_| is_chunked_put(operations))?;
    let Action::Set { value, ttl, if_exists, .. } = &operation.action else { return None };
    let ttl = match ttl {
        Ttl::Never | Ttl::Keep => None,
        Ttl::Until(Expiry::At(at)) => Some((at - wall_clock_ms() as i64).max(1) as u64),
        Ttl::Until(Expiry::In(after) | Expiry::Later(after)) => Some((*after).max(1) as u64),
    };
    let condition = match if_exists {
        None => Condition::Any,
        Some(true) => Condition::Exists,
        Some(false) => Condition::Absent,
    };
    let (key, content_type, style) = (operation.key.clone(), String::new(), Style::Resource);
    let options = PutRequest { key, content_type, ttl, condition, id: None, style };
    let (length, value) = (value.len() as u64, value.0.clone());
    let payload: BoxedPayloadStream = Box::pin(once(ready(Ok(value))));
    let body = Intake::new(context.node, Payload::Stream { payload }, Some(length));
    Some(match upload::put(context, body, options).await {
        Ok(answer) if answer.status() == StatusCode::PRECONDITION_FAILED => Ok(Outcome::Unmet),
        Ok(answer) => body_of(answer, LONGEST_BODY).await.map(|_| Outcome::Done),
        Err(error) => Err(error),
    })
}
