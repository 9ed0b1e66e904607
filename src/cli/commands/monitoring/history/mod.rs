//! `oarlock history`: shows the past grants, freezes and waits of a lock or prefix.

mod failure;
mod selection;
mod since;
mod table;
mod timeline;
mod waits;

use std::fmt::Write as _;
use std::io::{self, IsTerminal as _};
use std::slice;
use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use oarlock_client::wire::{History, Metadata, PastGrant, who};

use self::selection::{Selection, suggest_prefix};
use self::table::{Entries, RowFormat};
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::flags::parsers::freeze_scope;
use crate::cli::output::escape::escape_line;
use crate::cli::output::owners;
use crate::cli::output::screen::Screen;
use crate::cli::output::time_format::{Clock, compact};
use crate::cli::{CliError, note};

/// The range of the timeline without `--since`.
const TIMELINE_RANGE: Duration = Duration::from_hours(6);

/// Show who held a lock, who gave up waiting, and what was in the way
///
/// The table has grants, overrides and freezes, and the waiters that left without a grant. In a
/// pipe, the table of one lock has only its grants, unless you pass --since.
///
/// Example: oarlock history deploy/prod
///
/// Example: oarlock history deploy/ --since yesterday
///
/// Example: oarlock history deploy/ --timeline
#[derive(Debug, Args)]
pub(crate) struct HistoryArgs {
    /// Name of the lock, a prefix that ends in a slash, or / for all locks
    #[arg(required_unless_present = "token", conflicts_with = "token", value_parser = freeze_scope)]
    name: Option<String>,
    /// Omit what ended earlier: a duration such as 12h, or a time such as 18:00, yesterday or
    /// "2026-12-24 18:00". The timeline defaults to 6h
    #[arg(long, visible_alias = "last", value_name = "TIME", conflicts_with = "token", value_parser = since::parse)]
    since: Option<Timestamp>,
    /// Draw holders, waiters and freezes on a timeline
    #[arg(long, conflicts_with_all = ["token", "limit", "before"])]
    timeline: bool,
    /// Show the grant with this fencing token, of any lock
    #[arg(long)]
    token: Option<u64>,
    /// Show at most N grants, and as many waits and freezes
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
    /// Show the next page of one lock: the grants before this fencing token
    #[arg(long, value_name = "TOKEN", conflicts_with = "token")]
    before: Option<u64>,
}

/// Shows the history of a lock or prefix, as a table or a timeline, or the grant of one fencing token.
pub(crate) async fn history(globals: &GlobalArgs, args: HistoryArgs) -> Result<(), CliError> {
    // A fencing token identifies one grant in the whole cluster, so it needs no lock name.
    let client = globals.client();
    if let Some(token) = args.token {
        let grant = client.grant_of_token(token).await?;
        globals.show(&grant, |grant| {
            format!("{}\n{}", grant.lock, format_grants(slice::from_ref(grant)))
        });
        return Ok(());
    }

    let Some(name) = &args.name else { return Err(CliError::usage("specify a lock or --token")) };
    if args.timeline {
        let range = args.since.map(|since| since.duration_until(Timestamp::now()).unsigned_abs());
        return timeline::show(globals, name, range.unwrap_or(TIMELINE_RANGE)).await;
    }

    let selection = Selection { name, since: args.since, limit: args.limit };
    if selection.is_prefix() {
        if args.before.is_some() {
            return Err(CliError::usage("--before requires the name of one lock"));
        }
        if globals.is_json() {
            globals.show(&selection.recent(&client).await?, |_| String::new());
        } else {
            print_table(globals, &selection, &selection.entries(&client, None).await?);
        }
        return Ok(());
    }

    let page = selection.page(&client, args.before).await?;
    let is_empty = page.grants.is_empty() && page.waits.is_empty() && args.before.is_none();
    if globals.is_json() || (globals.screen().is_none() && args.since.is_none()) {
        print_for_scripts(globals, &page);
    } else if args.before.is_some() {
        // The first page has shown the waits and freezes.
        let remarks = Vec::from_iter(page.next.map(|next| format!("more: --before {next}")));
        let entries = Entries { grants: page.grants, remarks, ..Entries::default() };
        print_table(globals, &selection, &entries);
    } else {
        print_table(globals, &selection, &selection.entries(&client, Some(page)).await?);
    }

    if is_empty && !globals.is_json() {
        suggest_prefix(&client, name).await;
    }
    Ok(())
}

fn print_table(globals: &GlobalArgs, selection: &Selection<'_>, entries: &Entries) {
    let format = RowFormat {
        clock: Clock::local(),
        display_name: &|owner: &str, metadata: &Metadata| globals.display_name(owner, metadata),
        shows_locks: selection.is_prefix(),
    };
    let screen = globals.screen().unwrap_or(Screen::PIPE);
    Screen::print(&table::draw(selection.name, entries, &format, &screen));
}

fn print_for_scripts(globals: &GlobalArgs, page: &History) {
    globals.show(page, format_page);

    // The hint is for a person who pipes the table, and must not fill the log of a script.
    let has_reason = page.grants.iter().any(|grant| grant.metadata.contains_key("reason"));
    if (has_reason || !page.waits.is_empty()) && !globals.is_json() && io::stderr().is_terminal() {
        note("oarlock: in a pipe, the table omits reasons and waits; use -o json or --since");
    }
}

fn format_page(page: &History) -> String {
    if page.grants.is_empty() {
        return format!("no history for {}\n", page.lock);
    }

    let mut text = format_grants(&page.grants);
    if let Some(next) = page.next {
        let _ = writeln!(text, "more: --before {next}");
    }
    text
}

/// Formats the plain text table that scripts parse. It keeps the columns of the first release, so
/// only the table for a terminal has columns for the build number and for the reason given at
/// acquisition. If the holder authenticated with a JWT, its verified subject and run end the line.
fn format_grants(grants: &[PastGrant]) -> String {
    let mut text = format_row(["TOKEN", "OWNER", "SINCE", "HELD", "ENDED"]);
    for grant in grants {
        let mut last_column = failure::describe_end(grant);
        if let Some(reason) = failure::end_reason(grant) {
            let _ = write!(last_column, ": {reason}");
        }
        let workload = owners::workload(&grant.metadata);
        if !workload.is_empty() {
            let _ = write!(last_column, "  ({workload})");
        }

        text += &format_row([
            &grant.token.to_string(),
            &who(&grant.owner, &grant.metadata),
            &grant.since,
            &compact(grant.held_ms),
            &last_column,
        ]);
    }
    text
}

fn format_row([token, owner, since, held, ended]: [&str; 5]) -> String {
    let line = format!("{token:>10}  {owner:<24} {since:<26} {held:<14} {ended}");
    format!("{}\n", escape_line(&line))
}
