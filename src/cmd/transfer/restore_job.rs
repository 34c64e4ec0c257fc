//! The stages of a restore into a cluster, whatever its source: look, ask, prepare and write.

use super::destination::{Destination, Operator, complete_family, family};
use crate::access::Databases;
use crate::api::{Layout, NewDatabase, SlotSet, split_sub_database};
use crate::client::Client;
use crate::cluster::topology::SavedDatabases;
use crate::cmd::admin::database::wait_until_settled;
use crate::cmd::terminal::output;
use crate::encoding::text;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::libraries::LibraryOwner;
use crate::kv::types::function::{Edit, RestorePolicy};
use crate::transfer::destination::Contents;
use crate::transfer::groups::{self, Attempt};
use crate::transfer::libraries;
use crate::transfer::loader::Loader;
use crate::transfer::overlap::{Consent, Overlap, OverlapFinder};
use crate::transfer::restore::{Action, BackupReader, Outline, RestoreOptions, Restored, Sink, Writer};
use std::collections::BTreeMap;

const LIVE_ADVICE: &str = "`catstore undo` reverts a mistake and keeps later writes; --db DATABASE \
    --into-db NAME restores into \
                           another database; --if-absent keeps the keys that exist";
const AWAITING_ADVICE: &str = "a cluster that awaits a restore opens with the state of one moment; to add \
    to what it has \
                               instead, pass --if-absent --open";

/// A restore that has not looked at its cluster yet.
pub struct Job<'a> {
    pub client: &'a Client,
    pub operator: &'a Operator,
    pub options: RestoreOptions<'a>,
    /// The value of `--into-db`, if no database has that name yet.
    pub new_database: Option<&'a str>,
    /// The settings of the selected databases in the backup.
    pub saved: SavedDatabases,
    /// The ID of the cluster that was backed up.
    pub cluster: Option<&'a str>,
    pub reads_stdin: bool,
    /// Whether `--open` was given.
    pub opens: bool,
}

/// What the operator has agreed to.
pub struct Plan<'a> {
    destination: Destination<'a>,
    outline: Outline,
    /// Whether nobody uses the cluster yet.
    pub is_new: bool,
    /// What is removed first, if the cluster awaits a restore.
    leftovers: Option<Leftovers>,
    /// The result of reading the backup in advance, if that was necessary.
    pub preview: Option<Restored>,
    consent: Consent,
}

/// What an earlier restore has left in a cluster that still awaits one.
#[derive(Default)]
struct Leftovers {
    keys: u64,
    libraries: Vec<LibraryOwner>,
    /// The databases whose settings the backup would not replace, with their revisions.
    databases: BTreeMap<u8, (u64, u64)>,
    concerns: Vec<String>,
}

impl<'a> Job<'a> {
    /// Finds out what the restore would do, and asks if that is a concern. Changes nothing.
    pub fn plan(&self, source: &mut dyn BackupReader) -> Result<Plan<'a>> {
        let outline = source.outline()?;
        let mut destination = Destination::inspect(self.client)?;
        let is_new = destination.is_new(self.cluster);
        let mut concerns = Vec::new();
        let mut leftovers = None;
        if is_new && self.client.cached_view().awaits_restore {
            let found = leftovers.insert(self.find_leftovers(&destination)?);
            concerns.append(&mut found.concerns);
            destination.settings.settings.retain(|number, _| !found.databases.contains_key(number));
            destination.settings.tokens.retain(|token| !found.databases.contains_key(&token.database));
        }
        let advice = if concerns.is_empty() { LIVE_ADVICE } else { AWAITING_ADVICE };

        // The backup is read twice only if that may lead to a question, or keep a typo from creating a database.
        let may_replace = !self.operator.yes
            && !self.options.if_absent
            && self.new_database.is_none()
            && leftovers.is_none()
            && destination.may_have_data(self.targets())?;
        let may_be_misplaced = || {
            self.new_database.is_some() && !self.options.prefix.is_empty()
                || !self.find_mismatches(&destination, self.targets().iter()).is_empty()
                || destination.check_room(self.targets().iter(), outline.bytes).is_some()
        };
        let mut overlap = Overlap::default();
        let mut preview = None;
        if may_replace || !self.operator.yes && may_be_misplaced() {
            let action =
                if may_replace { Action::Find(OverlapFinder::new(self.client)) } else { Action::Count };
            let mut sink = Sink::new(&self.options, action);
            let read = source.preview(&mut sink);
            let (counted, found) = sink.finish(read)?;
            overlap = found;
            if self.new_database.is_none() {
                destination.check_sizes(&counted.sizes, may_replace.then_some(&overlap), self.operator)?;
            }
            concerns.extend(self.find_mismatches(&destination, counted.sizes.keys().copied()));
            concerns.extend(destination.check_room(self.targets().iter(), counted.sizes.values().sum()));
            concerns.extend(overlap.describe(|number| destination.label(number)));
            preview = Some(counted);
        } else {
            source.check()?;
        }

