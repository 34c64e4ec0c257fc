//! Managing databases and their tokens. Apart from listing the databases, this requires the admin role.

use crate::Client;
use crate::api::{
    DatabaseChange, DatabaseDeclaration, DatabaseList, DatabaseProgress, DatabaseStatus, IssuedToken,
    NewDatabase, NewToken, TokenList, TokenSecret,
};
use crate::backoff::Backoff;
use crate::error::{Error, ErrorCode, Result};
use crate::http::{NodeRequest, NodeResponse, encode_json};
use crate::kv::percent_encode;
use crate::routes::Target;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use ureq::http::Method;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The reply to a request for a token.
#[derive(Deserialize)]
#[serde(untagged)]
enum TokenReply {
    Issued(IssuedToken),
    Pending(Box<DatabaseProgress>),
}

#[doc(hidden)]
impl Client {
    /// Returns the databases that are in use and that the token may read completely, sorted by number.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Unreachable`] if no node responds.
    pub fn databases(&self) -> Result<Vec<DatabaseStatus>> {
        let request = NodeRequest::idempotent(Method::GET, "/databases");
        let list: DatabaseList = self.execute(Target::Any, &request, NodeResponse::json)?;
        Ok(list.databases)
    }

    /// Describes the database with this name or number.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::NotFound`] for an unknown name, and [`ErrorCode::NoQuorum`] if the masters have no leader.
    pub fn describe_database(&self, database: &str) -> Result<DatabaseProgress> {
        let path = format!("/databases/{}", percent_encode(database.as_bytes()));
        self.ask_masters(&NodeRequest::idempotent(Method::GET, path))
    }

    /// Gives an empty database a name, settings and a token called `default`. Returns once its policy is in effect.
    ///
    /// # Errors
    ///
    /// As for [`Client::set_database`]. It is also a conflict if no number is free.
    pub fn create_database(&self, database: &NewDatabase) -> Result<IssuedToken> {
        crate::api::check_name(&database.name)?;
        let secret = database.secret.clone().map_or_else(TokenSecret::random, Ok)?;
        self.issue_token("/databases", &NewDatabase { secret: Some(secret), ..database.clone() })
    }

    /// Creates a sub-database such as `shop/1`, which the tokens of `shop` reach as number 1. Returns once
    /// its policy is in effect.
    ///
    /// # Errors
    ///
    /// As for [`Client::create_database`].
    pub fn create_sub_database(&self, database: &NewDatabase) -> Result<DatabaseProgress> {
        if crate::api::split_sub_database(&database.name).is_none() {
            return Err(Error::new(
                ErrorCode::Usage,
                "the name of a sub-database has a number, as in shop/1",
            ));
        }
        self.wait_for_policy(self.change_database(
            Method::POST,
            "/databases",
            Some(&encode_json(database)?),
        )?)
    }

    /// Creates the database `name` or updates it, so that it is as declared. Returns once its policy is in effect.
    ///
    /// # Errors
    ///
    /// As for [`Client::create_database`], and [`ErrorCode::Starting`] while the cluster awaits a restore.
    pub fn apply_database(&self, name: &str, declaration: &DatabaseDeclaration) -> Result<DatabaseProgress> {
        let path = format!("/databases/{}", percent_encode(name.as_bytes()));
        self.wait_for_policy(self.change_database(Method::PUT, &path, Some(&encode_json(declaration)?))?)
    }

    /// Changes the settings of a database. Returns once its policy is in effect, even if it is still moving.
    ///
    /// # Errors
    ///
    /// - [`ErrorCode::BadRequest`] if the settings would be invalid.
    /// - [`ErrorCode::Conflict`] if the name is taken, the group cannot take the database, or the revision differs.
    /// - [`ErrorCode::NoQuorum`] if the masters have no leader.
    /// - [`ErrorCode::UnknownOutcome`] if the change is still pending after the timeout.
    pub fn set_database(&self, number: u8, change: &DatabaseChange) -> Result<DatabaseProgress> {
        let path = format!("/databases/{number}");
        self.wait_for_policy(self.change_database(Method::PATCH, &path, Some(&encode_json(change)?))?)
    }

    /// Revokes the tokens of a database that still has `revision`, and starts to delete its keys. The cluster frees the
    /// name and the number when that is done, and the database is no longer
    /// [dropping](crate::api::DatabasePolicy::dropping).
    ///
    /// # Errors
    ///
    /// As for [`Client::set_database`].
    pub fn drop_database(&self, number: u8, revision: (u64, u64)) -> Result<DatabaseProgress> {
        let path = format!("/databases/{number}?revision={},{}", revision.0, revision.1);
        self.wait_for_policy(self.change_database(Method::DELETE, &path, None)?)
    }

