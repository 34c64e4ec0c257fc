//! The requests to `/admin/load`, each with the type of its reply.
//!
//! The body of every request is a [load](crate::kv::dump::load). Its steps decide how the node encodes the reply:
//!
//! | Steps | Reply |
//! |---|---|
//! | none | a number in JSON |
//! | probes | an array of booleans in JSON |
//! | one kind of question | a value in the binary encoding |
//! | writes | nothing |
//!
//! Keys are in their stored form. The keys of one request must belong to one group.

use crate::access::Databases;
use crate::api::slots::database_prefix;
use crate::client::Client;
use crate::encoding::codec;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::dump::load::LoadStep;
use crate::kv::libraries::{self, Catalog, LibraryOwner};
use crate::kv::types::lock::{GroupLocks, LockAction, LockCommand};
use crate::kv::types::restore::{GroupSummary, RestoreCommand};
use crate::kv::types::undo::{Answer, Question};
use serde::de::DeserializeOwned;

/// A purpose travels in the URL, and a node logs only its start.
const MAX_PURPOSE_CHARS: usize = 200;

/// Appends `step` to `load`.
pub(super) fn encode(step: &LoadStep, load: &mut Vec<u8>) {
    *load = codec::encode_into(step, std::mem::take(load)).expect("every step has a known length");
}

/// Checks that the client's token may write, and returns the size of the largest item that the cluster accepts.
/// `purpose` goes into a node's audit log, so it must hold no secret.
pub(super) fn begin_writing(client: &Client, purpose: &str) -> Result<usize> {
    let purpose: String = purpose.chars().take(MAX_PURPOSE_CHARS).collect();
    from_json(&client.load(None, &[], Some(&purpose))?)
}

/// Executes the encoded steps of `load` as one transaction. With one of its keys, it goes straight to the leader.
pub(super) fn write(client: &Client, key: Option<&[u8]>, load: &[u8]) -> Result<()> {
    client.load(key, load, None).map(drop)
}

/// Like [`write()`], for a single step without a key.
pub(super) fn write_step(client: &Client, step: LoadStep) -> Result<()> {
    send(client, None, [step]).map(drop)
}

/// Returns whether each of `keys` exists.
pub(super) fn probe(client: &Client, keys: &[&[u8]]) -> Result<Vec<bool>> {
    let steps = keys.iter().map(|key| LoadStep::Probe(key.to_vec().into()));
    from_json(&send(client, keys.first().copied(), steps)?)
}

/// The node may answer only the first few of `questions`, but answers at least one.
pub(super) fn inspect(client: &Client, questions: &[(&[u8], Question)]) -> Result<Vec<Answer>> {
    let steps =
        questions.iter().map(|(key, question)| LoadStep::Inspect(key.to_vec().into(), question.clone()));
    let answers: Vec<Answer> = from_binary(send(client, questions.first().map(|(key, _)| *key), steps)?)?;
    if (1..=questions.len()).contains(&answers.len()) { Ok(answers) } else { Err(malformed_reply()) }
}

/// Describes the group that owns `slot`.
pub(super) fn describe_group(client: &Client, slot: u16) -> Result<GroupSummary> {
    from_binary(send(client, None, [LoadStep::Restore(RestoreCommand::Describe { slot })])?)
}

/// Returns the locks of the group that owns `databases`.
pub fn describe_locks(client: &Client, databases: Databases) -> Result<GroupLocks> {
    let step = LoadStep::Lock(LockCommand { databases, action: LockAction::Describe });
    from_binary(send(client, Some(&key_in(databases)), [step])?)
}

/// Returns the libraries of functions of `owner`.
pub(super) fn read_libraries(client: &Client, owner: LibraryOwner) -> Result<Catalog> {
    libraries::decode(&send(client, None, [LoadStep::ReadLibraries(owner)])?.into())
}

/// Returns a key that leads a request to the group of `databases`.
pub(super) fn key_in(databases: Databases) -> Vec<u8> {
    database_prefix(databases.iter().next().unwrap_or(0))
}

fn send(client: &Client, key: Option<&[u8]>, steps: impl IntoIterator<Item = LoadStep>) -> Result<Vec<u8>> {
    let mut load = Vec::new();
    for step in steps {
        encode(&step, &mut load);
    }
    client.load(key, &load, None)
}

fn from_json<T: DeserializeOwned>(reply: &[u8]) -> Result<T> {
    serde_json::from_slice(reply).map_err(|error| malformed_reply().cause(error))
}

fn from_binary<T: DeserializeOwned>(reply: Vec<u8>) -> Result<T> {
    codec::decode(&reply.into()).map_err(|error| malformed_reply().cause(error))
}

pub(super) fn malformed_reply() -> Error {
    Error::new(ErrorCode::Io, "the node sent a malformed reply")
}
