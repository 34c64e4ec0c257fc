//! Commands on all keys of a database: each group is asked for its own. `SCAN` names the place where it goes on by a number, which may
//! be given to any node.

use super::information::RespResult;
use super::reply::{OK, RespValue, array};
use super::strings::{NOT_AN_INTEGER, RespRequest, SYNTAX};
use super::{RespSession, failure_of};
use crate::error::{Error, Kind, Result};
use crate::replica::command::{Command, Request as Write};
use crate::replica::database_prefix;
use crate::replica::operation::integer;
use crate::replica::reader::ListQuery;
use crate::server::node::{Node, lock};
use crate::server::operate::{GroupRequest, ask_all};
use crate::server::params::number;
use crate::server::route::{Call, LONGEST_PAGE};
use crate::server::{blocking, lists};
use actix_web::HttpResponse;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// What is asked of all groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Task {
    Size,
    Flush,
    FlushAll,
    Keys,
    Random,
    Scan,
}

/// The keys that one answer names have so many bytes at most.
const LONGEST: usize = 64 << 20;
/// How long all keys may take to be removed, or counted.
const PATIENCE: Duration = Duration::from_secs(9);

impl RespSession {
    /// Does a task.
    pub(super) async fn run_task(&mut self, task: Task, request: &RespRequest<'_>) -> RespResult {
        let all = async |what| ask_all(&self.context(), &what, Instant::now() + PATIENCE).await;
        let write = async |command| all(GroupRequest::Write(Write { id: None, command })).await;
        if matches!(task, Task::Size | Task::Flush | Task::FlushAll) {
            request.grant()?.check_key(b"").map_err(|error| failure_of(&error))?;
        }
        let done = match task {
            Task::Flush | Task::FlushAll if !["", "ASYNC", "SYNC"].contains(&&request.option(1)[..]) => {
                return Err(SYNTAX);
            }
            Task::Flush => write(Command::Flush { database: self.database }).await.map(|_| OK),
            Task::FlushAll => write(Command::Clear).await.map(|_| OK),
            Task::Size => all(GroupRequest::Count(self.database)).await.map(RespValue::Integer),
            Task::Keys => self.keys(request.word(1)).await,
            Task::Random => self.random_key().await,
            Task::Scan => return self.scan(request).await,
        };
        done.map_err(|error| failure_of(&error))
    }

    async fn keys(&self, pattern: &[u8]) -> Result<RespValue> {
        let (mut after, mut found, mut bytes) = (None, Vec::new(), 0);
        loop {
            let (keys, next) = self.page(fixed_prefix(pattern), after, LONGEST_PAGE).await?;
            let fitting = keys.into_iter().filter(|key| matches(pattern, key));
            found.extend(fitting.inspect(|key| bytes += key.len() + 16).map(RespValue::Bulk));
            if bytes > LONGEST {
                return Err(Error::new(Kind::TooLarge, "too many keys for one answer").hint("use SCAN"));
            }
            after = next;
            if after.is_none() {
                return Ok(RespValue::Array(found));
            }
        }
    }

    /// One of a hundred keys that follow each other from a random place on.
    async fn random_key(&self) -> Result<RespValue> {
        let random = getrandom::u64().unwrap_or(0);
        let from = [&database_prefix(self.database)[..], &random.to_le_bytes()[..1]].concat();
        let mut keys = self.page(b"", Some(from), 100).await?.0;
        if keys.is_empty() {
            keys = self.page(b"", None, 100).await?.0;
        }
        let place = (random >> 8) as usize % keys.len().max(1);
        Ok(keys.into_iter().nth(place).map_or(RespValue::Nil, RespValue::Bulk))
    }

    /// `SCAN CURSOR [MATCH PATTERN] [COUNT N] [TYPE NAME]`. A cursor that is forgotten begins anew.
    async fn scan(&mut self, request: &RespRequest<'_>) -> RespResult {
        let cursor = std::str::from_utf8(request.word(1)).ok().and_then(|text| text.parse::<u64>().ok());
        let cursor = cursor.ok_or("ERR invalid cursor")?;
        let (mut pattern, mut count, mut strings) = (&b"*"[..], 10, true);
        for place in (2..request.words.len()).step_by(2) {
            let value = request.words.get(place + 1).ok_or(SYNTAX)?;
            match &request.option(place)[..] {
                "MATCH" => pattern = value,
                "COUNT" => count = integer(value).ok_or(NOT_AN_INTEGER)?,
                "TYPE" => strings = value.eq_ignore_ascii_case(b"string"),
                _ => return Err(SYNTAX),
            }
        }
        let count = usize::try_from(count).ok().filter(|count| *count > 0).ok_or(SYNTAX)?;
        let node = &self.handler.node;
        let page = self.page(fixed_prefix(pattern), find(node, cursor).await, count.min(LONGEST_PAGE)).await;
        let (keys, next) = page.map_err(|error| failure_of(&error))?;
        let next = next.map_or(0, |last| node.cursors.remember(last));
        let found = keys.into_iter().filter(|key| strings && matches(pattern, key));
        Ok(RespValue::Array(vec![next.to_string().into(), array(found.map(RespValue::Bulk))]))
    }

    /// Keys of the database that begin with `begin`, in order, and behind which stored key the next ones come.
    async fn page(
        &self,
        begin: &[u8],
        after: Option<Vec<u8>>,
        limit: usize,
    ) -> Result<(Vec<Vec<u8>>, Option<Vec<u8>>)> {
        let begin = self.grant.as_ref().map_or(Ok(begin), |grant| grant.narrow(begin))?;
        let hidden = database_prefix(self.database);
        let query = ListQuery { prefix: [&hidden[..], begin].concat(), after, limit, values: false };
        let (page, _) = lists::list_all(&self.context(), query, false).await?;
        let keys = page.keys.into_iter().map(|listed| listed.key.0[hidden.len()..].to_vec());
        Ok((keys.collect(), page.after.map(|after| after.0)))
    }
}

