//! The terminal output of `oarlock members list`. `oarlock status` shows roles in the same way.

use oarlock_client::wire::Member;
use serde::Serialize;

use super::member_health::MemberHealth;
use crate::cli::output::screen::{Screen, Style};
use crate::cli::output::table::{Cell, Fit, Table, plain};

/// The result of `oarlock members list`.
#[derive(Serialize)]
pub(super) struct MemberList {
    pub(super) leader_id: Option<u64>,
    pub(super) members: Vec<Member>,
    /// The members that the responding node, usually the leader, cannot reach.
    pub(super) silent: Vec<u64>,
    /// The judgement of each member, in the order of `members`.
    pub(super) health: Vec<MemberHealth>,
}

/// Renders the members as a table for a terminal.
pub(super) fn draw(list: &MemberList, screen: &Screen) -> String {
    let rows = list.members.iter().zip(&list.health).map(|(member, health)| {
        let lag = match (&health.detail, member.lag_entries) {
            (Some(mark), _) => (Style::Alarm, mark.clone()),
            // Only the leader knows the lag.
            (None, None) => plain("-"),
            (None, Some(0)) => plain("0"),
            (None, Some(entries)) => (Style::Warning, entries.to_string()),
        };
        [
            plain(member.id.to_string()),
            role(member, list.leader_id),
            plain(&member.api_address),
            plain(&member.peer_address),
            lag,
        ]
    });

    let columns = [
        ("ID", Fit::Whole),
        ("ROLE", Fit::Whole),
        ("API", Fit::Name),
        ("PEERS", Fit::Name),
        ("BEHIND", Fit::Lines(usize::MAX)),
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
