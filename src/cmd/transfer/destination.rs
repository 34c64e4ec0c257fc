//! Looks at a cluster, and prepares it for the keys of a restore or an import.
//!
//! Both first collect their *concerns*: sentences that say what would be lost or endangered. If there are
//! any, the operator is asked once, before anything is changed.

use crate::access::{Databases, Numbering};
use crate::api::{
    DatabaseChange, DatabaseStatus, Layout, MAX_SUB_DATABASE, NewDatabase, split_sub_database, sub_databases,
};
use crate::client::Client;
use crate::cluster::topology::SavedDatabases;
use crate::cmd::admin::database::wait_until_settled;
use crate::cmd::terminal::output;
use crate::encoding::text::format_bytes;
use crate::error::{Error, ErrorCode, Result};
use crate::kv::libraries::LibraryOwner;
use crate::transfer::destination::{check_limit, find_mismatch};
use crate::transfer::libraries;
use crate::transfer::overlap::{Consent, Overlap};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// Fewer bytes are not worth asking the masters for the free space.
const NEGLIGIBLE_BYTES: u64 = 1 << 20;

// Whoever runs a restore or an import. A doc comment would become the help of the command.
#[derive(Debug, clap::Args)]
pub struct Operator {
    /// Do not ask before replacing data, filling a disk, or writing to a database with another name, other
    /// tokens or eviction
    #[arg(short, long)]
    pub yes: bool,
    /// The warnings that have been printed.
    #[arg(skip)]
    warned: RefCell<BTreeSet<String>>,
}

impl Operator {
    /// Prints those of the `warnings` that are new.
    pub fn warn(&self, warnings: &[String]) {
        for warning in warnings {
            if self.warned.borrow_mut().insert(warning.clone()) {
                output::eprint_line(format!("warning: {warning}"));
            }
        }
    }

    /// Prints the `concerns` about `command`, and fails unless there are none or the operator accepts them.
    pub fn ask(&self, command: &str, concerns: &[String], advice: &str, reads_stdin: bool) -> Result<()> {
        self.warn(concerns);
        if self.yes || concerns.is_empty() {
            return Ok(());
        }
        output::eprint_line(advice);
        let confirm = if reads_stdin { output::confirm_on_terminal } else { output::confirm };
        confirm(command, "Continue?")
    }

    /// Returns what may be replaced, once the operator has accepted `overlap`.
    pub fn consent(&self, overlap: &Overlap) -> Consent {
        Consent { keys: self.yes || overlap.has_keys(), libraries: self.yes || overlap.has_libraries() }
    }
}

/// Returns the numbering of `parent` and its sub-databases.
pub fn family(client: &Client, parent: u8) -> Numbering {
    Numbering::of(parent, sub_databases(&client.cached_view().databases, parent))
}

/// Creates the sub-databases of `parent` with those of the `numbers` that it lacks. Returns its numbering.
pub fn complete_family(client: &Client, parent: u8, numbers: &[u8]) -> Result<Numbering> {
    let label = client.cached_view().database_label(parent);
    let existing = family(client, parent);
    let missing: Vec<u8> =
        numbers.iter().copied().filter(|number| existing.database(*number).is_none()).collect();
    let name_of = |number: u8| format!("{label}/{number}");
    if let Some(number) = missing.iter().find(|number| split_sub_database(&name_of(**number)).is_none()) {
        let detail = format!(
            "the source has a database {number}, but there can be no sub-database {}",
            name_of(*number)
        );
        return Err(Error::new(ErrorCode::Usage, detail).hint(format!(
            "those of a named database go from 1 to {MAX_SUB_DATABASE}; select one database with --db"
        )));
    }
    for name in missing.into_iter().map(name_of) {
        let created =
            client.create_sub_database(&NewDatabase { name: name.clone(), ..NewDatabase::default() });
        let created = created.map_err(|error| {
            let error = error.context(&format!("cannot create database {name}"));
            if error.code() != ErrorCode::Forbidden {
                return error;
            }
            error.hint(format!("an administrator must first run `catstore database create {name}`"))
        })?;
        wait_until_settled(client, created.database.number)?;
        output::eprint_line(format!(
            "created database {name}; `catstore database set {name} --max-size BYTES` gives it a limit"
        ));
    }
    client.cluster()?;
    Ok(family(client, parent))
}

/// A cluster that is about to receive keys.
pub struct Destination<'a> {
    client: &'a Client,
    /// Its databases before the first key.
    databases: Vec<DatabaseStatus>,
    /// Its settings. Only an administrator sees the tokens.
    pub settings: SavedDatabases,
    pub is_admin: bool,
}

