//! The commands that change the settings and the tokens of databases. Repeating one has no further effect.
//!
//! A new name or policy gets a higher *revision*. Groups order policies by it, and operators
//! make a change depend on it, so that a late request cannot reach the next owner of a number.

use super::databases::DatabaseToken;
use super::{CommandResult, Topology, TopologyReply, reject};
use crate::access::DatabaseId;
use crate::api::slots::DATABASE_COUNT;
use crate::api::{
    DatabaseChange, DatabasePolicy, DatabaseSettings, Eviction, Layout, Parent, check_database_name,
    check_name, find_database, split_sub_database, sub_databases,
};
use crate::error::{Error, ErrorCode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Every entry in the masters' log holds all tokens, and so does every update that a worker receives.
const MAX_TOKENS: usize = 1024;
const MAX_TOKENS_PER_DATABASE: usize = 32;

/// A change of the databases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DatabaseCommand {
    /// Sets up the database of `token`, which must have neither settings nor tokens.
    Create {
        change: DatabaseChange,
        token: DatabaseToken,
    },
    /// Sets up a database that is unclaimed, or changes one that has the name in `change`. `tokens` replace
    /// its declared ones.
    Declare {
        number: u8,
        change: DatabaseChange,
        tokens: Option<Vec<DatabaseToken>>,
    },
    /// Sets `notify-keyspace-events` for the tokens of a database, unless that has been dropped.
    SetNotifications {
        database: DatabaseId,
        flags: u16,
    },
    Set {
        number: u8,
        change: DatabaseChange,
    },
    AddToken(DatabaseToken),
    RevokeToken {
        number: u8,
        name: String,
    },
    /// Revokes all tokens, and makes the owners delete all data, including that of the sub-databases.
    Drop {
        number: u8,
        revision: (u64, u64),
    },
    /// Frees a number whose owners have been seen empty at `revision`.
    FinishDrop {
        number: u8,
        revision: (u64, u64),
    },
    /// Supersedes a policy that a group enforces but the topology has lost, in a recovery or in a copy. That
    /// policy may have ended an eviction or a drop, so neither continues.
    Supersede {
        number: u8,
        revision: (u64, u64),
    },
    /// Sets up those of the saved databases whose numbers and names are free.
    Restore(SavedDatabases),
    /// Removes a pin, if it is still a temporary one.
    EndTemporaryPin {
        number: u8,
    },
}

/// What a backup keeps of the topology.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedDatabases {
    /// The [`Topology::version`].
    pub version: (u64, u64),
    /// The databases that have settings or tokens.
    pub settings: BTreeMap<u8, DatabaseSettings>,
    /// The [generations](DatabasePolicy::generation) of all databases that have ever been dropped.
    pub generations: BTreeMap<u8, u32>,
    pub tokens: Vec<DatabaseToken>,
    /// The names of the groups that databases are pinned to. Another cluster gives them other IDs.
    pub group_names: BTreeMap<u32, String>,
    /// `None` if they have their defaults.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<SavedSettings>,
}

/// The [settings of a cluster](super::Settings) that a backup keeps. The others depend on the machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedSettings {
    notify_flags: u16,
    rebalance: bool,
}

impl SavedDatabases {
    /// Returns the settings of a database, or the defaults.
    pub fn of(&self, number: u8) -> DatabaseSettings {
        self.settings.get(&number).cloned().unwrap_or_default()
    }
}

