//! The terminal output of `oarlock members list`. `oarlock status` shows roles in the same way.

use oarlock_client::wire::Member;
use serde::Serialize;

use crate::cli::output::screen::{Screen, Style};
use crate::cli::output::table::{Cell, Fit, Table, plain};

/// The result of `oarlock members list`.
#[derive(Serialize)]
pub(super) struct MemberList {
    pub(super) leader_id: Option<u64>,
    pub(super) members: Vec<Member>,
    /// The members that the responding node, usually the leader, cannot reach.
    pub(super) silent: Vec<u64>,
}

/// Renders the members as a table for a terminal.
pub(super) fn draw(list: &MemberList, screen: &Screen) -> String {
    let rows = list.members.iter().map(|member| {
        let lag = match member.lag_entries {
            _ if list.silent.contains(&member.id) => (Style::Alarm, "unreachable".to_owned()),
            // Only the leader knows the lag.
            None => plain("-"),
            Some(0) => plain("0"),
            Some(entries) => (Style::Warning, entries.to_string()),
        };
        [
            plain(member.id.to_string()),
            role(member, list.leader_id),
            plain(&member.api_address),
            plain(&member.peer_address),
            lag,
        ]
    });

    // On a narrow screen, the addresses are shortened in the middle (`Fit::Name`). The other
    // columns are truncated only as a last resort.
    let columns = [
        ("ID", Fit::Whole),
        ("ROLE", Fit::Whole),
        ("API", Fit::Name),
        ("PEERS", Fit::Name),
        ("BEHIND", Fit::Whole),
    ];
    Table::new(columns, rows).draw(screen)
}

pub(super) fn role(member: &Member, leader_id: Option<u64>) -> Cell {
    if leader_id == Some(member.id) {
        (Style::Good, "leader".to_owned())
    } else if member.voter {
        plain("voter")
    } else {
        (Style::Warning, "learner".to_owned())
    }
}
