//! `oarlock list --graph`: shows the wait-for graph.
//!
//! The graph is read lock by lock through the public API, so it is not a consistent snapshot. It
//! helps to find a deadlock, but does not prove one.

use std::fmt::Write as _;

use oarlock_client::wire::Lock;
use oarlock_client::{Client, ListOptions, OverviewOptions};
use serde::Serialize;

use crate::cli::CliError;
use crate::cli::cluster::LINEARIZABLE;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::output::escape::partial_view_note;
use crate::cli::output::rejection::{DelayCause, frozen};
use crate::cli::output::time_format::{Clock, span_ms};

const PAGE_SIZE: u32 = 1_000;
/// Maximum number of contended locks to show.
const LOCKS_MAX: usize = 1_000;
/// Maximum number of pages to scan before the graph is reported as incomplete.
const PAGES_MAX: usize = 1_000;

/// A waiter, the lock that it waits for, and the holders of that lock.
#[derive(Debug, Serialize)]
struct Edge {
    owner: String,
    waits_for: String,
    position: u64,
    waiting_ms: u64,
    held_by: Vec<String>,
    /// Why the lock is not granted although it has no holder. Only the text output shows it.
    #[serde(skip)]
    obstacle: String,
}

/// The wait-for graph that `oarlock list --graph` prints to help find a deadlock. Each edge leads
/// from a waiter to a client that blocks it.
#[derive(Debug, Serialize)]
struct Graph {
    edges: Vec<Edge>,
    /// True if locks or waiters were omitted because of a limit.
    #[serde(rename = "more")]
    is_incomplete: bool,
}

pub(crate) async fn show(globals: &GlobalArgs, prefix: &str) -> Result<(), CliError> {
    let client = globals.client();
    let contended = find_contended_locks(&client, prefix).await?;

    let mut graph = Graph { edges: Vec::new(), is_incomplete: contended.is_incomplete };
    for name in &contended.names {
        let lock = client.inspect(name, LINEARIZABLE).await?;
        graph.edges.extend(edges_of(globals, &lock));

        // A response lists only the start of a long queue.
        graph.is_incomplete |= lock.queue_length > lock.waiters.len() as u64;
    }

    globals.show(&graph, |graph| {
        format_graph(graph) + &partial_view_note(&contended.visible_prefixes)
    });
    Ok(())
}

/// The names of the locks that have waiters. `oarlock list --graph` collects them first, and then
/// reads each lock to build the wait-for graph.
struct ContendedLocks {
    names: Vec<String>,
    /// True if the search stopped at a limit.
    is_incomplete: bool,
    /// The prefixes that the caller may inspect, if its permissions are restricted.
    visible_prefixes: Vec<String>,
}

/// Finds the locks under a prefix that have waiters, among those that the caller may see.
async fn find_contended_locks(client: &Client, prefix: &str) -> Result<ContendedLocks, CliError> {
    let mut names = Vec::new();
    let mut cursor = None;
    let mut page_count = 0;
    loop {
        let page = client
            .list(
                prefix,
                ListOptions {
                    limit: Some(PAGE_SIZE),
                    cursor: cursor.as_deref(),
                    partial: true,
                    ..ListOptions::default()
                },
            )
            .await?;
        let visible_prefixes = page.only;
        let contended = page.locks.into_iter().filter(|lock| lock.queue_length > 0);
        names.extend(contended.map(|lock| lock.lock));
        cursor = page.cursor;
        page_count += 1;

        // With many locks, the first page of the overview finds the queues in one
        // request, because it lists them first.
        if page_count == 1 && cursor.is_some() {
            let overview = client
                .overview(
                    prefix,
                    OverviewOptions { limit: Some(PAGE_SIZE), ..OverviewOptions::default() },
                )
                .await?;
            let contended = overview.locks.into_iter().filter(|entry| entry.lock.queue_length > 0);
            names = contended.map(|entry| entry.lock.lock).collect();
            // One page has no more than `LOCKS_MAX` locks. It is ordered by the longest wait, and
            // the graph by name.
            names.sort_unstable();
            let is_incomplete = overview.queues > names.len() as u64;
            return Ok(ContendedLocks { names, is_incomplete, visible_prefixes });
        }

        // Stop after the last page. The limits bound the size of the graph and the time of the
        // scan.
        let has_too_many_locks = names.len() > LOCKS_MAX;
        if cursor.is_none() || has_too_many_locks || page_count == PAGES_MAX {
            names.truncate(LOCKS_MAX);
            let is_incomplete = cursor.is_some() || has_too_many_locks;
            return Ok(ContendedLocks { names, is_incomplete, visible_prefixes });
        }
    }
}

