//! Chooses the branch and the chains for a moment. Where only the operator can know, the error has a command
//! for each choice.

use super::branches::{ArchiverSession, Inventory};
use super::catalog::{Catalog, Chain, Cut, LATEST, assign, plan};
use super::format::{Cause, TimelineId};
use super::objects::Objects;
use crate::api::SlotSet;
use crate::encoding::text::{format_time, shell_quote};
use crate::error::{Error, ErrorCode, Result};
use std::cmp::Reverse;

/// An event in which a group may have lost writes that the repository still has.
struct Loss {
    /// The timeline that it began.
    timeline: TimelineId,
    /// The last moment before it, and the first one after it that can be restored.
    before: u64,
    after: Option<u64>,
}

impl Loss {
    fn describe(&self) -> String {
        let TimelineId { group, cause, .. } = self.timeline;
        format!(
            "group {group} may lack writes that were archived before {}, because {cause}",
            format_time(self.before)
        )
    }
}

impl Catalog {
    /// Reads the branch that has the moment `time`, in Unix milliseconds or [`LATEST`]. `branch` chooses among several.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Usage`] if there is no repository, [`ErrorCode::IncompatibleDataDir`] if it has another format, and
    /// [`ErrorCode::Conflict`] if `branch` is unknown, or is needed but not given.
    pub fn read(objects: &Objects, branch: Option<u32>, time: u64) -> Result<Catalog> {
        // A listing can miss an object that is written meanwhile.
        let catalog = read_branch(objects, branch, time)?;
        if catalog.problems.is_empty() { Ok(catalog) } else { read_branch(objects, branch, time) }
    }

    /// Reads all branches, oldest first. Fails like [`Catalog::read`].
    pub fn read_all(objects: &Objects) -> Result<Vec<Catalog>> {
        let catalogs = read_branches(objects)?;
        if catalogs.iter().all(|catalog| catalog.problems.is_empty()) {
            Ok(catalogs)
        } else {
            read_branches(objects)
        }
    }

    /// Fails with [`ErrorCode::Conflict`] if this branch was not chosen, and belongs to a copy of the cluster
    /// `target`. While the archiver of an original is stopped, a copy that was restored for a drill looks
    /// like its successor.
    pub fn check_target(&self, objects: &Objects, target: &str) -> Result<()> {
        if self.is_chosen || self.restored_from.is_none() || self.cluster.as_deref() == Some(target) {
            return Ok(());
        }
        let inventory = read_inventory(objects)?;
        let Some(last) = inventory.sessions.get(&self.branch) else { return Ok(()) };
        let Some(own) = inventory.lineage(last).find(|session| session.cluster == target) else {
            return Ok(());
        };
        let detail = format!(
            "{} has that moment only of cluster {}, which was restored from this one",
            self.location, last.cluster
        );
        Err(Error::new(ErrorCode::Conflict, detail).hint(format!(
            "start the archiver of this cluster, or add --branch {:08x} for its own history or --branch \
             {:08x} for the copy's",
            own.id, last.id
        )))
    }

    /// Returns the branch of `cluster`, if all others belong to clusters that were restored from it, as in a
    /// drill. Fails like [`Catalog::read`].
    pub fn original_branch(objects: &Objects, cluster: &str) -> Result<Option<u32>> {
        let inventory = read_inventory(objects)?;
        let (own, others): (Vec<&ArchiverSession>, Vec<&ArchiverSession>) =
            inventory.tips(None, objects)?.into_iter().partition(|tip| tip.cluster == cluster);
        let [own] = own[..] else { return Ok(None) };
        let are_copies =
            others.iter().all(|tip| inventory.lineage(tip).any(|earlier| earlier.cluster == cluster));
        Ok(are_copies.then_some(own.id))
    }

