//! `oarlock history`: shows the past grants of a lock.

mod failure;
mod table;
mod timeline;

use std::fmt::Write as _;
use std::io::{self, IsTerminal as _};
use std::slice;
use std::time::Duration;

use clap::Args;
use oarlock_client::wire::{History, PastGrant, who};

use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::flags::duration;
use crate::cli::flags::parsers::freeze_scope;
use crate::cli::output::escape::escape_line;
use crate::cli::output::owners;
use crate::cli::output::screen::Screen;
use crate::cli::output::time_format::compact;
use crate::cli::{CliError, note};

/// Show who held a lock, when, and how each grant ended
///
/// In a pipe, the table has no build numbers and no reasons from --reason. Use -o json for those.
///
/// Example: oarlock history deploy/prod
///
/// Example: oarlock history deploy/ --timeline
#[derive(Debug, Args)]
pub(crate) struct HistoryArgs {
    /// Name of the lock. With --timeline, also a prefix that ends in a slash, or / for all locks
    #[arg(required_unless_present = "token", conflicts_with = "token", value_parser = freeze_scope)]
    name: Option<String>,
    /// Draw holders, waiters and freezes on a timeline
    #[arg(long, conflicts_with_all = ["token", "limit", "before"])]
    timeline: bool,
    /// Maximum time range of the timeline
    #[arg(long, value_name = "TIME", default_value = "6h", requires = "timeline", value_parser = duration::between(60_000, 31 * 86_400_000))]
    last: Duration,
    /// Show the grant with this fencing token, of any lock
    #[arg(long)]
    token: Option<u64>,
    /// Show at most N grants
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
    /// Show the next page: the grants before this fencing token
    #[arg(long, value_name = "TOKEN", conflicts_with = "token")]
    before: Option<u64>,
}

/// Shows the past grants of a lock, as a table or a timeline, or the grant of one fencing token.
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

    // Only the timeline can show multiple locks.
    let Some(name) = args.name else { return Err(CliError::usage("specify a lock or --token")) };
    if args.timeline {
        return timeline::show(globals, &name, args.last).await;
    }
    if name.ends_with('/') {
        return Err(CliError::usage(
            "history requires the name of one lock; for all locks under a prefix, add --timeline",
        ));
    }

    // A table without rows would print nothing, so an empty page uses the plain text.
    let page = client.history(&name, args.before, args.limit).await?;
    match globals.screen() {
        Some(screen) if !page.grants.is_empty() => Screen::print(&table::draw(&page, &screen)),
        _ => {
            globals.show(&page, format_page);

            // The hint is for a person who pipes the table, and must not fill the log of a script.
            let has_reason = page.grants.iter().any(|grant| grant.metadata.contains_key("reason"));
            if has_reason && !globals.is_json() && io::stderr().is_terminal() {
                note("oarlock: in a pipe, the table omits the reasons; use -o json to get them");
            }
        }
    }
    Ok(())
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
