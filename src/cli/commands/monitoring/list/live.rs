//! `oarlock list --watch`: redraws the list on a terminal, and prints it after each change on a
//! pipe.
//!
//! It polls instead of watching events, because ages increase and freezes end without any event for
//! a lock.

use std::convert::Infallible;
use std::time::Duration;

use oarlock_client::Client;
use tokio::time::sleep;

use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::monitoring::list::board::lock_fingerprint;
use crate::cli::commands::monitoring::list::{ListArgs, ListResult, lines};
use crate::cli::output::screen::{Screen, Style};
use crate::cli::output::time_format::Clock;
use crate::cli::{CliError, is_stdout_broken, note, print, stop_signal};

/// Time between a response and the next poll.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a response after which the list is marked as outdated.
const STALE_WARNING_AFTER: Duration = Duration::from_secs(3);
/// Terminal control sequences: move to the top, erase to the end of the line, erase below.
const TOP: &str = "\x1b[H";
const ERASE_LINE: &str = "\x1b[K";
const ERASE_BELOW: &str = "\x1b[J";

pub(super) async fn follow(
    globals: &GlobalArgs,
    client: &Client,
    list: &ListArgs,
) -> Result<(), CliError> {
    tokio::select! {
        biased;
        () = stop_signal() => Ok(()),
        ended = keep_current(globals, client, list) => ended,
    }
}

async fn keep_current(
    globals: &GlobalArgs,
    client: &Client,
    list: &ListArgs,
) -> Result<(), CliError> {
    let mut listing = ListResult::read(globals, client, list).await?;
    show(globals, &listing, None);
    while !is_stdout_broken() {
        sleep(POLL_INTERVAL).await;
        let response = tokio::select! {
            response = ListResult::read(globals, client, list) => response,
            never = warn_later(globals, &listing) => match never {},
        };
        match response {
            Ok(next) => {
                show(globals, &next, Some(&listing));
                listing = next;
            }
            Err(failure) if failure.is_no_response() && redrawn(globals).is_some() => {
                warn(globals, &listing);
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}

async fn warn_later(globals: &GlobalArgs, listing: &ListResult) -> Infallible {
    sleep(STALE_WARNING_AFTER).await;
    warn(globals, listing);
    std::future::pending().await
}

fn warn(globals: &GlobalArgs, listing: &ListResult) {
    let text = "No response from the cluster: this list may be out of date.";
    match redrawn(globals) {
        Some(screen) => redraw(&screen, &screen.paragraph(Style::Alarm, text, 1), listing),
        None => note(text),
    }
}

/// Returns the terminal if it supports redrawing in place.
fn redrawn(globals: &GlobalArgs) -> Option<Screen> {
    globals.screen().filter(|screen| screen.can_redraw)
}

fn show(globals: &GlobalArgs, listing: &ListResult, before: Option<&ListResult>) {
    if let Some(screen) = redrawn(globals) {
        let clock = Clock::local();
        let head = format!("{}; press Ctrl-C to exit", clock.stamp(clock.now()));
        return redraw(&screen, &screen.paragraph(Style::Faint, &head, 1), listing);
    }
    if before.is_some_and(|before| fingerprint(before) == fingerprint(listing)) {
        return;
    }
    if before.is_some() && !globals.is_json() {
        print("\n");
    }
    listing.print(globals);
}

fn redraw(screen: &Screen, head: &str, listing: &ListResult) {
    // The last line is left for the cursor, because the screen would otherwise scroll.
    let available = screen.height.saturating_sub(2);
    let body = match listing {
        ListResult::Board(board) => board.draw(screen, &Clock::local(), available),
        ListResult::Page(page, delays) => {
            lines(page, delays).lines().map(|it| screen.paragraph(Style::Plain, it, 1)).collect()
        }
    };
    let shown: Vec<&str> = head.lines().chain(body.lines().take(available)).collect();
    // Each line is erased before it is written. After a full-width line the cursor is still on the
    // last character, which an erase would remove.
    let text = shown.join(&format!("\n{ERASE_LINE}"));
    Screen::print(&format!("{TOP}{ERASE_LINE}{text}\n{ERASE_BELOW}"));
}

/// Returns a value that changes with the state of the locks, but not with the passage of time.
fn fingerprint(listing: &ListResult) -> Vec<String> {
    match listing {
        ListResult::Board(board) => board.fingerprint(),
        ListResult::Page(listed, delays) => {
            listed.page.locks.iter().map(lock_fingerprint).chain(delays.keys().cloned()).collect()
        }
    }
}