    /// Returns the tokens of a database, with their last uses.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::NoQuorum`] if the masters have no leader.
    pub fn tokens(&self, number: u8) -> Result<TokenList> {
        self.ask_masters(&NodeRequest::idempotent(Method::GET, format!("/tokens/{number}")))
    }

    /// Adds a token to a database.
    ///
    /// # Errors
    ///
    /// As for [`Client::set_database`]. It is also a conflict if there are too many tokens.
    pub fn create_token(&self, number: u8, token: &NewToken) -> Result<IssuedToken> {
        let secret = token.secret.clone().map_or_else(TokenSecret::random, Ok)?;
        self.issue_token(&format!("/tokens/{number}"), &NewToken { secret: Some(secret), ..token.clone() })
    }

    /// Revokes a token. Returns the addresses of the nodes that may accept it until they hear from a master.
    ///
    /// # Errors
    ///
    /// - [`ErrorCode::NotFound`] if there is no such token, perhaps because of an attempt whose reply was lost.
    /// - [`ErrorCode::NoQuorum`] if the masters have no leader.
    pub fn revoke_token(&self, number: u8, name: &str) -> Result<Vec<String>> {
        let path = format!("/tokens/{number}/{}", percent_encode(name.as_bytes()));
        let progress: DatabaseProgress = self.change_database(Method::DELETE, &path, None)?;
        Ok(self.ask_again(number, progress.unconfirmed))
    }

    /// Like [`Client::describe_database`], after a short wait for every node to learn where the database is, and its
    /// settings. The result names the nodes that have not confirmed that.
    ///
    /// # Errors
    ///
    /// As for [`Client::describe_database`].
    pub fn await_database(&self, number: u8) -> Result<DatabaseProgress> {
        self.ask_masters(&NodeRequest::idempotent(Method::GET, format!("/databases/{number}?wait=true")))
    }

    /// Returns the settings and the hashed tokens of all databases, for a backup. Their format is not a
    /// stable interface.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Unreachable`] if no node responds.
    pub fn save_databases<T: DeserializeOwned>(&self) -> Result<T> {
        self.execute(
            Target::Any,
            &NodeRequest::idempotent(Method::GET, "/admin/databases"),
            NodeResponse::json,
        )
    }

    /// Gives the databases without settings those from [`Client::save_databases`]. Returns the result in the
    /// same format.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::Conflict`] if they are invalid, and [`ErrorCode::NoQuorum`] if the masters have no leader.
    pub fn restore_databases<T: Serialize + DeserializeOwned>(&self, saved: &T) -> Result<T> {
        self.change_database(Method::POST, "/admin/databases", Some(&encode_json(saved)?))
    }

    /// Sends a change that is safe to repeat.
    fn change_database<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        json: Option<&[u8]>,
    ) -> Result<T> {
        let mut request = NodeRequest::write(
            method,
            path,
            &[ErrorCode::NotFound, ErrorCode::Conflict, ErrorCode::BadRequest],
        );
        request.is_idempotent = true;
        if let Some(json) = json {
            request = request.body("application/json", json);
        }
        self.ask_masters(&request)
    }

    fn issue_token(&self, path: &str, body: &impl Serialize) -> Result<IssuedToken> {
        let json = encode_json(body)?;
        loop {
            let progress = match self.change_database(Method::POST, path, Some(&json))? {
                TokenReply::Issued(issued) => {
                    let unconfirmed = self.ask_again(issued.number, issued.unconfirmed);
                    return Ok(IssuedToken { unconfirmed, ..issued });
                }
                TokenReply::Pending(progress) => *progress,
            };
            let label = progress.database.label();
            self.wait_for_policy(progress).map_err(|error: Error| {
                error.hint(format!(
                    "once it is available, get a URL with `catstore database token {label} --name NAME`"
                ))
            })?;
        }
    }

    /// Returns those of the `unconfirmed` nodes that do not confirm at a second attempt either. One master
    /// that hangs can delay the heartbeats of all nodes for longer than a request waits.
    fn ask_again(&self, number: u8, mut unconfirmed: Vec<String>) -> Vec<String> {
        if !unconfirmed.is_empty()
            && let Ok(progress) = self.await_database(number)
        {
            unconfirmed.retain(|address| progress.unconfirmed.contains(address));
        }
        unconfirmed
    }

    fn wait_for_policy(&self, mut progress: DatabaseProgress) -> Result<DatabaseProgress> {
        let mut backoff = Backoff::up_to(POLL_INTERVAL).within(self.timeout / 2);
        while !progress.pending_groups.is_empty() && backoff.sleep() {
            // The change is saved, so the error of a poll must not pass for its outcome.
            if let Ok(current) = self.describe_database(&progress.database.number.to_string()) {
                progress = DatabaseProgress { unconfirmed: progress.unconfirmed, ..current };
            }
        }
        progress.check_applied()?;
        progress.unconfirmed = self.ask_again(progress.database.number, progress.unconfirmed);
        Ok(progress)
    }
}
