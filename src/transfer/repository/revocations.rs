//! Finds the tokens that were revoked after the moment of a restore. No I/O.
//!
//! A token is revoked if a record lacks it while its database lives on. The tokens that went with a dropped
//! database are not, because undoing that drop is a reason to restore.

use crate::cluster::topology::{DatabaseToken, SavedDatabases};

/// Returns whether `token` is revoked at the end of `history`, which has the settings of one cluster, oldest first.
pub(super) fn is_revoked(token: &DatabaseToken, history: &[SavedDatabases]) -> bool {
    let is_valid = |saved: &SavedDatabases| {
        saved.tokens.iter().any(|other| other.hash == token.hash && (token.read_only || !other.read_only))
    };
    let Some(last) = history.iter().rposition(is_valid) else { return false };
    let generation = |saved: &SavedDatabases| saved.generations.get(&token.database).copied();
    history.get(last + 1).is_some_and(|next| {
        generation(next) == generation(&history[last]) && !next.of(token.database).policy.dropping
    })
}

/// Returns the settings that a later cluster, whose first record is `first`, had if it was restored from `source`. Its
/// operator may have revoked a token before starting its archiver.
pub(super) fn as_restored(first: &SavedDatabases, source: &SavedDatabases) -> SavedDatabases {
    let has_database =
        |token: &&DatabaseToken| first.of(token.database).name == source.of(token.database).name;
    let tokens = source.tokens.iter().filter(has_database).cloned().collect();
    SavedDatabases { tokens, ..first.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(read_only: bool) -> DatabaseToken {
        DatabaseToken { database: 1, name: "app".into(), hash: "a1".into(), read_only, is_declared: false }
    }

    /// Each letter is a record: the token can `w`rite or `r`ead, is absent (`-`), or its database was `d`ropped.
    fn history(letters: &str) -> Vec<SavedDatabases> {
        let record = |letter| SavedDatabases {
            tokens: matches!(letter, 'w' | 'r').then(|| token(letter == 'r')).into_iter().collect(),
            generations: (letter == 'd').then_some((1, 1)).into_iter().collect(),
            ..SavedDatabases::default()
        };
        letters.chars().map(record).collect()
    }

    #[test]
    fn only_a_token_that_left_a_living_database_is_revoked() {
        for letters in ["w-", "ww--", "w-d", "wr", "-w-"] {
            assert!(is_revoked(&token(false), &history(letters)), "{letters}");
        }
        for letters in ["", "w", "wd", "w-w", "--"] {
            assert!(!is_revoked(&token(false), &history(letters)), "{letters}");
        }
        assert!(!is_revoked(&token(true), &history("rw")));
    }
}
