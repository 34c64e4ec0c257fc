//! What an operator has to do about a damaged data directory. That depends on the role of the node, which the store
//! does not know.

use super::config::{Mode, NodeOptions};
use crate::encoding::text::shell_quote;
use crate::error::{Error, ErrorCode};

/// Returns the remedy for a node that has to stop. `index` is its index in its role, if that is known.
pub(super) fn remedy(options: &NodeOptions, index: Option<u32>) -> String {
    let data = shell_quote(&options.data.display().to_string());
    let index = index.map_or("IDX".to_owned(), |index| index.to_string());
    let rest = match options.mode() {
        Mode::Server if options.peers.len() > 1 => {
            "start this server again with the same command, and it copies the data of its peers; `catstore status \
             --wait` returns once it has"
                .to_owned()
        }
        Mode::Server => "start this server again with --await-restore, and run `catstore restore BACKUP`; if it has a \
                         clone, `catstore promote` makes that take over instead"
            .to_owned(),
        Mode::Worker => format!(
            "start a successor with `catstore worker PORT --master MASTER --replace {index}`; if its group has no \
             other member, `catstore status` shows how to restore it from a backup"
        ),
        Mode::Master => format!(
            "start a successor with `catstore master PORT --join MASTERS --replace {index}`, or with `catstore master \
             PORT --recover WORKERS` if there is no other master"
        ),
    };
    format!("move {data} away, but keep it; then {rest}")
}

/// Returns what the server at `address` tells the clients of its master, which `cause` has stopped, while its worker
/// serves. The server replaces it by itself if it `has_other_masters`.
pub(super) fn stopped_master(cause: &Error, address: &str, has_other_masters: bool) -> Error {
    let promote = format!("`catstore promote {address} --accept-data-loss --master {address}`");
    let remedy = if has_other_masters {
        format!(
            "it is replaced once the other masters have a leader; if a majority has lost its data, run {promote}"
        )
    } else {
        format!("run {promote}, which rebuilds it from the worker and loses no key")
    };
    Error::new(ErrorCode::Starting, "the master of this server has stopped")
        .cause(Error::new(cause.code(), cause.detail()))
        .hint(remedy)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::shared::{says_only_starting, starting_error};

    #[test]
    fn wait_of_the_worker_does_not_hide_the_damage_of_the_master() {
        let damage = Error::new(ErrorCode::Corrupt, "a file is corrupt");
        assert!(!says_only_starting(&stopped_master(&damage, "alpha:3000", false)));
        assert!(says_only_starting(&starting_error()));
    }
}
