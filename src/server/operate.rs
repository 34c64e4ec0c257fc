//! What the leaders of groups are asked for: writes, and operations on keys of any group on behalf of the Redis protocol. Each group
//! gets its own at once, at its leader, here or through another node (`POST /internal/operate/…`). Where slots change hands meanwhile, what was not done is divided anew.
//! Values that are too long for an operation take the way of `/kv`.

use super::blocking;
use super::body::{self, Body, Intake};
use super::handler::Context;
use super::node::Node;
use super::params::{encode, number};
use super::proxy::{Intent, Message, Proxy, ProxyAnswer, Target, body_of, moved};
use super::route::{Call, Style};
use super::upload;
use super::values::{self, PutRequest, judge, submit, unexpected};
use crate::cluster::slots::slot;
use crate::error::{Error, Kind, Result};
use crate::replica::blob;
use crate::replica::command::{Command, Condition, Reply, Request};
use crate::replica::handle::KeyspaceHandle;
use crate::replica::operation::{
    ANSWERED, Action, Expiry, LONGEST, Operation, Operations, Outcome, Refusal, Ttl,
};
use crate::replica::reader::Reader;
use crate::replica::wall_clock;
use actix_http::BoxedPayloadStream;
use actix_web::HttpResponse;
use actix_web::dev::Payload;
use actix_web::http::{Method, StatusCode};
use actix_web::test::TestRequest;
use futures_util::future::{join_all, ready};
use futures_util::stream::once;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A request between nodes, or its answer, has so many bytes at most.
const LONGEST_BODY: usize = ANSWERED + (32 << 20);
/// A long value that is read or written whole has so many.
pub const LONGEST_VALUE: usize = 64 << 20;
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
    /// How many keys a database has: one number.
    Count(u8),
}

/// What one group does.
struct Share {
    target: Target,
    /// Where its operations stand among all.
    places: Vec<usize>,
    operations: Operations,
}

/// Does `operations`, each group's at once. None if a watched key has changed. Errors only where keys are watched: with `CrossSlot`
/// if not all keys are of one group.
pub async fn operate(
    context: &Context<'_>,
    watched: Watched,
    operations: Vec<Operation>,
    deadline: Instant,
) -> Result<Option<Vec<Result<Outcome>>>> {
    let alone = operations.len() == 1 && watched.is_empty();
    if alone && let Some(outcome) = put_long(context, &operations[0]).await {
        return Ok(Some(vec![outcome]));
    }
    let mut done: Vec<Option<Result<Outcome>>> = operations.iter().map(|_| None).collect();
    let mut left: Vec<(usize, Operation)> = operations.into_iter().enumerate().collect();
    loop {
        let shares = divide(context.node, &watched, left, &mut done)?;
        let answers = shares.into_iter().map(async |Share { target, places, operations }| {
            let request = GroupRequest::Operate(operations);
            (ask(context, target, &request, deadline).await, places, request)
        });
        left = Vec::new();
        let mut moved = false;
        for (answer, places, request) in join_all(answers).await {
            let GroupRequest::Operate(Operations { list, .. }) = request else { continue };
            match answer {
                Ok(Reply::Operated(None)) => return Ok(None),
                Ok(Reply::Operated(Some(outcomes))) => {
                    for ((place, operation), outcome) in places.into_iter().zip(list).zip(outcomes) {
                        done[place] = Some(match outcome {
                            Outcome::Refused(Refusal::InParts) => get_long(context, &operation).await,
                            outcome => Ok(outcome),
                        });
                    }
                }
                Ok(Reply::NotOwner { .. }) if Instant::now() + PAUSE < deadline => {
                    moved = true;
                    left.extend(places.into_iter().zip(list));
                }
                answer => {
                    let late = || Error::new(Kind::Frozen, "slots changed hands");
                    let error = answer.err().unwrap_or_else(late);
                    if !watched.is_empty() {
                        return Err(error);
                    }
                    places.into_iter().for_each(|place| done[place] = Some(Err(error.clone())));
                }
            }
        }
        if !moved {
            let lost = || Err(Error::new(Kind::UnknownOutcome, "a group answered with too little"));
            return Ok(Some(done.into_iter().map(|outcome| outcome.unwrap_or_else(lost)).collect()));
        }
        context.node.want_routes();
        tokio::time::sleep(PAUSE).await;
    }
}

