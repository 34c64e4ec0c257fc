//! Reads and writes a cluster's libraries of functions.

use super::requests::{read_libraries, write_step};
use crate::client::Client;
use crate::cluster::topology::SavedDatabases;
use crate::error::{ErrorCode, Result};
use crate::kv::dump::load::LoadStep;
use crate::kv::libraries::{Catalog, LibraryOwner};
use crate::kv::types::function::{Edit, Update};

/// Returns the owner whose libraries correspond to those of a Redis server, if that server corresponds to
/// `database`, or to the whole cluster.
///
/// # Errors
///
/// Fails if the cluster is unavailable.
pub fn owner_for(client: &Client, database: Option<u8>) -> Result<LibraryOwner> {
    let Some(database) = database else { return Ok(LibraryOwner::Cluster) };
    let database = client.cached_view().policy(database).parent.map_or(database, |parent| parent.database);
    let has_tokens = match client.save_databases::<SavedDatabases>() {
        // Only an admin sees the tokens. A name suggests that `database create` has issued one.
        Err(error) if error.code() == ErrorCode::Forbidden => {
            client.cached_view().databases.get(&database).is_some_and(|settings| settings.name.is_some())
        }
        saved => saved?.tokens.iter().any(|token| token.database == database),
    };
    Ok(if has_tokens { LibraryOwner::Database(database) } else { LibraryOwner::Cluster })
}

/// Returns the libraries of `owner`, or none if the token may not change them.
///
/// # Errors
///
/// Fails if the cluster is unavailable.
pub fn read(client: &Client, owner: LibraryOwner) -> Result<Catalog> {
    match read_libraries(client, owner) {
        Err(error) if error.code() == ErrorCode::Forbidden => Ok(Catalog::default()),
        read => read,
    }
}

/// Names the clients that can call the libraries of `owner`.
pub(super) fn describe_callers(owner: LibraryOwner) -> String {
    match owner {
        LibraryOwner::Cluster => "clients without a database's token".to_owned(),
        LibraryOwner::Database(database) => format!("the tokens of database {database}"),
    }
}

/// Applies `edit` to the libraries of `owner`. This is safe to repeat. Returns the reason if the cluster
/// rejects it. See [`Update::import`].
///
/// # Errors
///
/// Fails if the cluster is unavailable.
pub fn apply(
    client: &Client,
    owner: LibraryOwner,
    edit: Edit,
    import: Option<u32>,
) -> Result<Option<String>> {
    match write_step(client, LoadStep::Libraries(Update { owner, edit, is_repeatable: true, import })) {
        Ok(()) => Ok(None),
        Err(error) if error.is_transient() => Err(error),
        Err(error) => Ok(Some(crate::encoding::text::sanitize(&error.summary()))),
    }
}