        self.operator.ask("the restore", &concerns, advice, self.reads_stdin)?;
        Ok(Plan {
            destination,
            outline,
            is_new,
            leftovers,
            preview,
            consent: self.operator.consent(&overlap),
        })
    }

    /// Returns the databases that may get keys.
    fn targets(&self) -> Databases {
        let selected =
            self.options.numbering.databases().iter().map(|database| self.options.target(database));
        if self.new_database.is_some() {
            Databases::ALL
        } else {
            Databases::of(selected).unwrap_or(Databases::ALL)
        }
    }

    /// Returns whether the databases keep their numbers.
    fn is_in_place(&self) -> bool {
        self.options.into_databases.is_none() && self.new_database.is_none()
    }

    fn find_mismatches(
        &self,
        destination: &Destination<'_>,
        databases: impl Iterator<Item = u8>,
    ) -> Vec<String> {
        if self.new_database.is_some() {
            return Vec::new();
        }
        destination.find_mismatches(databases, self.is_in_place().then_some(&self.saved))
    }

    fn find_leftovers(&self, destination: &Destination<'_>) -> Result<Leftovers> {
        let mut found = Leftovers {
            keys: groups::describe(self.client, &SlotSet::all())?.iter().map(|group| group.keys).sum(),
            libraries: destination.owners_of_libraries(Databases::ALL)?,
            ..Leftovers::default()
        };
        if found.keys > 0 {
            let keys = text::pluralize(found.keys, "key");
            found.concerns.push(format!("this would first delete the {keys} that the cluster has already"));
        }
        for owner in &found.libraries {
            found.concerns.push(format!("this would first delete the libraries of {owner}"));
        }
        // If the backup brings no settings, the operator has had to make them.
        if self.is_in_place() && self.saved.version > (0, 0) {
            for (&number, current) in &destination.settings.settings {
                let is_claimed = current.name.is_some()
                    || current.policy.max_size.is_some()
                    || destination.settings.tokens.iter().any(|token| token.database == number);
                let is_replaced =
                    self.saved.settings.get(&number).is_some_and(|saved| saved.name == current.name);
                if is_claimed && !is_replaced {
                    found.databases.insert(number, current.policy.revision);
                    found
                        .concerns
                        .push(format!("this would first drop database {}", destination.label(number)));
                }
            }
        }
        if !self.options.if_absent {
            return Ok(found);
        }
        if !found.concerns.is_empty() && self.options.is_complete() && !self.opens {
            return Err(Error::new(
                ErrorCode::Conflict,
                "the cluster has data that may be of another moment",
            )
            .hint("omit --if-absent to start over, or add --open to accept a mixture"));
        }
        Ok(Leftovers::default())
    }

    /// Carries out `plan`.
    pub fn run(&mut self, mut plan: Plan<'_>, source: &mut dyn BackupReader) -> Result<Restored> {
        let mut loader = Loader::new(self.client, &self.options.purpose(&source.describe()))?;
        let attempt = self.prepare(&mut plan).map_err(|error| error.context("no keys were restored"))?;
        loader.fence = attempt.map(|attempt| Box::new(attempt.step()));
        // Nobody else writes to a cluster that awaits a restore.
        loader.if_absent = self.options.if_absent || !plan.consent.keys && attempt.is_none();
        let library_policy = if self.options.if_absent {
            RestorePolicy::IfAbsent
        } else if plan.consent.libraries {
            RestorePolicy::Replace
        } else {
            RestorePolicy::Append
        };
        let arrange = |contents: &Contents| self.arrange(&plan, contents);
        let writer = Writer { loader, attempt, library_policy, arrange: &arrange, reject: report_rejection };
        let mut sink = Sink::new(&self.options, Action::Write(writer));
        let read = source.read(&mut sink);
        let (restored, _) = sink.finish(read)?;
        if let Some(attempt) = attempt {
            attempt.check(self.client)?;
        }
        Ok(restored)
    }

    /// Does what precedes the first key. Returns the attempt if the cluster awaits a restore.
    fn prepare(&mut self, plan: &mut Plan<'_>) -> Result<Option<Attempt>> {
        let client = self.client;
        let mut attempt = None;
        if let Some(leftovers) = &plan.leftovers {
            if !client.cluster()?.awaits_restore {
                return Err(Error::new(
                    ErrorCode::Conflict,
                    "another restore has opened the cluster meanwhile",
                ));
            }
            let begun = *attempt.insert(Attempt::begin(client, plan.outline.version)?);
            if !self.options.if_absent {
                leftovers.remove(client, begun)?;
            }
        }
        if plan.is_new && self.is_in_place() {
            plan.destination.restore_settings(&self.saved)?;
        } else if self.is_in_place() && !self.saved.settings.is_empty() {
            output::eprint_line(
                "restoring only data: the settings and the tokens of this cluster stay as they are",
            );
        }
        if let Some(name) = self.new_database.take() {
            self.options.into_databases = Some(family(client, create_database(client, name)?));
        }
        if let Some(parent) = self.options.target_database() {
            let numbering = self.options.numbering;
            let numbers: Vec<u8> =
                numbering.databases().iter().map(|database| numbering.shown(database)).collect();
            self.options.into_databases = Some(complete_family(client, parent, &numbers)?);
        }
        // Within one cluster, versions only grow.
        let is_foreign = self.cluster != Some(&client.cached_view().cluster);
        if attempt.is_none() && is_foreign && plan.destination.is_admin {
            groups::continue_above(client, &self.targets().slots(), plan.outline.version)?;
        }
        Ok(attempt)
    }

    /// Makes way for the `contents` of an archive, or of one group in a repository.
    fn arrange(&self, plan: &Plan<'_>, contents: &Contents) -> Result<()> {
        let options = &self.options;
        let destination = Destination::inspect(self.client)?;
        let selected =
            contents.sizes.iter().filter(|(number, _)| options.numbering.number(**number).is_some());
        let sizes: BTreeMap<u8, u64> =
            selected.map(|(number, bytes)| (options.target(*number), *bytes)).collect();
        if plan.preview.is_none() {
            destination.check_sizes(&sizes, None, self.operator)?;
            self.operator.warn(&self.find_mismatches(&destination, sizes.keys().copied()));
        }
        for &number in sizes.keys() {
            if let Some(name) = self.saved.of(number).name
                && self.is_in_place()
                && destination.settings.of(number).name.is_none()
                && self.find_mismatches(&destination, std::iter::once(number)).is_empty()
            {
                let advice = match split_sub_database(&name) {
                    Some(_) => format!("to create it, restore with --db {name} --into-db {name}"),
                    None => format!("name that with `catstore database set {number} --name {name}`"),
                };
                output::eprint_line(format!(
                    "there is no database {name} here, so its keys go into database {number}; {advice}"
                ));
            }
        }

        let source = options.database.unwrap_or(0);
        let was_whole = match self.saved.of(source).policy.layout {
            Layout::Auto => source > 0 || contents.is_whole,
            Layout::Whole => true,
            Layout::Spread => false,
        };
        // The layout of a live cluster changes only if the restored application could not work otherwise.
        let is_needed = plan.is_new || destination.is_spread() && sizes.contains_key(&0);
        if was_whole && options.target(source) == 0 && is_needed {
            destination.make_whole()?;
        }
        Ok(())
    }
}

