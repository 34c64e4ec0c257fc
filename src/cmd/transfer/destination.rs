//! Prepares a cluster for the keys of a restore or an import.

use crate::access::Databases;
use crate::api::{DatabaseChange, DatabaseStatus, Layout};
use crate::client::Client;
use crate::cluster::topology::SavedDatabases;
use crate::cmd::admin::database::wait_until_settled;
use crate::cmd::terminal::output;
use crate::error::{Error, ErrorCode, Result};
use crate::transfer::destination::{Contents, check_limit, find_mismatch};

/// A cluster that is about to receive keys.
pub struct Destination<'a> {
    client: &'a Client,
    /// Its databases before the first key.
    databases: Vec<DatabaseStatus>,
    /// Its settings. Only an administrator sees the tokens.
    settings: SavedDatabases,
    is_admin: bool,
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
        if saved.settings.is_empty() {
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

    /// Warns of the limits that `contents` may exceed, and asks before they reach another application, unless that
    /// `is_intended`. `source` has the settings that they had. Both use the numbers of this cluster.
    pub fn check(&self, contents: &Contents, source: &SavedDatabases, is_intended: bool) -> Result<()> {
        let mut has_mismatch = false;
        for (&number, &bytes) in &contents.sizes {
            if self.settings.of(number).policy.dropping {
                return Err(Error::new(ErrorCode::Conflict, format!("database {number} is being dropped"))
                    .hint(format!("`catstore database drop {number}` waits for that")));
            }
            let mismatch = find_mismatch(number, source, &self.settings);
            has_mismatch |= mismatch.is_some();
            let excess = check_limit(number, bytes.saturating_add(self.bytes_of(number)), &self.settings);
            for warning in mismatch.iter().chain(&excess) {
                output::eprint_line(format!("warning: {warning}"));
            }
            if let Some(name) = source.of(number).name
                && self.settings.of(number).name.is_none()
                && mismatch.is_none()
            {
                output::eprint_line(format!(
                    "there is no database {name} here, so its keys go into database {number}; name that with \
                     `catstore database set {number} --name {name}`"
                ));
            }
        }
        if !has_mismatch || is_intended {
            return Ok(());
        }
        output::confirm("writing to these databases", "Write them there?")
            .map_err(|error| error.hint("choose a database with --db and --into-db, or pass --yes"))
    }

    /// Like [`Destination::check`], if the operator has chosen the database with `--into-db`.
    /// Only eviction is still worth a question.
    pub fn check_chosen(&self, contents: &Contents, is_intended: bool) -> Result<()> {
        self.check(contents, &self.settings, true)?;
        for &number in contents.sizes.keys() {
            let settings = self.settings.of(number);
            if settings.policy.evict && !is_intended {
                let label = settings.name.unwrap_or_else(|| number.to_string());
                output::eprint_line(format!(
                    "warning: database {label} evicts, so any of these keys may be deleted"
                ));
                output::confirm("writing to this database", "Write them there?")?;
            }
        }
        Ok(())
    }

    fn bytes_of(&self, number: u8) -> u64 {
        self.databases
            .iter()
            .find(|database| database.number == number)
            .and_then(|database| database.bytes)
            .unwrap_or(0)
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
                    "as an admin, run `catstore database set 0` with --whole or --spread; or use --db 0 --into-db DATABASE",
                ));
            }
        }
        output::eprint_if_terminal(
            "keeping database 0 in one group; `catstore database set 0 --spread` undoes that",
        );
        wait_until_settled(self.client, 0)?;
        self.client.cluster().map(drop)
    }

    /// Moves the empty `databases` into one group, and keeps them there while `lock` runs. A pin of the operator is kept.
    /// If this process dies, the masters remove its pins.
    pub fn gather(&self, databases: Databases, lock: &mut dyn FnMut() -> Result<()>) -> Result<()> {
        let view = self.client.cluster()?;
        let pinned = databases.iter().find_map(|number| self.settings.of(number).pinned_to);
        // The databases from 1 to 15 are usually together already.
        let first = databases.iter().find(|number| *number > 0).unwrap_or(0);
        let group = pinned.or(view.slots.owners_of(first).pop_first());
        let must_move = |number: &u8| {
            let settings = self.settings.of(*number);
            let is_free = (settings.pinned_to.is_none() || settings.temporary_pin)
                && settings.policy.layout != Layout::Spread;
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