/// Gives each group its operations, and notes in `done` those whose keys are not of one group. What is watched has to be of the
/// same group as all operations.
fn divide(
    node: &Node,
    watched: &Watched,
    operations: Vec<(usize, Operation)>,
    done: &mut [Option<Result<Outcome>>],
) -> Result<Vec<Share>> {
    let crossed = || Error::new(Kind::CrossSlot, "Keys in request don't hash to the same slot of one group");
    let group_of = node.owners();
    let owner = |keys: &mut dyn Iterator<Item = &[u8]>| -> Result<(u32, u16)> {
        let slots = watched.iter().map(|(key, _)| slot(key)).chain(keys.map(slot));
        let mut owners = slots.map(|slot| Ok((group_of(slot)?, slot)));
        let first = owners.next().unwrap_or_else(|| Err(crossed()))?;
        owners.try_for_each(|other| if other?.0 == first.0 { Ok(()) } else { Err(crossed()) })?;
        Ok(first)
    };
    let new = |slot| {
        let operations = Operations { watched: watched.clone(), list: Vec::new() };
        Share { target: Target::Slot(slot), places: Vec::new(), operations }
    };
    let mut shares: BTreeMap<u32, Share> = BTreeMap::new();
    if !watched.is_empty() {
        let (group, slot) = owner(&mut std::iter::empty())?;
        shares.insert(group, new(slot));
    }
    for (place, operation) in operations {
        let owner = owner(&mut operation.keys());
        match owner {
            Ok((group, slot)) => {
                let share = shares.entry(group).or_insert_with(|| new(slot));
                share.places.push(place);
                share.operations.list.push(operation);
            }
            Err(error) if watched.is_empty() => done[place] = Some(Err(error)),
            Err(error) => return Err(error),
        }
    }
    Ok(shares.into_values().collect())
}

/// Asks every group; the sum of the numbers that they answer.
pub async fn ask_all(context: &Context<'_>, request: &GroupRequest, deadline: Instant) -> Result<i64> {
    let mut sum = 0;
    for group in context.node.groups_with_slots()? {
        loop {
            match ask(context, Target::Group(group), request, deadline).await? {
                // There may be more to remove.
                Reply::Swept { rows } if rows > 0 => continue,
                Reply::Operated(Some(outcomes)) => {
                    let number = |outcome| if let Outcome::Number(number) = outcome { number } else { 0 };
                    sum += outcomes.into_iter().map(number).sum::<i64>();
                }
                _ => {}
            }
            break;
        }
    }
    Ok(sum)
}

/// Asks the leader of `target`, here or elsewhere, until `deadline`. Errors: those of [`Proxy::run`], and of the replica.
pub async fn ask(
    context: &Context<'_>,
    target: Target,
    request: &GroupRequest,
    deadline: Instant,
) -> Result<Reply> {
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
    match proxy.run(async |replica| here(context.node, replica, target, request, deadline).await).await? {
        ProxyAnswer::Here(reply) => Ok(reply),
        ProxyAnswer::There(answer) => {
            let body = body_of(answer, LONGEST_BODY).await?;
            let broken = |_| Error::new(Kind::UnknownOutcome, "another node's answer is not readable");
            postcard::from_bytes(&body).map_err(broken)
        }
    }
}

/// `POST /internal/operate/slot/N` and `…/group/N`: another node asks.
pub async fn take(it: Call<'_>) -> Result<HttpResponse> {
    let target = match it.rest.split_once('/').unwrap_or_default() {
        ("slot", slot) => Target::Slot(number(slot)?),
        (_, group) => Target::Group(number(group)?),
    };
    let Body { bytes, lease: _lease } = body::read(it.context, LONGEST_BODY).await?;
    let unreadable = |error| Error::new(Kind::BadRequest, "this is no request of a node").cause(error);
    let request: GroupRequest = blob::decode(&bytes.into(), 0).map_err(unreadable)?;
    let reply = ask(it.context, target, &request, it.context.deadline()?).await?;
    let reply = postcard::to_stdvec(&reply).map_err(|_| unexpected(&reply))?;
    Ok(HttpResponse::Ok().content_type("application/octet-stream").body(reply))
}

impl GroupRequest {
    fn intent(&self) -> Intent {
        use Command::{EndUpload, PutPart};
        match self {
            GroupRequest::Operate(operations) if operations.watched.is_empty() => {
                match operations.list.iter().all(Operation::is_read) {
                    true => Intent::Read,
                    false => Intent::Write { repeatable: false },
                }
            }
            GroupRequest::Operate(_) => Intent::Write { repeatable: false },
            GroupRequest::Count(_) => Intent::Read,
            GroupRequest::Write(Request { id, command }) => {
                let repeatable = id.is_some() || matches!(command, PutPart(_) | EndUpload { .. });
                Intent::Write { repeatable }
            }
        }
    }
}

