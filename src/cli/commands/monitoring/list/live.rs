//! `oarlock list --watch`: redraws the list on a terminal, and prints it after each change on a
//! pipe.
//!
//! It polls instead of watching events, because ages increase and freezes end without any event for
//! a lock.

use std::time::Duration;

use oarlock_client::Client;
use tokio::time::sleep;

use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::monitoring::list::board::lock_fingerprint;
use crate::cli::commands::monitoring::list::{ListArgs, ListResult, format_listing};
use crate::cli::output::screen::{Screen, Style};
use crate::cli::output::time_format::Clock;
use crate::cli::{CliError, is_stdout_broken, note, print, stop_signal};

/// Time between a response and the next poll.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a response after which the list is marked as outdated.
const STALE_WARNING_AFTER: Duration = Duration::from_secs(3);
/// Terminal control sequences: move to the top, erase to the end of the line, erase below.
const CURSOR_HOME: &str = "\x1b[H";
const ERASE_LINE: &str = "\x1b[K";
const ERASE_BELOW: &str = "\x1b[J";

/// Keeps the list up to date until a signal arrives.
pub(super) async fn follow(
    globals: &GlobalArgs,
    client: &Client,
    args: &ListArgs,
) -> Result<(), CliError> {
    tokio::select! {
        biased;
        () = stop_signal() => Ok(()),
        result = poll_and_show(globals, client, args) => result,
    }
}

/// Shows the list again after each poll, until a read fails or stdout is closed.
async fn poll_and_show(
    globals: &GlobalArgs,
    client: &Client,
    args: &ListArgs,
) -> Result<(), CliError> {
    let mut listing = ListResult::read(globals, client, args).await?;
    show(globals, &listing, None);

    // Stdout breaks when a reader such as `head` has exited.
    while !is_stdout_broken() {
        sleep(POLL_INTERVAL).await;

        // If the read is slow, the list is marked as outdated meanwhile. That future never
        // completes, so the warning does not end the read, which can still succeed.
        let result = tokio::select! {
            result = ListResult::read(globals, client, args) => result,
            never = warn_after_delay(globals, &listing) => never,
        };
        match result {
            Ok(new_listing) => {
                show(globals, &new_listing, Some(&listing));
                listing = new_listing;
            }
            // A terminal keeps the last list under a warning until the outage is over. The reader
            // of a pipe learns of the outage from the exit code.
            Err(error) if error.is_no_response() && redrawable_screen(globals).is_some() => {
                warn_outdated(globals, &listing);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

async fn warn_after_delay(globals: &GlobalArgs, listing: &ListResult) -> ! {
    sleep(STALE_WARNING_AFTER).await;
    warn_outdated(globals, listing);
    std::future::pending().await
}

fn warn_outdated(globals: &GlobalArgs, listing: &ListResult) {
    let warning = "No response from the cluster: this list may be out of date.";
    match redrawable_screen(globals) {
        Some(screen) => redraw(&screen, &screen.paragraph(Style::Alarm, warning, 1), listing),
        None => note(warning),
    }
}

/// Returns the terminal if it supports redrawing in place.
fn redrawable_screen(globals: &GlobalArgs) -> Option<Screen> {
    globals.screen().filter(|screen| screen.can_redraw)
}

/// Shows the result of a poll. `previous` is the result of the poll before it.
fn show(globals: &GlobalArgs, listing: &ListResult, previous: Option<&ListResult>) {
    // A terminal is redrawn even without a change, because its clock and the ages advance.
    if let Some(screen) = redrawable_screen(globals) {
        let clock = Clock::local();
        let header = format!("{}; press Ctrl-C to exit", clock.stamp(clock.now()));
        redraw(&screen, &screen.paragraph(Style::Faint, &header, 1), listing);
        return;
    }

    // Other output accumulates, so it gets a list only after a change. An empty line separates the
    // lists, except in JSON, where each line must be a document.
    if let Some(previous) = previous {
        if fingerprint(previous) == fingerprint(listing) {
            return;
        }
        if !globals.is_json() {
            print("\n");
        }
    }
    listing.print(globals);
}

fn redraw(screen: &Screen, header: &str, listing: &ListResult) {
    // The header takes one line. The last line is left for the cursor, because the screen would
    // otherwise scroll.
    let body_height = screen.height.saturating_sub(2);
    let body = match listing {
        ListResult::Board(board) => board.draw(screen, &Clock::local(), body_height),
        ListResult::Page(page, delays) => format_listing(page, delays)
            .lines()
            .map(|line| screen.paragraph(Style::Plain, line, 1))
            .collect(),
    };
    let lines: Vec<&str> = header.lines().chain(body.lines().take(body_height)).collect();

    // Each line is erased before it is written. After a full-width line the cursor is still on the
    // last character, which an erase would remove.
    let text = lines.join(&format!("\n{ERASE_LINE}"));
    Screen::print(&format!("{CURSOR_HOME}{ERASE_LINE}{text}\n{ERASE_BELOW}"));
}

/// Returns a value that changes with the state of the locks, but not with the passage of time.
fn fingerprint(listing: &ListResult) -> Vec<String> {
    match listing {
        ListResult::Board(board) => board.fingerprint(),
        ListResult::Page(listed, delays) => {
            listed.locks.iter().map(lock_fingerprint).chain(delays.keys().cloned()).collect()
        }
    }
}
