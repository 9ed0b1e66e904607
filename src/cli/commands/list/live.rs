//! `oarlock list --watch`: asks again and again. A terminal is drawn anew; a pipe gets the list after each change.
//!
//! It asks instead of following events, because ages grow and freezes end without an event for a lock.

use std::convert::Infallible;
use std::time::Duration;

use oarlock_client::Client;
use tokio::time::sleep;

use crate::cli::cluster::global_args::Target;
use crate::cli::commands::list::board::facts_of;
use crate::cli::commands::list::{ListLocks, Listing, lines};
use crate::cli::output::screen::{Screen, Style};
use crate::cli::output::time_format::Clock;
use crate::cli::{Failure, is_unread, note, print, stop_signal};

/// Time between an answer and the next question.
const PAUSE: Duration = Duration::from_secs(1);
/// After this long without an answer, the screen says that it is old.
const PATIENCE: Duration = Duration::from_secs(3);
/// Control sequences: the cursor to the top, erase the rest of its line, erase all below it.
const TOP: &str = "\x1b[H";
const ERASE_LINE: &str = "\x1b[K";
const ERASE_BELOW: &str = "\x1b[J";

pub(super) async fn follow(
    target: &Target,
    client: &Client,
    list: &ListLocks,
) -> Result<(), Failure> {
    tokio::select! {
        biased;
        () = stop_signal() => Ok(()),
        ended = keep_current(target, client, list) => ended,
    }
}

async fn keep_current(target: &Target, client: &Client, list: &ListLocks) -> Result<(), Failure> {
    let mut listing = Listing::read(target, client, list).await?;
    show(target, &listing, None);
    while !is_unread() {
        sleep(PAUSE).await;
        let answer = tokio::select! {
            answer = Listing::read(target, client, list) => answer,
            never = warn_later(target, &listing) => match never {},
        };
        match answer {
            Ok(next) => {
                show(target, &next, Some(&listing));
                listing = next;
            }
            Err(failure) if failure.is_without_answer() && redrawn(target).is_some() => {
                warn(target, &listing);
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}

async fn warn_later(target: &Target, listing: &Listing) -> Infallible {
    sleep(PATIENCE).await;
    warn(target, listing);
    std::future::pending().await
}

fn warn(target: &Target, listing: &Listing) {
    let text = "No answer from the cluster: this list is old.";
    match redrawn(target) {
        Some(screen) => redraw(&screen, &screen.paragraph(Style::Alarm, text, 1), listing),
        None => note(text),
    }
}

/// The terminal, if each list can take the place of the one before.
fn redrawn(target: &Target) -> Option<Screen> {
    target.screen().filter(|screen| screen.can_redraw)
}

fn show(target: &Target, listing: &Listing, before: Option<&Listing>) {
    if let Some(screen) = redrawn(target) {
        let clock = Clock::local();
        let head = format!("{}; Ctrl-C ends", clock.stamp(clock.now()));
        return redraw(&screen, &screen.paragraph(Style::Faint, &head, 1), listing);
    }
    if before.is_some_and(|before| facts(before) == facts(listing)) {
        return;
    }
    if before.is_some() && !target.is_json() {
        print("\n");
    }
    listing.print(target);
}

fn redraw(screen: &Screen, head: &str, listing: &Listing) {
    // The cursor needs the last line, or the screen would scroll.
    let room = screen.height.saturating_sub(2);
    let body = match listing {
        Listing::Board(board) => board.draw(screen, &Clock::local(), room),
        Listing::Page(page) => {
            lines(page).lines().map(|it| screen.paragraph(Style::Plain, it, 1)).collect()
        }
    };
    let shown: Vec<&str> = head.lines().chain(body.lines().take(room)).collect();
    // A line is erased first: after a full one, the cursor still stands on its last character.
    print(&format!("{TOP}{ERASE_LINE}{}\n{ERASE_BELOW}", shown.join(&format!("\n{ERASE_LINE}"))));
}

/// What changes with the state of the locks, and not with time alone.
fn facts(listing: &Listing) -> Vec<String> {
    match listing {
        Listing::Board(board) => board.facts(),
        Listing::Page(listed) => listed.page.locks.iter().map(facts_of).collect(),
    }
}
