//! `oarlock list`: a board for a person at a terminal, and one line for each lock on a pipe.

mod board;
mod live;

use std::fmt::Write as _;

use clap::Args;
use oarlock_client::Client;
use oarlock_client::wire::{ListedLocks, who};

use crate::cli::cluster::global_args::Target;
use crate::cli::commands::graph;
use crate::cli::output::escape::of_part;
use crate::cli::output::time_format::Clock;
use crate::cli::{Failure, print};

use board::Board;

/// Show what is frozen, who holds what and why, and who waits
///
/// A terminal shows a table, with queues first. A pipe gets one line for each lock, by name: its first holder and the
/// length of its queue.
///
/// Example: oarlock list deploy/
///
/// Example: oarlock list --watch
#[derive(Debug, Args)]
pub(crate) struct ListLocks {
    /// Show only locks whose names start with this
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// Keep the list up to date, until Ctrl-C. A pipe gets it again after each change
    #[arg(short, long)]
    watch: bool,
    /// Also show free locks, which only remember a build or a value. A pipe always gets them
    #[arg(short, long)]
    all: bool,
    /// Show at most N locks
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
    /// Go on where the previous page on a pipe ended; it printed this cursor
    #[arg(long)]
    cursor: Option<String>,
    /// Show who waits for whom
    #[arg(long, conflicts_with_all = ["cursor", "limit", "watch"])]
    graph: bool,
}

impl ListLocks {
    pub(crate) fn watched(self) -> Self {
        Self { watch: true, ..self }
    }
}

pub(crate) async fn list(target: &Target, list: ListLocks) -> Result<(), Failure> {
    if list.graph {
        return graph::show(target, &list.prefix).await;
    }
    let client = target.client();
    if list.watch {
        return live::follow(target, &client, &list).await;
    }
    Listing::read(target, &client, &list).await?.print(target);
    Ok(())
}

enum Listing {
    Board(Box<Board>),
    /// For scripts, and from a node that is too old for a board.
    Page(ListedLocks),
}

impl Listing {
    async fn read(target: &Target, client: &Client, list: &ListLocks) -> Result<Self, Failure> {
        if target.screen().is_some()
            && list.cursor.is_none()
            && let Some(board) = Board::read(target, client, list).await?
        {
            return Ok(Self::Board(Box::new(board)));
        }
        Ok(Self::Page(client.list_visible(&list.prefix, list.limit, list.cursor.as_deref()).await?))
    }

    fn print(&self, target: &Target) {
        match self {
            Self::Board(board) => {
                let drawn = target.screen().map(|it| board.draw(&it, &Clock::local(), usize::MAX));
                print(&drawn.unwrap_or_default());
            }
            Self::Page(page) => target.show(page, lines),
        }
    }
}

/// The text that scripts read.
fn lines(ListedLocks { page, only, .. }: &ListedLocks) -> String {
    let mut text = String::new();
    for lock in &page.locks {
        let owner = lock.holders.first().map_or("-".into(), |it| who(&it.owner, &it.metadata));
        let _ = writeln!(text, "{:<40} {:<24} {} waiting", lock.lock, owner, lock.queue_length);
    }
    if let Some(cursor) = &page.cursor {
        let _ = writeln!(text, "more: --cursor '{cursor}'");
    }
    let text = if text.is_empty() { "no locks\n".to_owned() } else { text };
    text + &of_part(only)
}
