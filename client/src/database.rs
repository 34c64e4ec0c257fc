//! Clients for the Redis databases 1 to 254.
//!
//! Requests carry keys in their [stored form](crate::api::slots::stored_key), which also determines their slot.

use crate::api::slots::{DATABASE_COUNT, database_prefix};
use crate::api::{BatchBody, BatchOp, JsonBytes, sub_databases};
use crate::error::{Error, ErrorCode, Result};
use crate::{Client, MAX_KEY_LEN};
use std::borrow::Cow;

impl Client {
    /// Returns a client whose keys and prefixes are those of the Redis database `number`. A new client uses
    /// the database of its token, or else database 0. The number is that in the cluster; see [`Client::find_database`].
    ///
    /// The two clients share their connections and the topology, and no request is sent.
    ///
    /// Each of the databases 1 to 254 lives in one slot, so a [batch](Client::batch) there needs no hash tag.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::Usage`] unless `number` is 0 to 254.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// let sessions = catstore_client::Client::connect("localhost:3000")?.database(1)?;
    /// sessions.put("session/42", "alice")?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn database(&self, number: u8) -> Result<Client> {
        if !(..DATABASE_COUNT).contains(&number) {
            return Err(Error::new(ErrorCode::Usage, "the database must be 0 to 254"));
        }
        Ok(Client {
            agent: self.agent.clone(),
            token: self.token.clone(),
            seeds: self.seeds.clone(),
            uses_only_seeds: self.uses_only_seeds,
            timeout: self.timeout,
            on_retry: self.on_retry.clone(),
            routes: self.routes.clone(),
            sessions: self.sessions.clone(),
            database_prefix: database_prefix(number),
        })
    }

    /// Returns the number for [`Client::database`] of the database with this name or number. To the token of
    /// `shop`, the text `0` means `shop`, and `1` means `shop/1`. No request is sent.
    ///
    /// # Errors
    ///
    /// [`ErrorCode::BadRequest`] if there is no such database.
    pub fn find_database(&self, text: &str) -> Result<u8> {
        let view = self.cached_view();
        let (Some(own), Ok(wanted)) = (view.token_database, text.parse::<u8>()) else {
            return view.find_database(text);
        };
        let mut numbers = sub_databases(&view.databases, own).chain([(own, 0)]);
        let found = numbers.find(|(_, number)| *number == wanted).map(|(database, _)| database);
        found.ok_or_else(|| Error::new(ErrorCode::BadRequest, format!("the token has no database {wanted}")))
    }

    /// Returns the number of the database that this client uses.
    pub fn database_number(&self) -> u8 {
        self.database_prefix.last().copied().unwrap_or(0)
    }

    /// Returns the stored form of a prefix, or of a bound of a scan.
    pub(crate) fn stored_prefix(&self, prefix: &[u8]) -> Vec<u8> {
        [&self.database_prefix, prefix].concat()
    }

    /// Returns the stored form of a key. Checking its length cannot be left to the server, because an empty key
    /// would address a different route.
    pub(crate) fn stored_key(&self, name: &[u8]) -> Result<Vec<u8>> {
        let code = match name.len() {
            0 => ErrorCode::KeyEmpty,
            length if length > MAX_KEY_LEN => ErrorCode::KeyTooLong,
            _ => return Ok(self.stored_prefix(name)),
        };
        Err(Error::new(code, format!("the key is {} bytes long", name.len()))
            .hint(format!("keys must be 1 to {MAX_KEY_LEN} bytes long")))
    }

    /// Returns `body` with its keys in their stored form.
    pub(crate) fn stored_batch<'a>(&self, body: &'a BatchBody) -> Result<Cow<'a, BatchBody>> {
        let mut body = Cow::Borrowed(body);
        if !self.database_prefix.is_empty() {
            for op in &mut body.to_mut().ops {
                let (BatchOp::Put { key, .. } | BatchOp::Delete { key } | BatchOp::Check { key, .. }) = op;
                key.0 = self.stored_key(&key.0)?;
            }
        }
        Ok(body)
    }

    /// Returns the name within this client's database of a key that a node sent.
    pub(crate) fn key_name(&self, mut stored: JsonBytes) -> JsonBytes {
        if stored.0.starts_with(&self.database_prefix) {
            stored.0.drain(..self.database_prefix.len());
        }
        stored
    }
}