/// Answers for this member, which leads. Clients say and hear times of day, the log those of the group's clock.
async fn here(
    node: &Node,
    replica: &KeyspaceHandle,
    target: Target,
    request: &GroupRequest,
    deadline: Instant,
) -> Result<Reply> {
    let ahead = match wall_clock() as i64 - replica.clock()? as i64 {
        ahead if ahead.abs() <= SAME_TIME => 0,
        ahead => ahead,
    };
    // Of one slot the caller finds the owner; of several it divides them anew.
    let elsewhere =
        |slot| if target == Target::Slot(slot) { Err(moved()) } else { Ok(Reply::NotOwner { slot }) };
    let request = match request {
        GroupRequest::Write(request) => request.clone(),
        GroupRequest::Count(database) => {
            let ((reader, _), database) = (values::reader(replica, false, deadline).await?, *database);
            let count = blocking(move || reader.count(database)).await?;
            return Ok(Reply::Operated(Some(vec![Outcome::Number(count as i64)])));
        }
        GroupRequest::Operate(operations) => {
            if request.intent() == Intent::Read {
                let (reader, _) = values::reader(replica, false, deadline).await?;
                match read(&reader, operations, replica.clock()?) {
                    Ok(Some(outcomes)) => return Ok(Reply::Operated(Some(by_day(outcomes, ahead)))),
                    Ok(None) => {}
                    Err((error, slot)) if error.kind() == Kind::Moved => return elsewhere(slot),
                    Err((error, _)) => return Err(error),
                }
            }
            let mut operations = operations.clone();
            operations.list.iter_mut().for_each(|operation| operation.action.shift(-ahead));
            Request { id: None, command: Command::Operate(operations) }
        }
    };
    match submit(node, replica, request, deadline).await? {
        Reply::NotOwner { slot } => elsewhere(slot),
        Reply::Operated(Some(outcomes)) => Ok(Reply::Operated(Some(by_day(outcomes, ahead)))),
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

/// Reads on this thread, at `now` of the group's clock. None if a key has ended by now: its end must be in the log before anybody is
/// told of it, or a next leader could still show the key.
fn read(reader: &Reader, operations: &Operations, now: u64) -> Result<Option<Vec<Outcome>>, (Error, u16)> {
    let mut room = ANSWERED;
    let mut outcomes = Vec::with_capacity(operations.list.len());
    for operation in &operations.list {
        let record = reader.get(&operation.key).map_err(|error| (error, slot(&operation.key)))?;
        if record.as_ref().and_then(|record| record.meta.expires).is_some_and(|at| at <= now) {
            return Ok(None);
        }
        let outcome = operation.action.read(record.as_ref(), now, room);
        room -= outcome.size();
        outcomes.push(outcome);
    }
    Ok(Some(outcomes))
}

/// Stores a value that is too long for an operation; none if that is not what is asked. What needs the old value is refused.
async fn put_long(context: &Context<'_>, operation: &Operation) -> Option<Result<Outcome>> {
    let Action::Set { value, ttl, if_exists, get, .. } = &operation.action else { return None };
    if value.len() <= LONGEST {
        return None;
    }
    let ttl = match ttl {
        _ if *get || operation.if_value.is_some() => return Some(Ok(Outcome::Refused(Refusal::TooLong))),
        Ttl::Keep => return Some(Ok(Outcome::Refused(Refusal::TooLong))),
        Ttl::Never => None,
        Ttl::Until(Expiry::At(at)) => Some((at - wall_clock() as i64).max(1) as u64),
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
        Ok(answer) => body_of(answer, LONGEST_VALUE).await.map(|_| Outcome::Done),
        Err(error) => Err(error),
    })
}

/// Reads a value that is in parts.
async fn get_long(context: &Context<'_>, operation: &Operation) -> Result<Outcome> {
    if operation.action != Action::Get {
        return Ok(Outcome::Refused(Refusal::InParts));
    }
    let head = TestRequest::with_uri(&format!("/kv/{}", encode(&operation.key))).to_http_request();
    let context = Context::new(context.handler, &head, Payload::None, context.grant.clone());
    match values::read(&context, &operation.key, Style::Resource, false).await {
        Ok(answer) => body_of(answer, LONGEST_VALUE).await.map(|value| Outcome::Value(value.into())),
        Err(error) if error.kind() == Kind::NotFound => Ok(Outcome::Absent),
        Err(error) => Err(error),
    }
}