/// Checks the rules that do not depend on the rest of the cluster.
///
/// # Errors
///
/// [`ErrorCode::BadRequest`].
pub fn check_settings(number: u8, settings: &DatabaseSettings) -> Result<(), Error> {
    let invalid = |detail: &str, hint: &str| Err(Error::new(ErrorCode::BadRequest, detail).hint(hint));
    let policy = settings.policy;
    if let Some(name) = &settings.name {
        check_database_name(name)?;
    }
    if let Some((parent, _)) = settings.name.as_deref().and_then(split_sub_database)
        && (settings.pinned_to.is_some() || policy.max_transaction_ms.is_some())
    {
        return invalid(
            &format!("a sub-database has the group and the time limit of {parent}"),
            &format!("change them with `catstore database set {parent}`"),
        );
    }
    if !(..DATABASE_COUNT).contains(&number) {
        return invalid(&format!("there is no database {number}"), "use a lower number");
    }
    if policy.max_size == Some(0) {
        return invalid("the size limit cannot be 0", "to remove it, use --max-size none");
    }
    if policy.evict.is_on() && policy.max_size.is_none() {
        return invalid(
            "eviction needs a size limit",
            "set one with --max-size, or turn eviction off with --no-evict",
        );
    }
    // A shorter transaction is evaluated within a batch, whose budget is the same for all.
    if policy.max_transaction_ms.is_some_and(|limit| limit < 100) {
        return invalid(
            "the time limit must be at least 100 ms",
            "to remove it, use --max-transaction-time none",
        );
    }
    if number > 0 && policy.layout != Layout::Auto {
        return invalid("every database but 0 is always whole", "omit --whole and --spread");
    }
    if number == 0
        && policy.layout != Layout::Whole
        && (policy.max_size.is_some() || settings.pinned_to.is_some())
    {
        return invalid(
            "database 0 must be whole to have a size limit or a group",
            "add --whole, or remove them with --max-size none and --unpin",
        );
    }
    Ok(())
}

fn rejection(error: Error) -> TopologyReply {
    TopologyReply::Rejected { detail: error.detail().to_owned(), hint: error.hint_text().map(str::to_owned) }
}

impl Topology {
    /// Returns the settings of a database, or the defaults.
    pub fn settings_of(&self, number: u8) -> DatabaseSettings {
        self.databases.get(&number).cloned().unwrap_or_default()
    }

    pub fn tokens_of(&self, number: u8) -> impl Iterator<Item = &DatabaseToken> {
        self.tokens.iter().filter(move |token| token.database == number)
    }

    /// Returns `number`, followed by its sub-databases.
    pub fn family_of(&self, number: u8) -> Vec<u8> {
        [number]
            .into_iter()
            .chain(sub_databases(&self.databases, number).map(|(database, _)| database))
            .collect()
    }

    /// Returns whether a database has neither settings nor tokens. It may still have keys.
    pub fn is_unclaimed(&self, number: u8) -> bool {
        self.settings_of(number).is_default() && self.tokens_of(number).next().is_none()
    }

    pub fn save_databases(&self) -> SavedDatabases {
        let claimed = (0..DATABASE_COUNT).filter(|number| !self.is_unclaimed(*number));
        let groups = self.databases.values().filter_map(|settings| settings.pinned_to);
        let generations =
            self.databases.iter().map(|(number, settings)| (*number, settings.policy.generation));
        let super::Settings { notify_flags, rebalance, .. } = self.settings;
        SavedDatabases {
            cluster: (notify_flags != 0 || !rebalance).then_some(SavedSettings { notify_flags, rebalance }),
            version: self.version(),
            generations: generations.filter(|(_, generation)| *generation > 0).collect(),
            settings: claimed.map(|number| (number, self.settings_of(number))).collect(),
            tokens: self.tokens.clone(),
            group_names: groups.filter_map(|group| Some((group, self.group(group).name?))).collect(),
        }
    }

    pub(super) fn change_database(&mut self, command: &DatabaseCommand) -> CommandResult {
        // A command has several steps, of which a later one may be rejected.
        let mut next = self.clone();
        next.epoch += 1;
        next.execute(command)?;
        if next.databases != self.databases || next.tokens != self.tokens || next.settings != self.settings {
            *self = next;
        }
        Ok(TopologyReply::Done)
    }