    /// Returns what restores `wanted` at `time`.
    pub(super) fn choose(&self, time: u64, wanted: &SlotSet) -> Result<Vec<Cut<'_>>> {
        if time == LATEST && !self.is_chosen {
            self.check_no_loss(wanted)?;
        }
        // An earlier state must not pass for the latest.
        let is_whole =
            |cuts: &Vec<Cut<'_>>| time != LATEST || cuts.iter().all(|cut| self.ends_with(&cut.chain));
        plan(&self.chains_for(time), time, wanted).filter(is_whole).ok_or_else(|| {
            let code = if self.problems.is_empty() { ErrorCode::Conflict } else { ErrorCode::Corrupt };
            let subject =
                if time == LATEST { "the latest state of every group".to_owned() } else { format_time(time) };
            let hint = match (self.periods(wanted).last(), self.restored_from) {
                (Some(last), _) => format!(
                    "the last period that --at can restore is from {} to {}; `catstore restore list` shows all",
                    format_time(*last.start()),
                    format_time(*last.end())
                ),
                (None, Some(source)) => {
                    format!("--branch {source:08x} has the cluster that this one was restored from")
                }
                (None, None) => "no moment can be restored".to_owned(),
            };
            Error::new(code, format!("no chain in {} covers {subject}", self.location)).hint(hint)
        })
    }

    /// [`plan`] takes a group's last chain, so one whose clock ran through `time` follows one that jumped over it.
    fn chains_for(&self, time: u64) -> Vec<Chain<'_>> {
        let mut chains = self.chains();
        chains.sort_by_cached_key(|chain| Reverse(chain.crossing(time).map(|found| found.step)));
        chains
    }

    /// Returns the slots that `group` had at `time`, or `None` if it had none, or no chain of it covers that time.
    pub fn slots_of_group(&self, group: u32, time: u64) -> Option<SlotSet> {
        let (cuts, _) = assign(&self.chains_for(time), time, &SlotSet::all());
        cuts.into_iter().find(|cut| cut.chain.timeline.group == group).map(|cut| cut.slots)
    }

    /// Fails with [`ErrorCode::Conflict`] if a group with any of `slots` may have lost writes between the two moments.
    pub(super) fn check_window(&self, from: u64, to: u64, slots: &SlotSet) -> Result<()> {
        let is_inside = |loss: &Loss| loss.before < to && loss.after.is_none_or(|after| from < after);
        let Some(loss) = self.losses(slots).into_iter().find(is_inside) else { return Ok(()) };
        let mut hint = format!("end the window with --to {}", format_time(loss.before));
        hint.extend(loss.after.map(|after| format!(", or begin it with --from {}", format_time(after))));
        Err(Error::new(ErrorCode::Conflict, format!("the window spans a gap: {}", loss.describe()))
            .hint(format!("{hint}; {}", self.remedy(&loss))))
    }

    /// Returns what an operator should know before restoring `wanted` at `time`.
    pub fn warnings(&self, time: u64, wanted: &SlotSet) -> Vec<String> {
        let mut warnings: Vec<String> = self.problems.iter().map(Error::to_string).collect();
        if time != LATEST {
            for loss in self.losses(wanted).iter().filter(|loss| loss.before < time) {
                warnings.push(format!("{}; {}", loss.describe(), self.remedy(loss)));
            }
        } else if self.is_continued {
            warnings.push(format!(
                "a later branch continues {:08x}; `catstore restore list` shows it",
                self.branch
            ));
        }
        warnings
    }

    /// Says when and why each timeline began, apart from the first of each group, and how to get lost writes
    /// back. `branches` are all branches of the repository. Oldest first.
    pub fn events(&self, branches: &[Catalog]) -> Vec<String> {
        let losses = self.losses(&SlotSet::all());
        let mut events = Vec::new();
        for (id, timeline) in self.timelines.iter().filter(|(id, _)| id.cause != Cause::Start) {
            let Some(first) = timeline.segments.iter().find(|segment| segment.until > 0) else { continue };
            let mut cause = id.cause;
            let mut remedy = losses.iter().find(|loss| loss.timeline == *id).map(|loss| self.remedy(loss));
            if let Some(other) = self.branch_with_lost_writes(branches, *id, first.until) {
                if cause == Cause::Recovery {
                    cause = Cause::Promotion;
                }
                remedy = Some(self.suggest_restore(*id, &format!("--branch {:08x}", other.branch)));
            }
            let time = format_time(first.until);
            let mut event =
                format!("{time}: group {} is on timeline {}, because {cause}", id.group, id.number);
            if let Some(remedy) = remedy {
                event += &format!("\n  it may lack writes that the backup has; {remedy}");
            }
            events.push(event);
        }
        events.sort();
        events
    }

    /// Returns the branch of this cluster that ended last before `timeline` began at the time `began`, if it has later
    /// moments than this branch had by then.
    ///
    /// A replica that is behind may not know the archiver's last session. If it is promoted, the next session
    /// continues an earlier one, and compares the replica only with what that one has archived.
    fn branch_with_lost_writes<'a>(
        &self,
        branches: &'a [Catalog],
        timeline: TimelineId,
        began: u64,
    ) -> Option<&'a Catalog> {
        if !timeline.cause.loses_writes() && timeline.cause != Cause::Recovery {
            return None;
        }
        let own_end = self.chain_ends(timeline.group).filter(|end| *end < began).max();
        let end_of = |other: &Catalog| other.chain_ends(timeline.group).max();
        branches
            .iter()
            .filter(|other| other.cluster == self.cluster)
            .filter(|other| own_end < end_of(other) && end_of(other) < Some(began))
            .max_by_key(|other| end_of(other))
    }

    /// Returns the last moment of each chain of `group`.
    fn chain_ends(&self, group: u32) -> impl Iterator<Item = u64> {
        self.chains().into_iter().filter(move |chain| chain.timeline.group == group).map(|chain| chain.until)
    }

    fn check_no_loss(&self, wanted: &SlotSet) -> Result<()> {
        let losses = self.losses(wanted);
        if losses.is_empty() {
            return Ok(());
        }
        let events: Vec<String> = losses.iter().map(Loss::describe).collect();
        let mut choices =
            vec![format!("to restore or check the latest state as it is, add --branch {:08x}", self.branch)];
        choices.extend(losses.iter().map(|loss| self.remedy(loss)));
        Err(Error::new(ErrorCode::Conflict, events.join("; ")).hint(choices.join("; ")))
    }

    fn remedy(&self, loss: &Loss) -> String {
        let mut options = format!("--at {}", format_time(loss.before));
        if self.is_chosen {
            options += &format!(" --branch {:08x}", self.branch);
        }
        self.suggest_restore(loss.timeline, &options)
    }

    /// Says how to get back the keys of a group from before `timeline`. `options` select that state.
    fn suggest_restore(&self, timeline: TimelineId, options: &str) -> String {
        let TimelineId { group, cause, .. } = timeline;
        let command = format!("catstore restore {} --group {group} {options}", shell_quote(&self.location));
        // Whatever exists after a reset is newer than the backup.
        if cause == Cause::Reset {
            return format!("to bring back the keys of group {group} alone, run `{command} --if-absent`");
        }
        format!(
            "to bring back the keys of group {group} alone, run `{command}`, which overwrites later writes \
             to those keys; if \
             applications have written since, add --if-absent"
        )
    }

    fn losses(&self, wanted: &SlotSet) -> Vec<Loss> {
        let chains = self.chains();
        let mut losses = Vec::new();
        for &timeline in self.timelines.keys().filter(|id| id.cause.loses_writes()) {
            let of_group = || chains.iter().filter(|chain| chain.timeline.group == timeline.group);
            let Some(last) = of_group().rfind(|chain| chain.timeline < timeline) else { continue };
            let (affected, _) = assign(&[*last], LATEST, wanted);
            if !affected.is_empty() {
                let next = of_group().find(|chain| chain.timeline >= timeline);
                losses.push(Loss {
                    timeline,
                    before: last.until,
                    after: next.map(|chain| chain.base.time + 1),
                });
            }
        }
        losses
    }
}