impl<'a> Destination<'a> {
    pub fn inspect(client: &'a Client) -> Result<Destination<'a>> {
        let (settings, is_admin) = match client.save_databases() {
            Err(error) if error.code() == ErrorCode::Forbidden => (
                SavedDatabases {
                    settings: client.cached_view().databases.clone(),
                    ..SavedDatabases::default()
                },
                false,
            ),
            settings => (settings?, true),
        };
        Ok(Destination { client, databases: client.databases()?, settings, is_admin })
    }

    /// Returns whether nobody uses the cluster yet. `source` is the ID of the one that was backed up.
    pub fn is_new(&self, source: Option<&str>) -> bool {
        let view = self.client.cached_view();
        let is_empty =
            view.databases.is_empty() && self.databases.iter().all(|database| database.keys == Some(0));
        self.is_admin && (view.awaits_restore || is_empty && source != Some(&view.cluster))
    }

    /// Gives a new cluster the `saved` settings, lists the tokens that this enables, and waits for the moves.
    pub fn restore_settings(&mut self, saved: &SavedDatabases) -> Result<()> {
        if saved.settings.is_empty() && saved.cluster.is_none() {
            return Ok(());
        }
        self.settings = self.client.restore_databases(saved)?;
        for (&number, old) in &saved.settings {
            let new = self.settings.of(number);
            let label = old.name.clone().unwrap_or_else(|| number.to_string());
            for token in saved.tokens.iter().filter(|token| token.database == number) {
                if self.settings.tokens.contains(token) {
                    output::eprint_line(format!("enabled token {} of database {label}", token.name));
                }
            }
            if old.pinned_to.is_some() && new.pinned_to.is_none() {
                output::eprint_line(format!(
                    "database {label} is no longer pinned, because its group does not exist"
                ));
            }
            // The keys matter more than their place.
            if let Err(error) = wait_until_settled(self.client, number) {
                output::eprint_line(format!("warning: {error}"));
            }
        }
        Ok(())
    }

    /// Returns how messages refer to a database.
    pub fn label(&self, number: u8) -> String {
        self.settings.of(number).name.unwrap_or_else(|| number.to_string())
    }

    /// Returns false if the `databases` are known to have no keys and no libraries.
    pub fn may_have_data(&self, databases: Databases) -> Result<bool> {
        let mut listed = self.databases.iter().filter(|status| databases.contains(status.number));
        // Another token may be able to write keys that it cannot count.
        if !self.is_admin || listed.any(|status| status.keys != Some(0)) {
            return Ok(true);
        }
        Ok(!self.owners_of_libraries(databases)?.is_empty())
    }

    /// Returns the owners that have libraries among `databases`. All databases together also have those of the cluster.
    pub fn owners_of_libraries(&self, databases: Databases) -> Result<Vec<LibraryOwner>> {
        let candidates: Vec<Option<u8>> = if databases == Databases::ALL {
            self.databases.iter().map(|status| Some(status.number)).chain([None]).collect()
        } else {
            databases.iter().map(Some).collect()
        };
        let mut owners = Vec::new();
        for owner in candidates.into_iter().map(LibraryOwner::from) {
            if !libraries::read(self.client, owner)?.libraries.is_empty() {
                owners.push(owner);
            }
        }
        Ok(owners)
    }

    /// Returns a concern for each of the `databases` in which keys would reach another application. `source`
    /// has the settings that they had. It is `None` if the operator has chosen the database, so that only
    /// eviction is a concern.
    pub fn find_mismatches(
        &self,
        databases: impl Iterator<Item = u8>,
        source: Option<&SavedDatabases>,
    ) -> Vec<String> {
        let mut concerns = Vec::new();
        for number in databases {
            if let Some(source) = source {
                concerns.extend(find_mismatch(number, source, &self.settings));
            } else if self.settings.of(number).policy.evict.is_on() {
                let label = self.label(number);
                concerns.push(format!("database {label} evicts, so any of these keys may be deleted"));
            }
        }
        concerns
    }

    /// Warns of the limits that these bytes may exceed, and fails if one of their databases is being dropped. `overlap`
    /// has the keys that they replace, if those have been looked up.
    pub fn check_sizes(
        &self,
        sizes: &BTreeMap<u8, u64>,
        overlap: Option<&Overlap>,
        operator: &Operator,
    ) -> Result<()> {
        for (&number, &bytes) in sizes {
            if self.settings.of(number).policy.dropping {
                return Err(Error::new(ErrorCode::Conflict, format!("database {number} is being dropped"))
                    .hint(format!("`catstore database drop {number}` waits for that")));
            }
            let kept = self.bytes_kept(number, overlap.map_or(0, |overlap| overlap.keys_in(number)));
            let mut excess = check_limit(number, bytes.saturating_add(kept), &self.settings);
            if overlap.is_none() && kept > 0 {
                excess = excess.map(|warning| format!("if none of these keys exists yet, {warning}"));
            }
            operator.warn(excess.as_slice());
        }
        Ok(())
    }

    /// Returns a concern if the groups of the `databases` are known to have no room for `bytes`.
    pub fn check_room(&self, databases: impl Iterator<Item = u8>, bytes: u64) -> Option<String> {
        if bytes < NEGLIGIBLE_BYTES {
            return None;
        }
        let view = self.client.cached_view();
        let groups: BTreeSet<u32> = databases.flat_map(|number| view.slots.owners_of(number)).collect();
        let status = self.client.master_statuses(&view.masters).into_iter().flatten().next()?;
        let mut room = 0u64;
        for group in groups {
            let reports = status.workers.iter().filter_map(|worker| worker.live_report());
            let members = reports.filter(|report| report.group == group);
            let rooms =
                members.filter_map(|report| Some(report.free_bytes?.saturating_sub(report.reserve_bytes)));
            room = room.saturating_add(rooms.min()?);
        }
        (bytes > room).then(|| {
            format!(
                "the keys take {}, but the disks are full after {}, and then reject all new data",
                format_bytes(bytes),
                format_bytes(room)
            )
        })
    }

    /// Estimates the size of a database without `replaced` of its keys.
    fn bytes_kept(&self, number: u8, replaced: u64) -> u64 {
        let database = self.databases.iter().find(|database| database.number == number);
        let Some((bytes, keys)) = database.and_then(|database| database.bytes.zip(database.keys)) else {
            return 0;
        };
        bytes.saturating_sub(bytes.div_ceil(keys.max(1)).saturating_mul(replaced))
    }

    pub fn are_empty(&self, databases: Databases) -> bool {
        self.databases
            .iter()
            .all(|database| !databases.contains(database.number) || database.keys.unwrap_or(0) == 0)
    }

    pub fn is_spread(&self) -> bool {
        self.client.cached_view().slots.owners_of(0).len() > 1
    }

    /// Gathers database 0 and keeps it in one group, unless the operator has chosen to spread it.
    pub fn make_whole(&self) -> Result<()> {
        let layout = self.settings.of(0).policy.layout;
        let was_spread = self.is_spread();
        if layout == Layout::Spread || layout == Layout::Whole && !was_spread {
            return Ok(());
        }
        let change = DatabaseChange { layout: Some(Layout::Whole), ..DatabaseChange::default() };
        match self.client.set_database(0, &change) {
            Ok(_) => {}
            // In one group, the first transaction of an application has the same effect.
            Err(error) if !was_spread && (!self.is_admin || error.is_transient()) => return Ok(()),
            Err(error) => {
                return Err(error.context("cannot gather database 0").hint(
                    "as an admin, run `catstore database set 0` with --whole or --spread; or use --db 0 \
                     --into-db DATABASE",
                ));
            }
        }
        output::eprint_if_terminal(
            "keeping database 0 in one group; `catstore database set 0 --spread` undoes that",
        );
        wait_until_settled(self.client, 0)?;
        self.client.cluster().map(drop)
    }

    /// Moves the empty `databases` into one group, and keeps them there while `lock` runs. A pin of the
    /// operator is kept. If this process dies, the masters remove its pins.
    pub fn gather(&self, databases: Databases, lock: &mut dyn FnMut() -> Result<()>) -> Result<()> {
        let view = self.client.cluster()?;
        let pinned = databases.iter().find_map(|number| self.settings.of(number).pinned_to);
        // The databases from 1 to 15 are usually together already.
        let first = databases.iter().find(|number| *number > 0).unwrap_or(0);
        let group = pinned.or(view.slots.owners_of(first).pop_first());
        let must_move = |number: &u8| {
            let settings = self.settings.of(*number);
            let is_free = (settings.pinned_to.is_none() || settings.temporary_pin)
                && settings.policy.layout != Layout::Spread
                && settings.policy.parent.is_none();
            is_free && !view.slots.owners_of(*number).into_iter().eq(group)
        };
        let moving: Vec<u8> = databases.iter().filter(must_move).collect();
        let pin = |group: Option<u32>| -> Result<()> {
            for &number in &moving {
                let layout = (number == 0).then_some(Layout::Whole);
                self.client.set_database(
                    number,
                    &DatabaseChange {
                        pinned_to: Some(group),
                        temporary_pin: true,
                        layout,
                        ..DatabaseChange::default()
                    },
                )?;
            }
            Ok(())
        };
        let mut move_and_lock = || {
            pin(group)?;
            for &number in &moving {
                wait_until_settled(self.client, number)?;
            }
            lock()
        };
        let locked = move_and_lock();
        // This also calls off the moves that have not begun.
        let _ = pin(None);
        locked
    }
}
