//! What the leader of the masters does for requests about databases.

use super::Master;
use super::requests::{LeadingMaster, simulate};
use crate::api::slots::database_slots;
use crate::api::{DatabaseChange, DatabaseProgress, DatabaseStatus};
use crate::clock::Instant;
use crate::cluster::topology::{DatabaseCommand, TopologyCommand, check_settings};
use crate::cluster::{planning, provisioning};
use crate::error::Result;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Serves one request.
pub struct DatabaseAdmin<'a> {
    pub master: &'a Master,
    leader: LeadingMaster<'a>,
}

impl<'a> DatabaseAdmin<'a> {
    /// Fails with `NotLeader` or `NoQuorum` unless `master` is the leader.
    pub fn new(master: &'a Master, deadline: Instant) -> Result<DatabaseAdmin<'a>> {
        Ok(DatabaseAdmin { master, leader: LeadingMaster::new(master, deadline)? })
    }

    /// See [`provisioning::free_numbers`].
    pub fn free_numbers(&self, group: Option<u32>) -> Vec<u8> {
        provisioning::free_numbers(&self.master.topology(), &self.master.group_reports(), group)
    }

    /// Fails if the `change` that `command` makes is invalid, or asks for a move that cannot happen.
    pub fn check(&self, number: u8, change: &DatabaseChange, command: &DatabaseCommand) -> Result<()> {
        let topology = self.master.topology();
        let settings = change.applied_to(topology.settings_of(number));
        check_settings(number, &settings)?;
        simulate(&topology, &TopologyCommand::Database(command.clone()))?;
        if change.places()
            && let Err(error) =
                planning::check_placement(&topology, &self.master.group_reports(), number, &settings)
        {
            // A group that has not reported yet is not necessarily down.
            self.master.check_warmed_up()?;
            return Err(error);
        }
        Ok(())
    }

    pub async fn submit(&self, command: DatabaseCommand) -> Result<()> {
        self.leader.change(TopologyCommand::Database(command)).await
    }

    /// Waits until the policy of a database is in effect, or until `deadline`.
    pub async fn wait_for_policy(&self, number: u8, deadline: Instant) {
        let pending =
            || provisioning::pending_groups(&self.master.topology(), &self.master.group_reports(), number);
        while !pending().is_empty() && Instant::now() < deadline && !self.master.is_stopping() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub fn progress(&self, number: u8) -> DatabaseProgress {
        let status = self.master.status(&[]);
        let topology = self.master.topology();
        let reports = self.master.group_reports();
        let settings = topology.settings_of(number);
        let groups = Vec::from_iter(topology.slots.owners_of(number));
        let mut migrations = status.migrations;
        migrations.retain(|migration| migration.task.slots.overlaps(&database_slots(number)));
        let is_moving = provisioning::is_moving(&topology, number);
        let listed = status.databases.into_iter().find(|database| database.number == number);
        DatabaseProgress {
            database: DatabaseStatus { number, settings, groups, ..listed.unwrap_or_default() },
            pending_groups: provisioning::pending_groups(&topology, &reports, number),
            is_moving,
            obstacle: if is_moving { provisioning::obstacle(&topology, &reports, number) } else { None },
            migrations,
            unconfirmed: Vec::new(),
        }
    }
}