    fn execute(&mut self, command: &DatabaseCommand) -> Result<(), TopologyReply> {
        match command {
            DatabaseCommand::Create { token, .. } if self.tokens.contains(token) => {}
            DatabaseCommand::Create { change, token } => {
                if !self.is_unclaimed(token.database) {
                    return reject(format!("database {} has just been taken", token.database), "try again");
                }
                self.set_database(token.database, change)?;
                self.add_token(token)?;
            }
            DatabaseCommand::Declare { number, change, tokens } => {
                if !self.is_unclaimed(*number) && self.settings_of(*number).name != change.name {
                    return reject(format!("database {number} has just been taken"), "try again");
                }
                self.set_database(*number, change)?;
                if let Some(tokens) = tokens {
                    self.declare_tokens(*number, tokens)?;
                }
            }
            DatabaseCommand::SetNotifications { database, flags } => {
                let mut settings = self.settings_of(database.number);
                if settings.policy.generation != database.generation || settings.policy.dropping {
                    return reject("the database of this token has been dropped", "use another token");
                }
                settings.policy.notify_flags = *flags;
                self.store_settings(database.number, settings)?;
            }
            DatabaseCommand::Set { number, change } => {
                let current = self.settings_of(*number);
                let is_renamed = change.name.is_some() && change.name != current.name;
                if is_renamed && current.policy.parent.is_some() {
                    return reject("a sub-database cannot be renamed", "rename its parent instead");
                }
                if is_renamed {
                    check_name(change.name.as_deref().unwrap_or_default()).map_err(rejection)?;
                }
                self.set_database(*number, change)?;
            }
            DatabaseCommand::AddToken(token) => self.add_token(token)?,
            DatabaseCommand::RevokeToken { number, name } => {
                self.tokens.retain(|token| token.database != *number || token.name != *name);
            }
            DatabaseCommand::Drop { number, revision } => {
                if !self.settings_of(*number).policy.dropping {
                    self.check_revision(*number, *revision)?;
                    self.tokens.retain(|token| token.database != *number);
                    for database in self.family_of(*number) {
                        let mut settings = self.settings_of(database);
                        settings.pinned_to = None;
                        settings.policy.dropping = true;
                        self.store_settings(database, settings)?;
                    }
                }
            }
            DatabaseCommand::FinishDrop { number, revision } => {
                self.check_revision(*number, *revision)?;
                if self.family_of(*number).len() > 1 {
                    return reject("its sub-databases are still being dropped", super::SEE_STATUS);
                }
                let generation = self.settings_of(*number).policy.generation.saturating_add(1);
                let policy = DatabasePolicy { generation, ..DatabasePolicy::default() };
                self.store_settings(*number, DatabaseSettings { policy, ..DatabaseSettings::default() })?;
            }
            DatabaseCommand::Supersede { number, revision } => {
                let mut settings = self.settings_of(*number);
                if settings.policy.revision >= *revision {
                    return reject("there is no policy to supersede", super::SEE_STATUS);
                }
                settings.policy.evict = Eviction::Off;
                // The drop of a parent cannot end without those of its sub-databases.
                let parent = settings.policy.parent;
                settings.policy.dropping =
                    parent.is_some_and(|parent| self.settings_of(parent.database).policy.dropping);
                settings.policy.revision = self.revision_after(*revision);
                self.databases.insert(*number, settings);
            }
            DatabaseCommand::Restore(saved) => self.restore_databases(saved)?,
            DatabaseCommand::EndTemporaryPin { number } => {
                if let Some(settings) = self.databases.get_mut(number)
                    && settings.temporary_pin
                {
                    settings.pinned_to = None;
                    settings.temporary_pin = false;
                }
            }
        }
        Ok(())
    }

    fn set_database(&mut self, number: u8, change: &DatabaseChange) -> Result<(), TopologyReply> {
        self.check_not_dropping(number)?;
        let current = self.settings_of(number);
        let changed = change.applied_to(current.clone());
        // The first attempt of a repeated request has changed the revision.
        if changed == current {
            return Ok(());
        }
        if let Some(revision) = change.if_revision {
            self.check_revision(number, revision)?;
        }
        if let Some(Some(group)) = change.pinned_to
            && !self.active_groups().any(|active| active == group)
        {
            let active = super::format_ids(self.active_groups());
            return reject(
                format!("group {group} does not exist, or is draining"),
                format!("active groups: {active}"),
            );
        }
        self.store_settings(number, changed)
    }

