//! The terminal output of `oarlock members list`. `oarlock status` shows roles in the same way.

use oarlock_client::wire::{Member, Members};

use crate::cli::output::screen::{Screen, Style};
use crate::cli::output::table::{Cell, Fit, Table, plain};

pub(super) fn draw(all: &Members, screen: &Screen) -> String {
    let row = |member: &Member| {
        [
            plain(member.id.to_string()),
            role(member, all.leader_id),
            plain(&member.api_address),
            plain(&member.peer_address),
            match member.lag_entries {
                None => plain("-"),
                Some(0) => plain("0"),
                Some(lag) => (Style::Warning, lag.to_string()),
            },
        ]
    };
    let columns = [
        ("ID", Fit::Whole),
        ("ROLE", Fit::Whole),
        ("API", Fit::Name),
        ("PEERS", Fit::Name),
        ("BEHIND", Fit::Whole),
    ];
    Table::new(columns, all.members.iter().map(row)).draw(screen)
}

pub(super) fn role(member: &Member, leader_id: Option<u64>) -> Cell {
    match (leader_id == Some(member.id), member.voter) {
        (true, _) => (Style::Good, "leader".to_owned()),
        (false, true) => plain("voter"),
        (false, false) => (Style::Warning, "learner".to_owned()),
    }
}