impl Leftovers {
    fn remove(&self, client: &Client, attempt: Attempt) -> Result<()> {
        // An earlier attempt may have written more since the keys were counted.
        attempt.clear(client)?;
        for &owner in &self.libraries {
            if let Some(reason) = libraries::apply(client, owner, Edit::Flush, None)? {
                let detail = format!("cannot delete the libraries of {owner}: {reason}");
                return Err(Error::new(ErrorCode::Conflict, detail));
            }
        }
        for (&number, &revision) in &self.databases {
            client.drop_database(number, revision)?;
            wait_until_settled(client, number)?;
        }
        Ok(())
    }
}

/// Creates a database without a limit or a token, and returns its number.
fn create_database(client: &Client, name: &str) -> Result<u8> {
    let database = NewDatabase { name: name.to_owned(), ..NewDatabase::default() };
    let failed = |error: Error| error.context(&format!("cannot create database {name}"));
    let number = if split_sub_database(name).is_some() {
        client.create_sub_database(&database).map_err(failed)?.database.number
    } else {
        let issued = client.create_database(&database).map_err(failed)?;
        client.revoke_token(issued.number, &issued.token_name)?;
        issued.number
    };
    client.cluster()?;
    output::eprint_line(format!("created database {name}; `catstore database drop {name}` removes it"));
    if split_sub_database(name).is_none() {
        output::eprint_line(format!(
            "it has no limit and no token yet; `catstore database token {name} --name app` prints a URL for it"
        ));
    }
    Ok(number)
}

fn report_rejection(subject: &str, reason: &str) {
    output::eprint_line(format!("cannot restore {subject}: {reason}"));
}