/// How long a list may pause, and how many may do so at once.
const REMEMBERED: Duration = Duration::from_secs(600);
const MOST_CURSORS: usize = 100_000;
/// How long another node may take to say where one is.
const ANSWER: Duration = Duration::from_millis(300);

/// The lists that this node has begun: the last key of each by its cursor.
#[derive(Debug, Default)]
pub(crate) struct Cursors(Mutex<VecDeque<(u64, Instant, Vec<u8>)>>);

impl Cursors {
    /// A number for the place behind `key`: below 2^53, as some clients read it as a fraction.
    pub(crate) fn remember(&self, key: Vec<u8>) -> u64 {
        let cursor = getrandom::u64().unwrap_or(0) >> 11 | 1;
        let mut cursors = lock(&self.0);
        while cursors.len() >= MOST_CURSORS || cursors.front().is_some_and(|old| old.1.elapsed() > REMEMBERED)
        {
            cursors.pop_front();
        }
        cursors.push_back((cursor, Instant::now(), key));
        cursor
    }

    fn recall(&self, cursor: u64) -> Option<Vec<u8>> {
        let cursors = lock(&self.0);
        cursors.iter().rev().find(|(known, ..)| *known == cursor).map(|(.., key)| key.clone())
    }
}

/// The last key of the list with this cursor, which this or another node has begun; none if it is forgotten.
async fn find(node: &Arc<Node>, cursor: u64) -> Option<Vec<u8>> {
    let known = node.cursors.recall(cursor);
    if cursor == 0 || known.is_some() {
        return known;
    }
    let (view, node) = (node.view(), Arc::clone(node));
    let ask = move || {
        let members = view.groups.iter().flat_map(|group| &group.members).map(|member| &member.address);
        let mut others = members.chain(&view.masters).filter(|address| *address != node.address());
        let path = format!("/internal/cursor/{cursor}");
        Ok(others.find_map(|address| node.wire.get_bytes(address, &path, ANSWER).ok()))
    };
    blocking(ask).await.ok()?
}

/// `GET /internal/cursor/N`: the same, of this node alone.
pub(crate) async fn cursor(it: Call<'_>) -> Result<HttpResponse> {
    let key = it.context.node.cursors.recall(number(it.rest)?);
    Ok(HttpResponse::Ok().body(key.ok_or_else(|| Error::new(Kind::NotFound, "there is no such list"))?))
}

/// True if `text` fits `pattern`. Takes time in proportion to the product of both lengths at most.
pub(super) fn matches(mut pattern: &[u8], mut text: &[u8]) -> bool {
    // The pattern behind the last star, and the text that it was tried on.
    let mut star: Option<(&[u8], &[u8])> = None;
    while !(pattern.is_empty() && text.is_empty()) {
        if let [b'*', behind @ ..] = pattern {
            (pattern, star) = (behind, Some((behind, text)));
        } else if let [byte, rest @ ..] = text
            && let Some(length) = one(pattern, *byte)
        {
            (pattern, text) = (&pattern[length..], rest);
        } else {
            let Some((behind, [_, rest @ ..])) = star else { return false };
            (pattern, text, star) = (behind, rest, Some((behind, rest)));
        }
    }
    true
}

/// The length of the first element of `pattern`, if `byte` fits it.
fn one(pattern: &[u8], byte: u8) -> Option<usize> {
    match pattern {
        [] => None,
        [b'?', ..] => Some(1),
        [b'\\', escaped, ..] => (*escaped == byte).then_some(2),
        [b'[', rest @ ..] => {
            let (negated, mut at) = (rest.first() == Some(&b'^'), usize::from(rest.first() == Some(&b'^')));
            let mut fits = false;
            while at < rest.len() && rest[at] != b']' {
                at += usize::from(rest[at] == b'\\' && at + 1 < rest.len());
                let (mut first, mut last) = (rest[at], rest[at]);
                if rest.get(at + 1) == Some(&b'-') && at + 2 < rest.len() {
                    last = rest[at + 2];
                    at += 2;
                }
                if first > last {
                    (first, last) = (last, first);
                }
                fits |= (first..=last).contains(&byte);
                at += 1;
            }
            (fits != negated).then_some((at + 2).min(pattern.len()))
        }
        [same, ..] => (*same == byte).then_some(1),
    }
}

/// What every text begins with that fits `pattern`.
pub(super) fn fixed_prefix(pattern: &[u8]) -> &[u8] {
    let end = pattern.iter().position(|byte| b"*?[\\".contains(byte));
    &pattern[..end.unwrap_or(pattern.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_those_of_redis() {
        for (pattern, text, fits) in [
            ("*", "", true),
            ("h?llo", "hello", true),
            ("h?llo", "hllo", false),
            ("h*llo", "heeello", true),
            ("h[ae]llo", "hallo", true),
            ("h[^e]llo", "hello", false),
            ("h[a-b]llo", "hbllo", true),
            ("h[b-a]llo", "hallo", true),
            ("a\\*b", "a*b", true),
            ("a\\*b", "axb", false),
            ("[a", "a", true),
            ("foo*bar*", "foo1bar", true),
            ("foo*", "fo", false),
            ("", "a", false),
        ] {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), fits, "{pattern} {text}");
        }
        assert!(!matches(&b"a*".repeat(50), &[&b"a".repeat(49)[..], b"b"].concat()));
        assert_eq!(fixed_prefix(b"user:*"), b"user:");
    }
}
