//! `oarlock list`: shows an overview on a terminal, and one line per lock on a pipe.

mod board;
mod graph;
mod live;

use std::collections::BTreeMap;
use std::fmt::Write as _;

use clap::Args;
use oarlock_client::Client;
use oarlock_client::wire::{ListedLocks, who};

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::flags::parsers;
use crate::cli::flags::warning::warn;
use crate::cli::output::escape::partial_view_note;
use crate::cli::output::rejection::DelayCause;
use crate::cli::output::screen::Screen;
use crate::cli::output::time_format::Clock;

use board::Board;

/// The largest page of an overview that a node returns.
const OVERVIEW_LOCKS_MAX: u32 = 1_000;

/// List locks with their holders, waiters and freezes
///
/// On a terminal, prints a table with contended locks first. On a pipe, prints one line per lock,
/// sorted by name, with its first holder and its queue length. A lock-delay or minimum hold time
/// follows at the end of the line. For scripts, use `--output json`.
///
/// Example: oarlock list deploy/
///
/// Example: oarlock list --watch
#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// List only locks whose names start with this prefix
    #[arg(default_value = "", hide_default_value = true, value_parser = parsers::prefix)]
    prefix: String,
    /// Refresh the list until Ctrl-C. On a pipe, print it again after each change
    #[arg(short, long)]
    watch: bool,
    /// Include free locks that store a build number or a value. Piped output always includes them
    #[arg(short, long)]
    all: bool,
    /// Show at most N locks
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
    /// Show the next page, using the cursor that the previous page printed
    #[arg(long)]
    cursor: Option<String>,
    /// Show who waits for whom
    #[arg(long, conflicts_with_all = ["cursor", "limit", "watch"])]
    graph: bool,
}

impl ListArgs {
    pub(crate) fn watched(self) -> Self {
        Self { watch: true, ..self }
    }
}

pub(crate) async fn list(globals: &GlobalArgs, list: ListArgs) -> Result<(), CliError> {
    if list.graph {
        return graph::show(globals, &list.prefix).await;
    }
    let client = globals.client();
    if list.watch {
        return live::follow(globals, &client, &list).await;
    }
    ListResult::read(globals, &client, &list).await?.print(globals);
    Ok(())
}

/// The locks that `oarlock list` fetched from the cluster, either as an overview for a terminal or
/// as a plain page. The live view fetches one for each refresh.
enum ListResult {
    Board(Box<Board>),
    /// A plain page of locks, for scripts and for nodes that do not support overviews.
    Page(ListedLocks, Delays),
}

/// The cause and the remaining milliseconds of each lock's delay, by lock name.
type Delays = BTreeMap<String, (DelayCause, u64)>;

impl ListResult {
    async fn read(
        globals: &GlobalArgs,
        client: &Client,
        list: &ListArgs,
    ) -> Result<Self, CliError> {
        if globals.screen().is_some()
            && list.cursor.is_none()
            && let Some(board) = Board::read(globals, client, list).await?
        {
            return Ok(Self::Board(Box::new(board)));
        }
        let listed = client.list_visible(&list.prefix, list.limit, list.cursor.as_deref()).await?;
        let mut delays = Delays::new();
        if !globals.is_json() && listed.page.locks.iter().any(|lock| !lock.held) {
            delays = read_delays(client, &list.prefix).await;
        }
        Ok(Self::Page(listed, delays))
    }

    fn print(&self, globals: &GlobalArgs) {
        match self {
            Self::Board(board) => {
                let drawn = globals.screen().map(|it| board.draw(&it, &Clock::local(), usize::MAX));
                Screen::print(&drawn.unwrap_or_default());
            }
            Self::Page(page, delays) => globals.show(page, |page| lines(page, delays)),
        }
    }
}

/// Reads the delays from an overview, because a listing shows a delayed lock like a free one.
async fn read_delays(client: &Client, prefix: &str) -> Delays {
    let overview = match client.overview(prefix, 0, OVERVIEW_LOCKS_MAX).await {
        Ok(overview) => overview,
        Err(error) => {
            warn(&format!("cannot check which locks are in lock-delay: {error}"));
            return Delays::new();
        }
    };
    // Locks with a queue come first, and then those with a delay.
    let may_continue = overview
        .locks
        .last()
        .is_some_and(|last| last.lock.queue_length > 0 || last.reopens_in_ms.is_some());
    if may_continue && overview.found > overview.locks.len() as u64 {
        warn("too many locks to mark all that are in lock-delay; specify a longer prefix");
    }
    let mut delays = Delays::new();
    for listed in overview.locks {
        if let (false, Some(left_ms)) = (listed.lock.held, listed.reopens_in_ms) {
            let cause = if listed.in_shortest_hold {
                DelayCause::MinimumHold
            } else {
                DelayCause::LockDelay
            };
            delays.insert(listed.lock.lock, (cause, left_ms));
        }
    }
    delays
}

/// Formats the plain text output. Scripts parse it, so a delay follows after the last column.
fn lines(ListedLocks { page, only, .. }: &ListedLocks, delays: &Delays) -> String {
    let mut text = String::new();
    for lock in &page.locks {
        let owner = lock.holders.first().map_or("-".into(), |it| who(&it.owner, &it.metadata));
        let _ = write!(text, "{:<40} {:<24} {} waiting", lock.lock, owner, lock.queue_length);
        if let (false, Some((cause, left_ms))) = (lock.held, delays.get(&lock.lock)) {
            let _ = write!(text, "  {}", cause.describe(*left_ms));
        }
        text.push('\n');
    }
    if let Some(cursor) = &page.cursor {
        let _ = writeln!(text, "more: --cursor '{cursor}'");
    }
    let text = if text.is_empty() { "no locks\n".to_owned() } else { text };
    text + &partial_view_note(only)
}