    /// Checks `settings`, and stores them with the right revision.
    fn store_settings(&mut self, number: u8, mut settings: DatabaseSettings) -> Result<(), TopologyReply> {
        check_settings(number, &settings).map_err(rejection)?;
        if let Some(other) = self.other_with_name(number, &settings) {
            self.check_not_dropping(other)?;
            let name = self.database_label(other);
            if name.contains('/') {
                return reject(
                    format!("database {name} exists already"),
                    format!("change it with `catstore database set {name}`"),
                );
            }
            return reject(
                format!("database {name} exists already"),
                format!(
                    "choose another name, or get a URL with `catstore database token {name} --name NAME`"
                ),
            );
        }
        let current = self.settings_of(number);
        if settings.name != current.name {
            settings.policy.parent = self.find_parent(settings.name.as_deref())?;
        }
        let new_name = settings.name.clone().filter(|name| Some(name) != current.name.as_ref());
        settings.policy.revision = current.policy.revision;
        if settings.name != current.name || settings.policy != current.policy {
            settings.policy.revision = self.revision_after(current.policy.revision);
        }
        self.databases.insert(number, settings);

        // The sub-databases are named after their parent.
        let Some(name) = new_name else { return Ok(()) };
        for (database, suffix) in sub_databases(&self.databases, number).collect::<Vec<_>>() {
            let mut settings = self.settings_of(database);
            settings.name = Some(format!("{name}/{suffix}"));
            settings.policy.revision = self.revision_after(settings.policy.revision);
            self.databases.insert(database, settings);
        }
        Ok(())
    }

    /// Returns the parent of a database that gets this name, if it is that of a sub-database.
    fn find_parent(&self, name: Option<&str>) -> Result<Option<Parent>, TopologyReply> {
        let Some((parent, number)) = name.and_then(split_sub_database) else { return Ok(None) };
        let Ok(database) = find_database(&self.databases, parent) else {
            return reject(
                format!("there is no database {parent}"),
                format!("first run `catstore database create {parent}`"),
            );
        };
        if database == 0 {
            return reject(
                "database 0 can be spread over the groups, so it cannot have sub-databases",
                "give the application a database with `catstore database create`",
            );
        }
        self.check_not_dropping(database)?;
        Ok(Some(Parent { database, number }))
    }

    /// Returns the version of the topology, which also exceeds the revisions that a recovery has lost. In a copy of a
    /// cluster, the versions start again, but the groups keep their policies.
    fn revision_after(&self, (incarnation, epoch): (u64, u64)) -> (u64, u64) {
        self.version().max((incarnation, epoch + 1))
    }

    fn other_with_name(&self, number: u8, settings: &DatabaseSettings) -> Option<u8> {
        find_database(&self.databases, settings.name.as_ref()?).ok().filter(|other| *other != number)
    }

    fn declare_tokens(&mut self, number: u8, declared: &[DatabaseToken]) -> Result<(), TopologyReply> {
        self.tokens.retain(|token| {
            // A token that was issued by hand becomes a declared one, if it is listed.
            let is_replaced = token.is_declared || declared.iter().any(|listed| listed.hash == token.hash);
            token.database != number || !is_replaced || declared.contains(token)
        });
        declared.iter().try_for_each(|token| self.add_token(token))
    }

    fn add_token(&mut self, token: &DatabaseToken) -> Result<(), TopologyReply> {
        if self.tokens.contains(token) {
            return Ok(());
        }
        let number = token.database;
        check_name(&token.name).map_err(rejection)?;
        self.check_not_dropping(number)?;
        let label = self.database_label(number);
        if let Some((parent, suffix)) = split_sub_database(&label) {
            return reject(
                format!("{label} has no tokens of its own: those of {parent} reach it as number {suffix}"),
                format!("see `catstore database token {parent}`"),
            );
        }
        if let Some(other) = self.tokens.iter().find(|other| other.hash == token.hash) {
            let detail = format!("database {} has this token already", self.database_label(other.database));
            return reject(detail, "generate another with `catstore token database`");
        }
        if self.tokens_of(number).any(|other| other.name == token.name) {
            let detail = format!("database {label} already has a token named {}", token.name);
            return reject(detail, "choose another name, or revoke that token first");
        }
        if blake3::Hash::from_hex(&token.hash).is_err() {
            return reject("the token is malformed", "use a new random secret");
        }
        if self.tokens.len() >= MAX_TOKENS || self.tokens_of(number).count() >= MAX_TOKENS_PER_DATABASE {
            return reject(
                format!(
                    "a database has at most {MAX_TOKENS_PER_DATABASE} tokens, and a cluster {MAX_TOKENS}"
                ),
                format!("revoke an unused one; `catstore database token {label}` lists them"),
            );
        }
        self.tokens.push(token.clone());
        // The entry records that the number has been used.
        self.store_settings(number, self.settings_of(number))
    }

