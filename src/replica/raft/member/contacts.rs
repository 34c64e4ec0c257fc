//! What members tell each other apart from Raft's messages, and what they conclude from it.
//!
//! Raft assumes that a disk never forgets, which is false once an operator restores a snapshot. So every envelope has a
//! [`Header`], and members that have nothing else to say send one as a *greeting*.
//!
//! - A member believes only envelopes that name its current session. Their sender has heard from it, and so
//!   is reachable under its name, unlike a copy.
//! - A member that starts is on *probation*: it takes no part until the others have answered, or are unreachable.
//! - It is *outdated* if another has seen a later state of it.
//! - It elects nobody who lacks what a reachable member has. This covers witnesses that have restarted.
//! - If its host takes its disk for an old copy, it is *suspect* until it has caught up with a leader. Any other member
//!   may be the only witness of an acknowledged write, so it votes only while all of them are reachable.
//!   Otherwise it follows only a leader that a quorum has confirmed since this member started, because any other may
//!   have been replaced in a term that this member has forgotten.
//! - Members whose committed entries conflict ignore each other. The one that meets a leader of the other history has
//!   *diverged*.
//!
//! An outdated or diverged member fails, and its host must never open it again. See `docs/decisions/lost-history.md`.

use super::{Member, MemberHost};
use crate::cluster::membership::{CurrentMembership, MembershipChange};
use crate::error::{Error, ErrorCode};
use crate::replica::machine::StateMachine;
use crate::replica::raft::claims::Claim;
use crate::replica::raft::core::{ACTIVE_MS, TICK_MS};
use crate::replica::raft::envelope::{Header, Run, Watermark};
use crate::replica::raft::history::TimedIndex;
use crate::replica::raft::space::Space;
use crate::store::log::{Position, RaftLog};
use crate::store::state::Generations;
use raft::eraftpb::{Message, MessageType};
use std::collections::BTreeMap;

const GREETING_INTERVAL_MS: u64 = 4 * TICK_MS;
/// For this long after its probation, a member prefers a voter with a longer log to an early election. The last
/// entries of that log may have been acknowledged, although no disk says that they are committed.
const PATIENCE_MS: u64 = 8000;
/// A member keeps up if it has applied what its leader had applied this long ago.
const MAX_LAG_MS: u64 = 5000;
/// The [`Claim`] of a member counts as that of an absent one after a silence of this length, which a restart
/// does not take.
const PRESENCE_MS: u64 = 10 * ACTIVE_MS;

/// The other members, by Raft id.
#[derive(Debug, Default)]
pub(super) struct Contacts {
    heard: BTreeMap<u64, Contact>,
    sent_at: BTreeMap<u64, u64>,
    /// The headers that began a handshake, and need an answer.
    unanswered: Vec<(u64, Header)>,
    registered: BTreeMap<u64, Run>,
    /// For how long this member has been able to hear from the others. It is counted in ticks, so it includes neither
    /// the replay of the log nor a pause of the process.
    listened_ms: u64,
    has_passed_probation: bool,
    is_suspect: bool,
    is_greeting_due: bool,
}

#[derive(Debug)]
struct Contact {
    header: Header,
    heard_at: u64,
    /// The last round of heartbeats that had started when the other member's session was first seen.
    met_after_round: u64,
    watermark: Watermark,
    /// The highest [`Header::needs_after`]. Envelopes can overtake each other.
    needs_after: u64,
    /// An index that the other member has yet to apply, and when this one had applied it.
    target: TimedIndex,
    /// The time of the last target that the other member has reached.
    caught_up_at: Option<u64>,
}