fn read_inventory(objects: &Objects) -> Result<Inventory> {
    let mut inventory = Inventory::read(objects)?;
    if inventory.sessions.is_empty() {
        return Err(Error::new(ErrorCode::Usage, format!("{} holds no repository", objects.name))
            .hint("give the location that `catstore backup --follow` writes to"));
    }
    match inventory.marker_problem.take() {
        Some(error) => Err(error),
        None => Ok(inventory),
    }
}

fn read_branch(objects: &Objects, branch: Option<u32>, time: u64) -> Result<Catalog> {
    let inventory = read_inventory(objects)?;
    let tips = inventory.tips(None, objects)?;
    let read = |session: &ArchiverSession| inventory.catalog(source_at(&inventory, session, time), objects);
    if let Some(id) = branch {
        let session = inventory.sessions.get(&id).ok_or_else(|| {
            Error::new(ErrorCode::Conflict, format!("{} has no branch {id:08x}", objects.name)).hint(
                "it may be the repository of another cluster; `catstore restore list` shows its branches",
            )
        })?;
        let is_continued =
            tips.iter().all(|tip| tip.id != id) && tips.iter().any(|tip| inventory.descends(tip, session));
        return Ok(Catalog { is_chosen: true, is_continued, ..read(session)? });
    }
    for tip in &tips {
        if let Some(error) = inventory.problems.get(&tip.id) {
            return Err(error.clone().hint("choose a branch from `catstore restore list` with --branch"));
        }
    }
    if let [only] = tips[..] {
        return read(only);
    }

    // The branches agree up to the first session that some of them lack.
    let sessions = tips.iter().flat_map(|tip| inventory.lineage(tip));
    let separate = sessions.filter(|session| tips.iter().any(|tip| !inventory.descends(tip, session)));
    let fork = separate.map(|session| session.start.moment).min().unwrap_or(0);
    if time > fork {
        return Err(fork_error(&inventory, &tips, &objects.name, time));
    }
    // They may differ in what has expired.
    for tip in &tips[1..] {
        let catalog = read(tip)?;
        if catalog.periods(&SlotSet::all()).iter().any(|period| period.contains(&time)) {
            return Ok(catalog);
        }
    }
    read(tips[0])
}

