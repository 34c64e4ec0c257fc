//! Lists. Each group that owns slots is asked for a page of its own, at its leader (`GET /internal/list`), and one page is
//! made of them ([`Merger`]).
//!
//! A page that was cut holds every key of its group up to its `after` and none behind it. So does what is made of two
//! pages, for both groups together: whatever lies behind the smaller `after` of the two is left out, and asked for with
//! the next page. Pages are added one by one, and never more is held than one page and the one that is added.
//!
//! Pages are read at different moments, and slots may change hands between them. So each says which slots it covers, and
//! pages that do not cover every slot exactly once are asked for again, until the deadline. Pages are made on threads that
//! may block, so that reads of single keys do not wait behind them; a few lists at a time, since each takes some memory.

use super::blocking;
use super::fairness::{FairPermit, FairSemaphore};
use super::handler::Context;
use super::params::encode;
use super::proxy::{Intent, MARGIN, Message, Proxy, ProxyAnswer, Target, body_of};
use super::respond::{self, json_bytes};
use super::values;
use crate::cluster::slot_migration::SlotSet;
use crate::cluster::slots::SLOT_COUNT;
use crate::cluster::view::{JsonBytes, ListPage, ListedKey};
use crate::error::{Error, ErrorCode, Result};
use crate::replica::reader::{ListQuery, PAGE_BYTES, weight};
use actix_web::HttpResponse;
use actix_web::http::Method;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio::time::timeout_at;

/// So many groups are asked at once.
const AT_ONCE: usize = 3;
/// The longest page of a group: 1 MiB of keys and values, as JSON writes them at worst.
const LARGEST: usize = 8 << 20;
/// The pause before pages are asked for again.
const PAUSE: Duration = Duration::from_millis(20);

/// A list that is being made.
struct Listing<'a> {
    context: &'a Context<'a>,
    query: ListQuery,
    deadline: Instant,
    stale: bool,
    permit: FairPermit,
}

/// `GET /kv`: one page of the keys of all groups.
pub async fn list(context: &Context<'_>, query: ListQuery, stale: bool) -> Result<HttpResponse> {
    let (page, lag) = list_all(context, query, stale).await?;
    answer(page, stale, lag).await
}

/// `GET /internal/list`: one page of the keys of one group, with the slots that it covers.
pub async fn list_group(
    context: &Context<'_>,
    group: u32,
    query: ListQuery,
    stale: bool,
) -> Result<HttpResponse> {
    let listing = Listing::start(context, &context.node.pages, query, stale).await?;
    let (page, lag) = listing.page(group).await?;
    answer(page, stale, lag).await
}

/// One page of the keys of all groups, and how far it may lag behind, if anybody can tell.
pub async fn list_all(
    context: &Context<'_>,
    query: ListQuery,
    stale: bool,
) -> Result<(ListPage, Option<u64>)> {
    let mut listing = Listing::start(context, &context.node.lists, query, stale).await?;
    let (node, mut more) = (context.node, BTreeSet::new());
    let (deadline, mut again) = (listing.deadline, false);
    let is_late = || Instant::now() + PAUSE + MARGIN >= deadline;
    let changed = || {
        Error::new(ErrorCode::Migrating, "slot ownership changed during the listing")
            .hint("retry in a moment")
    };
    loop {
        let mut groups = node.groups_with_slots()?;
        groups.extend(&more);
        let (page, lag) = match listing.round(groups).await {
            // Another look that had no time says nothing new.
            Err(error) if again && error.code().is_unavailable() && is_late() => return Err(changed()),
            round => round?,
        };
        match page {
            Ok(page) => return Ok((page, lag)),
            Err(gave_to) => more = gave_to,
        }
        if node.view().slots.ranges().is_empty() {
            return Err(node.no_worker());
        }
        if is_late() {
            return Err(changed());
        }
        again = true;
        // Copies that are behind may contradict each other for as long as they are; leaders do not.
        listing.stale = false;
        node.want_routes();
        tokio::time::sleep(PAUSE).await;
    }
}