    fn restore_databases(&mut self, saved: &SavedDatabases) -> Result<(), TopologyReply> {
        if let Some(SavedSettings { notify_flags, rebalance }) = saved.cluster {
            self.settings.notify_flags = notify_flags;
            // Automatic rebalancing may be off in this cluster.
            self.settings.rebalance &= rebalance;
        }
        let mut parents_first: Vec<_> = saved.settings.iter().collect();
        parents_first.sort_by_key(|(_, settings)| settings.policy.parent.is_some());
        for (&number, settings) in parents_first {
            let current = self.settings_of(number);
            // The keys must not reach the tokens of another application.
            if self.find_parent(settings.name.as_deref()).ok() != Some(settings.policy.parent) {
                continue;
            }
            // Until the cluster opens, the operator may decide on another backup of the same application.
            let is_second_attempt =
                self.settings.awaits_restore && current.name == settings.name && !current.policy.dropping;
            if !(self.is_unclaimed(number) || is_second_attempt)
                || self.other_with_name(number, settings).is_some()
            {
                continue;
            }
            let same_group = |pinned: u32| match saved.group_names.get(&pinned) {
                Some(name) => {
                    self.active_groups().find(|group| self.group(*group).name.as_ref() == Some(name))
                }
                None => self.active_groups().find(|group| *group == pinned),
            };
            let pinned_to = settings.pinned_to.and_then(same_group);
            let mut restored = DatabaseSettings { pinned_to, ..settings.clone() };
            restored.policy.generation = current.policy.generation;
            restored.policy.dropping = false;
            self.store_settings(number, restored)?;
            self.tokens.retain(|token| token.database != number || saved.tokens.contains(token));
            for token in saved.tokens.iter().filter(|token| token.database == number) {
                self.add_token(token)?;
            }
        }
        Ok(())
    }

    fn check_revision(&self, number: u8, revision: (u64, u64)) -> Result<(), TopologyReply> {
        if self.settings_of(number).policy.revision == revision {
            return Ok(());
        }
        let detail =
            format!("database {} has been changed or dropped in the meantime", self.database_label(number));
        reject(detail, "see `catstore database list`, and try again")
    }