/// Returns `last`, or for a `time` before its cluster was restored, the session that it was restored from.
fn source_at<'a>(inventory: &'a Inventory, last: &'a ArchiverSession, time: u64) -> &'a ArchiverSession {
    let restored = inventory.lineage(last).filter(|session| session.is_restored);
    let later = restored.take_while(|session| time <= session.time);
    later.filter_map(|session| inventory.parent(session)).last().unwrap_or(last)
}

fn read_branches(objects: &Objects) -> Result<Vec<Catalog>> {
    let inventory = read_inventory(objects)?;
    let sessions = inventory.with_sources(&inventory.tips(None, objects)?);
    // Among several branches, a suggested command must name its own.
    let is_chosen = sessions.len() > 1;
    sessions
        .into_iter()
        .map(|session| Ok(Catalog { is_chosen, ..inventory.catalog(session, objects)? }))
        .collect()
}

fn fork_error(inventory: &Inventory, tips: &[&ArchiverSession], location: &str, time: u64) -> Error {
    let last_times = inventory.last_times();
    let at = if time == LATEST { String::new() } else { format!(" --at {}", format_time(time)) };
    let mut choices = Vec::new();
    for tip in tips {
        choices.push(format!(
            "`catstore restore {}{at} --branch {:08x}` (cluster {}, whose archiver ran from {} to {})",
            shell_quote(location),
            tip.id,
            tip.cluster,
            format_time(tip.time),
            format_time(last_times[&tip.id])
        ));
    }
    let detail =
        format!("{location} has {} branches, because the cluster was copied or has lost writes", tips.len());
    Error::new(ErrorCode::Conflict, detail)
        .hint(format!("run {}, with your other options; each archiver logs its branch", choices.join(" or ")))
}