async fn answer(
    page: impl Serialize + Send + 'static,
    stale: bool,
    lag: Option<u64>,
) -> Result<HttpResponse> {
    let mut response =
        blocking(move || Ok(serde_json::to_vec(&page).unwrap_or_default())).await.map(json_bytes)?;
    if stale {
        respond::lag(&mut response, lag);
    }
    Ok(response)
}

impl<'a> Listing<'a> {
    /// A place among those who make lists, or pages for others: these have their own, so that no two nodes wait for each other.
    async fn start(
        context: &'a Context<'a>,
        places: &FairSemaphore,
        query: ListQuery,
        stale: bool,
    ) -> Result<Listing<'a>> {
        let deadline = context.deadline()?;
        let permit = timeout_at(deadline.into(), places.acquire_for(context.tenant)).await.map_err(|_| {
            Error::new(ErrorCode::Overloaded, "too many list requests are in progress on this node")
                .hint("retry in a moment")
        })?;
        Ok(Listing { context, query, deadline, stale, permit })
    }

    /// The page of `groups`, and how far it may lag behind; where slots changed hands meanwhile, the groups that were given some
    /// lately.
    async fn round(&self, groups: BTreeSet<u32>) -> Result<(Result<ListPage, BTreeSet<u32>>, Option<u64>)> {
        let (mut merger, mut behind) = (Merger::new(self.query.limit), Some(0));
        let mut pages = pin!(stream::iter(groups).map(|group| self.page(group)).buffer_unordered(AT_ONCE));
        while let Some(page) = pages.next().await {
            let (page, lag) = page?;
            behind = behind.zip(lag).map(|(one, two): (u64, u64)| one.max(two));
            merger = blocking(move || merger.add(page).map(|()| merger)).await?;
        }
        Ok((merger.finish(), behind))
    }

    /// The page of `group`, and how far it may lag behind.
    async fn page(&self, group: u32) -> Result<(GroupPage, Option<u64>)> {
        let Listing { context, deadline, stale, .. } = *self;
        let message =
            Box::new(|| Message { method: Method::GET, path: self.path(group), body: Bytes::new() });
        let intent = if stale { Intent::StaleRead } else { Intent::Read };
        let proxy = Proxy { context, target: Target::Group(group), intent, deadline, message };
        let done = proxy.run(async |replica| {
            let (reader, lag) = values::reader(replica, stale, deadline).await?;
            let (query, permit) = (self.query.clone(), self.permit.clone());
            let page = blocking(move || {
                let _permit = permit;
                let page = reader.list(&query)?;
                Ok(GroupPage::new(page, reader.slots(), reader.gave_to()))
            });
            Ok((page.await?, lag))
        });
        let answer = match done.await? {
            ProxyAnswer::Here(found) => return Ok(found),
            ProxyAnswer::There(answer) => answer,
        };
        // A leader's page has no lag.
        let lag = answer.headers().get(respond::LAG).map_or(Some(0), |lag| lag.to_str().ok()?.parse().ok());
        let body = body_of(answer, LARGEST).await.map_err(broken)?;
        let unreadable = |_| Error::new(ErrorCode::UnknownOutcome, "cannot decode the list page");
        let page = blocking(move || serde_json::from_slice(&body).map_err(unreadable));
        Ok((page.await.map_err(broken)?, lag))
    }

    /// The path that asks for the page of `group`.
    fn path(&self, group: u32) -> String {
        let ListQuery { prefix, after, limit, values } = &self.query;
        let mut path = format!("/internal/list?group={group}&limit={limit}&values={values}");
        if !prefix.is_empty() {
            path += &format!("&prefix={}", encode(prefix));
        }
        if let Some(after) = after {
            path += &format!("&after={}", encode(after));
        }
        if self.stale {
            path += "&consistency=stale";
        }
        path
    }
}

