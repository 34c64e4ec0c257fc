//! Finds the member that a command names.

use super::status;
use crate::api::{ClusterView, is_name_of, short_name};
use crate::client::Client;
use crate::error::{Error, ErrorCode, Result};

/// Returns the index of the worker that `text` identifies, by its index or by the name of its server.
///
/// # Errors
///
/// [`ErrorCode::NotFound`] if no server has that name, and [`ErrorCode::Usage`] if several have.
pub fn find(client: &Client, text: &str) -> Result<u32> {
    if let Ok(index) = text.parse() {
        return Ok(index);
    }
    let view = client.cluster()?;
    let members = view.groups.iter().flat_map(|group| &group.members);
    match members.filter(|member| is_name_of(text, &member.address)).collect::<Vec<_>>()[..] {
        [member] => Ok(member.index),
        [first, second, ..] => Err(Error::new(
            ErrorCode::Usage,
            format!("{text} may mean {} or {}", first.address, second.address),
        )),
        [] => {
            let mut former = status::fetch(client).into_iter().flat_map(|status| status.workers);
            former
                .rfind(|worker| is_name_of(text, &worker.entry.address))
                .map(|worker| worker.index)
                .ok_or_else(|| {
                    Error::new(ErrorCode::NotFound, format!("there is no server {text}"))
                        .hint("run `catstore status` to list the servers")
                })
        }
    }
}

/// Returns the name of the server that worker `index` is part of.
pub fn server_name(view: &ClusterView, index: u32) -> Option<&str> {
    let (_, member) = view.worker(index).filter(|(_, member)| member.server && !member.address.is_empty())?;
    let members = view.groups.iter().flat_map(|group| &group.members);
    Some(short_name(&member.address, members.map(|member| member.address.as_str())))
}

/// Returns how messages refer to worker `index`, such as `alpha` or `worker 1`.
pub fn label(view: &ClusterView, index: u32) -> String {
    server_name(view, index).map_or_else(|| format!("worker {index}"), str::to_owned)
}