impl<M: StateMachine, L: RaftLog, G: Generations> Member<M, L, G> {
    /// Handles an envelope from member `from`.
    pub fn receive(&mut self, now: u64, from: u64, header: &Header, messages: Vec<Message>) {
        // Only an envelope that names this member's session counts. A new or uninformed sender is owed an answer.
        let is_answer = header.your_session == self.session();
        if !is_answer
            || self.contacts.heard.get(&from).is_none_or(|known| known.header.session != header.session)
        {
            self.contacts.unanswered.push((from, *header));
        }
        if !is_answer || self.fault.is_some() {
            return;
        }
        self.record_contact(now, from, header);

        // Compare the histories before Raft sees a message. A diverged member or an old copy must stop.
        if header.you_conflict || self.conflicts_with(header) {
            if self.yields_to(now, header) {
                let detail = format!(
                    "this replica has committed entries up to {}, not all of which its group has",
                    self.core.commit()
                );
                self.fault = Some(Error::new(ErrorCode::Diverged, detail));
            }
            return;
        }
        if self.has_seen_later_state(header)
            || messages.iter().any(|message| self.lacks_acknowledged_entry(message))
        {
            let detail = "this data directory is an old copy: another member has seen a later state of it";
            self.fault = Some(Error::new(ErrorCode::Outdated, detail));
            return;
        }
        self.end_probation_if_due(now);
        if self.is_on_probation() {
            return;
        }
        // The greetings of a leader that has stepped down must not hold off the election.
        let is_relied_on = header.leads_quorum || self.core.is_leader();
        self.core.excuse_silence(from, if is_relied_on { now + header.health.max_silence_ms() } else { 0 });

        for message in messages {
            if self.may_step(now, header, &message) {
                self.step(now, message);
            }
        }
        if header.leads_quorum {
            self.observe_commit(now, from, header.commit.index);
            self.handover.follow(now, from, &header.health);
        }
    }