/// A page that did not come whole is no unknown outcome: nothing is written by a list.
fn broken(error: Error) -> Error {
    match error.code() {
        ErrorCode::UnknownOutcome => {
            Error::new(ErrorCode::Interrupted, "a group's list page was truncated").hint("retry the request")
        }
        _ => error,
    }
}

/// A page of one group, as it travels between nodes. One that covers every slot is a whole page of a list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct GroupPage {
    /// Keys in byte order.
    keys: Vec<ListedKey>,
    /// The key behind which more may follow; none if nothing does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    after: Option<JsonBytes>,
    /// The slots that it covers; none stands for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    slots: Option<SlotSet>,
    /// A group that was given slots lately, and may own some that the routes do not show.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    gave_to: Option<u32>,
}

impl GroupPage {
    /// A page that covers `slots`.
    fn new(page: ListPage, slots: SlotSet, gave_to: Option<u32>) -> GroupPage {
        let slots = Some(slots).filter(|slots| slots.count() < SLOT_COUNT);
        GroupPage { keys: page.keys, after: page.after, slots, gave_to }
    }
}

/// A list that is made of pages of several groups.
#[derive(Debug, Default)]
struct Merger {
    limit: usize,
    page: ListPage,
    covered: SlotSet,
    overlaps: bool,
    /// Groups that were given slots lately.
    gave_to: BTreeSet<u32>,
}

impl Merger {
    /// No page yet; there will be at most `limit` keys.
    fn new(limit: usize) -> Merger {
        Merger { limit, ..Merger::default() }
    }

    /// Adds the page of another group. Errors: `Unreachable` if it is none.
    fn add(&mut self, page: GroupPage) -> Result<()> {
        let GroupPage { keys, after, slots, gave_to } = page;
        let slots = slots.unwrap_or_else(SlotSet::all);
        let sorted = keys.windows(2).all(|pair| pair[0].key.0 < pair[1].key.0);
        if !sorted || slots.validate().is_err() {
            return Err(Error::new(ErrorCode::Unreachable, "cannot decode a group's list page"));
        }
        self.overlaps |= self.covered.overlaps(&slots);
        self.covered = self.covered.union(&slots);
        self.gave_to.extend(gave_to);
        let before = std::mem::take(&mut self.page);
        self.page = merge(before, ListPage { keys, after }, self.limit, PAGE_BYTES);
        Ok(())
    }

    /// The page of all groups together, if every slot was covered exactly once; else the groups that were given slots
    /// lately.
    fn finish(self) -> Result<ListPage, BTreeSet<u32>> {
        match !self.overlaps && self.covered.count() == SLOT_COUNT {
            true => Ok(self.page),
            false => Err(self.gave_to),
        }
    }
}

/// One page of two. It ends at `limit` keys or `bytes`, but has one key at least, if there is one.
fn merge(one: ListPage, two: ListPage, limit: usize, bytes: usize) -> ListPage {
    let end = match (one.after, two.after) {
        (Some(one), Some(two)) => Some(one.0.min(two.0)),
        (one, two) => one.or(two).map(|after| after.0),
    };
    let within = |listed: &ListedKey| end.as_ref().is_none_or(|end| listed.key.0 <= *end);
    let (mut one, mut two) = (one.keys.into_iter().peekable(), two.keys.into_iter().peekable());
    let mut keys: Vec<ListedKey> = Vec::new();
    let mut size = 0;
    let full = loop {
        let from = match (one.peek(), two.peek()) {
            (Some(first), Some(second)) if first.key.0 <= second.key.0 => &mut one,
            (Some(_), None) => &mut one,
            _ => &mut two,
        };
        let Some(next) = from.next_if(within) else { break false };
        let more = weight(&next);
        if keys.len() >= limit || (size > 0 && size + more > bytes) {
            break true;
        }
        size += more;
        keys.push(next);
    };
    let after = match full {
        true => keys.last().map(|listed| listed.key.clone()),
        false => end.map(JsonBytes),
    };
    ListPage { keys, after }
}

#[cfg(test)]
mod tests;