/// Returns one edge for each waiter of the lock.
fn edges_of(globals: &GlobalArgs, lock: &Lock) -> Vec<Edge> {
    // The obstacle explains the wait if the lock has no holder, as during a freeze.
    let obstacle = describe_obstacle(lock);
    let held_by: Vec<String> = lock
        .holders
        .iter()
        .map(|holder| globals.display_name(&holder.owner, &holder.metadata))
        .collect();

    let mut edges = Vec::new();
    for waiter in &lock.waiters {
        edges.push(Edge {
            owner: globals.display_name(&waiter.owner, &waiter.metadata),
            waits_for: lock.lock.clone(),
            position: waiter.position,
            waiting_ms: waiter.waiting_ms,
            held_by: held_by.clone(),
            obstacle: obstacle.clone(),
        });
    }
    edges
}

/// Describes what keeps the waiters from a lock that has no holder.
fn describe_obstacle(lock: &Lock) -> String {
    let mut causes = Vec::new();
    if !lock.freezes.is_empty() {
        causes.push(format!("frozen: {}", frozen(&lock.freezes, &Clock::local())));
    }
    if let Some(why) = &lock.why
        && let Some(remaining_ms) = why.reopens_in_ms
    {
        causes.push(DelayCause::of(lock).describe(remaining_ms));
    }

    // A request for multiple locks stays first in this queue until it can get all of them.
    if causes.is_empty() {
        return "its first waiter may also be waiting for other locks".to_owned();
    }
    causes.join("; ")
}

/// Formats each contended lock with its holders, and below it its waiters (the edges).
fn format_graph(graph: &Graph) -> String {
    // Only a complete search shows that there are no waiters.
    if graph.edges.is_empty() {
        if graph.is_incomplete {
            return "too many locks to search for waiters; specify a prefix\n".to_owned();
        }
        return "no waiters\n".to_owned();
    }

    // The edges of a lock are adjacent, and share one heading.
    let mut text = String::new();
    let mut current_lock = "";
    for edge in &graph.edges {
        if edge.waits_for != current_lock {
            current_lock = &edge.waits_for;
            // A lock without holders can have waiters, for example during a freeze.
            let holders = if edge.held_by.is_empty() {
                format!("no client ({})", edge.obstacle)
            } else {
                edge.held_by.join(", ")
            };
            let _ = writeln!(text, "{current_lock}  held by {holders}");
        }
        let waited = span_ms(edge.waiting_ms);
        let _ = writeln!(text, "  <- {}. {}  for {waited}", edge.position, edge.owner);
    }

    if graph.is_incomplete {
        text.push_str("more waiters are not shown; specify a prefix\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_graph_does_not_report_absence_of_waiters() {
        let graph = Graph { edges: Vec::new(), is_incomplete: true };
        assert!(format_graph(&graph).contains("too many locks"));
    }

    #[test]
    fn graph_lists_waiters_in_queue_order() {
        let edge = |owner: &str, position| Edge {
            owner: owner.to_owned(),
            waits_for: "deploy".to_owned(),
            position,
            waiting_ms: 2_000,
            held_by: vec!["ci-1".to_owned()],
            obstacle: String::new(),
        };
        let graph = Graph { edges: vec![edge("ci-2", 1), edge("ci-3", 2)], is_incomplete: false };
        let expected = "deploy  held by ci-1\n  <- 1. ci-2  for 2 s\n  <- 2. ci-3  for 2 s\n";
        assert_eq!(format_graph(&graph), expected);
    }
}