    /// Returns whether Raft may see `message`. It sees nothing of a candidate that this member must not
    /// elect, or of a leader that it must not follow.
    fn may_step(&self, now: u64, header: &Header, message: &Message) -> bool {
        match message.get_msg_type() {
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                self.may_elect(now, Position { index: message.index, term: message.log_term })
            }
            MessageType::MsgAppend
            | MessageType::MsgHeartbeat
            | MessageType::MsgSnapshot
            | MessageType::MsgTimeoutNow => header.is_confirmed || !self.awaits_witnesses(now),
            _ => true,
        }
    }

    /// Sets the runs that the masters have registered. Unlike watermarks, they outlast a restart of this member.
    pub fn set_registered_runs(&mut self, runs: BTreeMap<u64, Run>) {
        self.contacts.registered = runs;
    }

    pub fn is_on_probation(&self) -> bool {
        !self.contacts.has_passed_probation
    }

    /// Makes this member suspect, until a tick finds that it has caught up with a leader.
    pub fn suspect(&mut self) {
        self.contacts.is_suspect = true;
    }

    pub fn is_suspect(&self) -> bool {
        self.contacts.is_suspect
    }

    /// Returns whether this member elects nobody, because it is suspect and another one is unreachable.
    pub fn awaits_witnesses(&self, now: u64) -> bool {
        if !self.is_suspect() {
            return false;
        }
        let reachable = self.in_contact(now);
        self.others().iter().any(|id| !reachable.contains(id) && !self.is_removed(*id))
    }

    /// Returns the members of the same history that this one has recently heard from.
    pub fn in_contact(&self, now: u64) -> Vec<u64> {
        self.reachable(now).map(|(id, _)| id).collect()
    }

    /// Returns the members that answer this leader and apply what it sends. It is empty on other members, and
    /// on a sole voter that has acknowledged writes which no learner has.
    pub fn keeping_up(&self, now: u64) -> Vec<u64> {
        let is_alone =
            self.core.is_sole_voter() && !self.second_copy.is_in_step(self.machine.position().index);
        let active = if self.core.is_leader() && !is_alone { self.core.active(now) } else { Vec::new() };
        let mut members = Vec::new();
        for (id, contact) in self.reachable(now) {
            let is_current = contact.caught_up_at.is_some_and(|at| now.saturating_sub(at) <= MAX_LAG_MS);
            if is_current && active.contains(&id) {
                members.push(id);
            }
        }
        members
    }

    /// Returns what the other members need of the log. One that has not been heard may need all that it had at startup.
    pub(super) fn claims(&self, now: u64) -> Vec<Claim> {
        let mut claims = Vec::new();
        for id in self.others().into_iter().filter(|id| !self.is_removed(*id)) {
            claims.push(match self.contacts.heard.get(&id) {
                Some(contact) => Claim {
                    after: contact.needs_after,
                    is_present: now.saturating_sub(contact.heard_at) < PRESENCE_MS,
                },
                None => Claim { after: self.truncated_at_start, is_present: false },
            });
        }
        claims
    }

    /// Returns the commit index that member `id` has last reported, or 0.
    pub(super) fn commit_of(&self, id: u64) -> u64 {
        self.contacts.heard.get(&id).map_or(0, |contact| contact.header.commit.index)
    }

    fn session(&self) -> u64 {
        self.config.seed.max(1)
    }

    fn watermark(&self) -> Watermark {
        let log = self.core.log();
        let term = log.hard_state().term;
        let has_entry_of_term = log.term(self.core.synced_index()).is_ok_and(|last| last == Some(term));
        Watermark { term, index: if has_entry_of_term { self.core.synced_index() } else { 0 } }
    }

    /// Returns the term of entry `index`, unless it is unknown.
    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        match self.core.term_at(index) {
            None if index <= self.machine.position().index => self.lineage.term(index),
            term => term,
        }
    }

    fn record_contact(&mut self, now: u64, from: u64, header: &Header) {
        let target = TimedIndex { index: self.machine.position().index, at: now };
        let new = Contact {
            header: *header,
            heard_at: now,
            met_after_round: self.core.last_round(),
            watermark: header.watermark,
            needs_after: header.needs_after,
            target,
            caught_up_at: None,
        };
        let contact = self.contacts.heard.entry(from).or_insert(new);
        if contact.header.session != header.session {
            contact.met_after_round = self.core.last_round();
        }
        contact.header = *header;
        contact.heard_at = now;
        contact.watermark = contact.watermark.max(header.watermark);
        contact.needs_after = contact.needs_after.max(header.needs_after);
        if let Some(id) = header.fetching {
            self.offers.is_being_fetched(id, from, now);
        }

        // Under constant writes a follower is never level with its leader, so it is measured against an earlier index.
        if header.applied >= target.index {
            contact.caught_up_at = Some(now);
            contact.target = target;
        } else if header.applied >= contact.target.index {
            contact.caught_up_at = Some(contact.target.at);
            contact.target = target;
        }
    }

    fn reachable(&self, now: u64) -> impl Iterator<Item = (u64, &Contact)> {
        self.contacts.heard.iter().map(|(id, contact)| (*id, contact)).filter(move |(_, contact)| {
            now.saturating_sub(contact.heard_at) < ACTIVE_MS
                && !contact.header.you_conflict
                && !self.conflicts_with(&contact.header)
        })
    }

    /// Returns whether the sender of `header` has committed an entry that will never be in this member's
    /// history. Of two such members, at least the one with the higher commit index can tell.
    fn conflicts_with(&self, header: &Header) -> bool {
        // A leader has every entry that was committed up to its term.
        let is_complete = self.core.is_leader() && header.watermark.term <= self.core.term();
        (is_complete || header.commit.index <= self.core.commit()) && self.lacks(header.commit)
    }

    /// Returns whether the conflicting history of `header` is the one that continues. A single voter has a quorum
    /// whatever its age, so that counts for nothing against a replicated history.
    fn yields_to(&self, now: u64, header: &Header) -> bool {
        if self.is_replicated() != header.is_replicated {
            return header.is_replicated;
        }
        let has_own_quorum = self.core.leads_quorum(now) && self.is_replicated()
            || self.reachable(now).any(|(_, other)| other.header.leads_quorum);
        header.leads_quorum && !has_own_quorum
    }

    fn is_replicated(&self) -> bool {
        self.core.membership().voters.len() > 1
    }

    fn lacks(&self, entry: Position) -> bool {
        entry.index > self.core.last_index()
            || entry.term != 0 && self.term_at(entry.index).is_some_and(|term| term != entry.term)
    }

    /// Returns whether the sender of `header` knows that this member has been rolled back. That no longer
    /// matters once it has caught up with a leader of the same history.
    fn has_seen_later_state(&self, header: &Header) -> bool {
        let own = self.config.run;
        self.fresh.at.is_none()
            && (header.your_watermark > self.watermark()
                || header.your_run.is_some_and(|run| run.id != own.id && run.starts >= own.starts)
                || self.core.is_sole_voter() && header.commit.index > self.core.last_index())
    }

    /// The commit index of a heartbeat never exceeds what its recipient has acknowledged, and Raft does not check it.
    fn lacks_acknowledged_entry(&self, message: &Message) -> bool {
        message.get_msg_type() == MessageType::MsgHeartbeat
            && message.term >= self.core.term()
            && self.lacks(Position { index: message.commit, term: message.log_term })
    }

    /// Returns whether a member whose log ends at `last` may get this member's vote.
    pub(super) fn may_elect(&self, now: u64, last: Position) -> bool {
        if self.is_on_probation() || self.awaits_witnesses(now) {
            return false;
        }
        let has_just_started =
            self.fresh.at.is_none() && self.contacts.listened_ms < self.config.probation.millis + PATIENCE_MS;
        let is_patient = self.is_suspect() || has_just_started;
        for (id, Contact { header, .. }) in self.reachable(now) {
            let is_better_voter = last.is_behind(header.last) && self.core.membership().voters.contains(&id);
            if last.is_behind(header.commit) || is_patient && is_better_voter {
                return false;
            }
        }
        true
    }

    /// Returns the members that this one greets. Learners have nothing to say to each other.
    fn others(&self) -> Vec<u64> {
        let membership = self.core.membership();
        let is_learner = membership.learners.contains(&self.core.id());
        let learners: &[u64] = if is_learner { &[] } else { &membership.learners };
        let members = membership.voters.iter().chain(&membership.voters_outgoing).chain(learners);
        members.copied().filter(|id| *id != self.core.id()).collect()
    }

    fn is_removed(&self, id: u64) -> bool {
        self.desired.as_ref().is_some_and(|desired| desired.removed.contains(&id))
    }

    pub(super) fn end_probation_if_due(&mut self, now: u64) {
        if !self.is_on_probation() {
            return;
        }
        let others = self.others();
        let have_answered =
            others.iter().all(|id| self.contacts.heard.contains_key(id) || self.is_removed(*id));
        let is_listening =
            others.is_empty() && self.contacts.listened_ms < self.config.probation.alone_millis;
        self.contacts.has_passed_probation = self.core.last_index() == 0
            || have_answered && !is_listening
            || self.reachable(now).any(|(_, other)| other.header.leads_quorum)
            || self.contacts.listened_ms >= self.config.probation.millis;
        if self.may_elect(now, self.core.last()) {
            self.core.campaign_if_sole_voter();
        }
    }

    /// Records that `elapsed_ms` have passed. The host delivers no envelopes until the log has been replayed.
    pub(super) fn tick_contacts(&mut self, now: u64, elapsed_ms: u64) {
        self.contacts.listened_ms += if self.has_applied_committed() { elapsed_ms } else { 0 };
        self.contacts.is_greeting_due = true;
        // The commit index of a new leader may be old, but an entry of its term follows all that were acknowledged.
        if self.is_suspect() && self.fresh.at.is_some() && self.watermark().index > 0 {
            self.contacts.is_suspect = false;
        }
        self.end_probation_if_due(now);
    }

    /// Answers handshakes, and greets the members that have not been sent anything for a while.
    pub(super) fn greet(&mut self, now: u64, host: &mut dyn MemberHost) {
        for (to, theirs) in std::mem::take(&mut self.contacts.unanswered) {
            host.send(to, &self.header(now, to, Some(&theirs)), &[]);
        }
        if !std::mem::take(&mut self.contacts.is_greeting_due) {
            return;
        }
        let mut recipients = self.others();
        // A member that is fetching a snapshot may know nothing of the others yet, but all of them must learn
        // its claim.
        if self.incoming.is_some() {
            recipients.extend(self.in_contact(now));
        }
        for to in recipients {
            // A member that starts listens only briefly.
            let is_silent = self
                .contacts
                .heard
                .get(&to)
                .is_none_or(|contact| now > contact.heard_at + GREETING_INTERVAL_MS + TICK_MS);
            let interval = if self.is_on_probation() || is_silent { 1 } else { GREETING_INTERVAL_MS };
            if self.contacts.sent_at.get(&to).is_none_or(|at| now >= at + interval) {
                self.send_to(now, to, &[], host);
            }
        }
    }

    pub(super) fn send_to(&mut self, now: u64, to: u64, messages: &[Message], host: &mut dyn MemberHost) {
        self.contacts.sent_at.insert(to, now);
        let theirs = self.contacts.heard.get(&to).map(|contact| &contact.header);
        host.send(to, &self.header(now, to, theirs), messages);
    }

    /// Returns the header that answers `theirs`.
    fn header(&self, now: u64, to: u64, theirs: Option<&Header>) -> Header {
        let commit = self.core.commit();
        let fetching = self.incoming.as_ref().map(|incoming| incoming.name);
        Header {
            session: self.session(),
            watermark: self.watermark(),
            last: self.core.last(),
            commit: Position { index: commit, term: self.term_at(commit).unwrap_or_default() },
            applied: self.machine.position().index,
            needs_after: commit.min(self.core.synced_index()).max(fetching.map_or(0, |name| name.index)),
            fetching: fetching.map(|name| name.id),
            leads_quorum: self.core.leads_quorum(now),
            is_confirmed: theirs.is_some_and(|theirs| self.is_confirmed_for(now, to, theirs.session)),
            is_replicated: self.is_replicated(),
            health: self.handover.health,
            your_session: theirs.map_or(0, |header| header.session),
            your_watermark: self.contacts.heard.get(&to).map(|contact| contact.watermark).unwrap_or_default(),
            your_run: self.contacts.registered.get(&to).copied(),
            you_conflict: theirs.is_some_and(|header| self.conflicts_with(header)),
        }
    }

    /// Returns whether this member leads, and a quorum has confirmed that since `session` of member `to` began.
    fn is_confirmed_for(&self, now: u64, to: u64, session: u64) -> bool {
        let lease = self.core.status().lease;
        let contact = self.contacts.heard.get(&to).filter(|contact| contact.header.session == session);
        lease == u64::MAX
            || lease > now
                && contact.is_some_and(|contact| self.reads.has_confirmed_after(contact.met_after_round))
    }

    /// Returns the room that the followers have which this member needs for a quorum.
    pub(super) fn space_of_quorum(&self, now: u64) -> Space {
        let voters = &self.core.membership().voters;
        let followers = self.reachable(now).filter(|(id, _)| voters.contains(id));
        let mut spaces: Vec<Space> = followers.map(|(_, contact)| contact.header.health.space).collect();
        spaces.sort_unstable();
        spaces.into_iter().rev().take(voters.len() / 2).min().unwrap_or_default()
    }

    /// Returns a transfer of leadership if this leader holds its group back, or if its host leads too many groups.
    pub(super) fn hand_over(&mut self, now: u64, current: &CurrentMembership) -> Option<MembershipChange> {
        let mut others = Vec::new();
        for id in self.keeping_up(now) {
            if current.voters.contains(&id) && current.peers.get(&id).is_some_and(|peer| peer.caught_up) {
                others.push((id, self.contacts.heard[&id].header.health));
            }
        }
        let quorum = current.voters.len() / 2 + 1;
        if let Some((successor, reason)) =
            self.handover.successor(now, self.core.term(), others.clone(), quorum)
        {
            log::warn!("this node hands over the leadership, because {reason}");
            return Some(MembershipChange::TransferLeader(successor));
        }
        let successor = self.handover.spread(now, &self.desired.as_ref()?.better_leaders, &others)?;
        log::info!("this node hands over the leadership, because its host leads more groups than another");
        Some(MembershipChange::TransferLeader(successor))
    }
}
