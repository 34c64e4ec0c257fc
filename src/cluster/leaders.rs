//! Spreads the leaders of the groups over the hosts, because a leader does more work than its followers.
//!
//! Each leader evaluates [`better_leaders`] on the view that the masters report, so they agree on who gives
//! way. Whether a candidate is healthy enough is for the group to decide.

use crate::api::{ClusterView, MemberView};
use std::collections::BTreeMap;

/// Returns the voters of `group` that should lead it instead, best first: those whose host leads at least two groups
/// fewer than the host of its leader. Each such change makes the spread more even, so the changes come to an end.
pub fn better_leaders(view: &ClusterView, group: u32) -> Vec<u32> {
    let led = || view.groups.iter().filter_map(|group| Some((group, group.member(group.leader?)?)));
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for (_, leader) in led() {
        *counts.entry(&leader.location.host).or_default() += 1;
    }
    // Newer groups give way first, and the others count on that.
    for (other, leader) in led().rev() {
        let count =
            |member: &MemberView| counts.get(member.location.host.as_str()).copied().unwrap_or_default();
        let voters = other.members.iter().filter(|member| member.voter && member.alive == Some(true));
        let mut better: Vec<&MemberView> =
            voters.filter(|member| count(member) + 2 <= count(leader)).collect();
        better.sort_by_key(|member| count(member));
        if other.group == group {
            return better.iter().map(|member| member.index).collect();
        }
        if let Some(successor) = better.first() {
            *counts.entry(&leader.location.host).or_default() -= 1;
            *counts.entry(&successor.location.host).or_default() += 1;
        }
    }
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{GroupView, Location};

    /// Lets all groups follow the advice at once, and returns the hosts of their leaders. Each group is given
    /// by the hosts of its members, starting with the leader.
    fn spread(groups: &[&str]) -> String {
        let mut view = ClusterView::default();
        for (id, hosts) in (0..).step_by(3).zip(groups) {
            let members = (id..).zip(hosts.chars()).map(|(index, host)| MemberView {
                index,
                voter: true,
                alive: Some(true),
                location: Location { zone: None, host: host.into() },
                ..MemberView::default()
            });
            view.groups.push(GroupView::new(id, Some(id), members.collect()));
        }
        let changes = |view: &ClusterView| -> BTreeMap<u32, u32> {
            view.leaders()
                .into_keys()
                .filter_map(|id| Some((id, *better_leaders(view, id).first()?)))
                .collect()
        };
        view.set_leaders(&changes(&view));
        assert_eq!(changes(&view), BTreeMap::new(), "{groups:?} is not at rest");
        view.groups.iter().map(|group| group.preferred_member().unwrap().location.host.as_str()).collect()
    }

    #[test]
    fn leaders_change_only_to_even_out_the_hosts() {
        assert_eq!(spread(&["abc"; 3]), "acb");
        assert_eq!(spread(&["abc"; 7]), "aaacbcb");
        assert_eq!(spread(&["abc", "aaa"]), "ba");
        assert_eq!(spread(&["cab"]), "c");
        assert_eq!(spread(&["cab", "bac"]), "cb");
        assert_eq!(spread(&["aaa"; 3]), "aaa");
    }
}