    fn check_not_dropping(&self, number: u8) -> Result<(), TopologyReply> {
        if !self.settings_of(number).policy.dropping {
            return Ok(());
        }
        let label = self.database_label(number);
        reject(
            format!("database {label} is being dropped"),
            format!("`catstore database drop {label}` waits for that"),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::topology::TopologyCommand;

    fn token(database: u8, name: &str) -> DatabaseToken {
        DatabaseToken {
            database,
            name: name.to_owned(),
            hash: DatabaseToken::hash_of(name.as_bytes()),
            read_only: false,
            is_declared: false,
        }
    }

    fn create(number: u8, name: &str) -> DatabaseCommand {
        let change = DatabaseChange {
            name: Some(name.to_owned()),
            max_size: Some(Some(9)),
            evict: Some(Eviction::AllKeys),
            ..DatabaseChange::default()
        };
        DatabaseCommand::Create { change, token: token(number, name) }
    }

    /// Returns whether `command` is accepted, and checks that neither a rejection nor a repetition changes anything.
    fn run(topology: &mut Topology, command: &DatabaseCommand) -> bool {
        let command = TopologyCommand::Database(command.clone());
        let before = topology.clone();
        let is_accepted = topology.apply(&command) == TopologyReply::Done;
        let expected = if is_accepted { topology.clone() } else { before };
        topology.apply(&command);
        assert_eq!(*topology, expected);
        is_accepted
    }

    #[test]
    fn late_requests_do_not_reach_the_next_owner_of_a_number() {
        let topology = &mut Topology::default();
        assert!(run(topology, &create(16, "shop")));
        assert!(!run(topology, &create(16, "blog")) && !run(topology, &create(17, "shop")));
        let revision = topology.version();
        let change = DatabaseChange {
            max_size: Some(Some(1)),
            if_revision: Some(revision),
            ..DatabaseChange::default()
        };
        let begin = DatabaseCommand::Drop { number: 16, revision };
        assert!(run(topology, &begin) && topology.tokens.is_empty());
        assert!(
            !run(topology, &create(16, "blog"))
                && !run(topology, &DatabaseCommand::AddToken(token(16, "late")))
        );
        let finish = DatabaseCommand::FinishDrop { number: 16, revision: topology.version() };
        assert!(run(topology, &finish) && topology.is_unclaimed(16));
        assert!(run(topology, &create(16, "blog")));
        for late in [begin, finish, DatabaseCommand::Set { number: 16, change }] {
            assert!(!run(topology, &late), "{late:?}");
        }
    }

    #[test]
    fn declaration_replaces_only_declared_tokens_or_changes_nothing() {
        let topology = &mut Topology::default();
        run(topology, &create(16, "shop"));
        run(topology, &create(17, "blog"));
        let declare = |names: &[&str]| DatabaseCommand::Declare {
            number: 16,
            change: crate::api::DatabaseDeclaration::default().change("shop"),
            tokens: Some(
                names.iter().map(|name| DatabaseToken { is_declared: true, ..token(16, name) }).collect(),
            ),
        };
        for (listed, is_accepted, expected) in [
            (&["old", "blog"][..], false, &["shop"][..]),
            (&["old"], true, &["shop", "old"]),
            (&["new", "old"], true, &["shop", "old", "new"]),
            (&["new", "shop"], true, &["new", "shop"]),
            (&["new"], true, &["new"]),
        ] {
            assert_eq!(run(topology, &declare(listed)), is_accepted, "{listed:?}");
            assert_eq!(topology.tokens_of(16).map(|token| &token.name).collect::<Vec<_>>(), expected);
        }
        assert_eq!(topology.settings_of(16).policy.max_size, None);
    }

    #[test]
    fn tokens_are_bounded() {
        let topology = &mut Topology::default();
        for count in 0..=MAX_TOKENS_PER_DATABASE {
            let command = DatabaseCommand::AddToken(token(1, &format!("t{count}")));
            assert_eq!(run(topology, &command), count < MAX_TOKENS_PER_DATABASE);
        }
    }

    #[test]
    fn lost_policy_is_superseded_by_one_that_deletes_nothing() {
        let topology = &mut Topology::default();
        run(topology, &create(16, "shop"));
        let known = topology.version();
        assert!(!run(topology, &DatabaseCommand::Supersede { number: 16, revision: known }));
        assert!(run(topology, &DatabaseCommand::Supersede { number: 16, revision: (1, 50) }));
        let policy = topology.settings_of(16).policy;
        assert!(policy.revision > (1, 50) && !policy.evict.is_on());
        assert!(run(topology, &DatabaseCommand::Drop { number: 16, revision: policy.revision }));
        assert!(topology.settings_of(16).policy.revision > policy.revision);
    }

    #[test]
    fn restore_takes_only_free_numbers_and_names() {
        let old = &mut Topology { epoch: 100, ..Topology::default() };
        for (number, name) in [(16, "shop"), (17, "blog"), (18, "pages")] {
            run(old, &create(number, name));
        }
        old.databases.get_mut(&18).unwrap().pinned_to = Some(7);
        let new = &mut Topology::default();
        run(new, &create(16, "blog"));
        assert!(run(new, &DatabaseCommand::Restore(old.save_databases())));
        assert_eq!(new.tokens, [token(16, "blog"), token(18, "pages")]);
        let pages = new.settings_of(18);
        assert_eq!((pages.pinned_to, pages.policy.revision), (None, new.version()));
    }
}
