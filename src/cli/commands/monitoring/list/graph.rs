//! `oarlock list --graph`: shows the wait-for graph.
//!
//! The graph is read lock by lock through the public API, so it is not a consistent snapshot. It
//! helps to find a deadlock, but does not prove one.

use std::fmt::Write as _;

use oarlock_client::Client;
use oarlock_client::wire::{InspectedLock, ListedLocks, Lock};
use serde::Serialize;

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::output::escape::partial_view_note;
use crate::cli::output::rejection::{DelayCause, frozen};
use crate::cli::output::time_format::{Clock, span_ms};

const PAGE: u32 = 1_000;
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
    more: bool,
}

pub(crate) async fn show(globals: &GlobalArgs, prefix: &str) -> Result<(), CliError> {
    let client = globals.client();
    let Queues { names, mut more, only } = queues(&client, prefix).await?;
    let mut edges = Vec::new();
    for name in names {
        let inspected = client.inspect_all(&name, false).await?;
        more |= inspected.lock.queue_length > inspected.lock.waiters.len() as u64;
        edges.extend(edges_of(globals, &inspected));
    }
    globals.show(&Graph { edges, more }, |graph| text(graph) + &partial_view_note(&only));
    Ok(())
}

/// The names of the locks that have waiters. `oarlock list --graph` collects them first, and then
/// reads each lock to build the wait-for graph.
struct Queues {
    names: Vec<String>,
    more: bool,
    /// The prefixes that the caller may inspect, if its permissions are restricted.
    only: Vec<String>,
}

async fn queues(client: &Client, prefix: &str) -> Result<Queues, CliError> {
    let with_queue = |lock: Lock| (lock.queue_length > 0).then_some(lock.lock);
    let mut names = Vec::new();
    let mut cursor = None;
    let mut pages = 0;
    loop {
        let ListedLocks { page, only, .. } =
            client.list_visible(prefix, PAGE, cursor.as_deref()).await?;
        names.extend(page.locks.into_iter().filter_map(with_queue));
        cursor = page.cursor;
        pages += 1;
        // With many locks, the overview finds all queues in one request. Earlier releases do not
        // support it.
        if pages == 1
            && cursor.is_some()
            && let Ok(all) = client.overview(prefix, 0, PAGE).await
        {
            names = all.locks.into_iter().filter_map(|it| with_queue(it.lock)).collect();
            names.sort_unstable();
            return Ok(Queues { more: all.queues > names.len() as u64, names, only });
        }
        if cursor.is_none() || names.len() > LOCKS_MAX || pages == PAGES_MAX {
            let more = cursor.is_some() || names.len() > LOCKS_MAX;
            names.truncate(LOCKS_MAX);
            return Ok(Queues { names, more, only });
        }
    }
}

fn edges_of(globals: &GlobalArgs, inspected: &InspectedLock) -> impl Iterator<Item = Edge> {
    let lock = &inspected.lock;
    let obstacle = obstacle(inspected);
    let held_by: Vec<String> =
        lock.holders.iter().map(|it| globals.display_name(&it.owner, &it.metadata)).collect();
    lock.waiters.iter().map(move |waiter| Edge {
        owner: globals.display_name(&waiter.owner, &waiter.metadata),
        waits_for: lock.lock.clone(),
        position: waiter.position,
        waiting_ms: waiter.waiting_ms,
        held_by: held_by.clone(),
        obstacle: obstacle.clone(),
    })
}

/// Describes what keeps the waiters from a lock that has no holder.
fn obstacle(inspected: &InspectedLock) -> String {
    let mut causes = Vec::new();
    if !inspected.freezes.is_empty() {
        causes.push(format!("frozen: {}", frozen(&inspected.freezes, &Clock::local())));
    }
    if let Some(left_ms) = inspected.lock.why.as_ref().and_then(|why| why.reopens_in_ms) {
        causes.push(DelayCause::of(inspected).describe(left_ms));
    }
    if causes.is_empty() {
        return "its first waiter may also be waiting for other locks".to_owned();
    }
    causes.join("; ")
}

fn text(graph: &Graph) -> String {
    if graph.edges.is_empty() && !graph.more {
        return "no waiters\n".to_owned();
    }
    let mut text = String::new();
    let mut last = "";
    for edge in &graph.edges {
        if edge.waits_for != last {
            last = &edge.waits_for;
            let holders = match edge.held_by.as_slice() {
                [] => format!("no client ({})", edge.obstacle),
                owners => owners.join(", "),
            };
            let _ = writeln!(text, "{last}  held by {holders}");
        }
        let waited = span_ms(edge.waiting_ms);
        let _ = writeln!(text, "  <- {}. {}  for {waited}", edge.position, edge.owner);
    }
    if graph.edges.is_empty() {
        text.push_str("too many locks to search for waiters; specify a prefix\n");
    } else if graph.more {
        text.push_str("more waiters are not shown; specify a prefix\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_graph_does_not_report_absence_of_waiters() {
        assert!(text(&Graph { edges: Vec::new(), more: true }).contains("too many locks"));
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
        let graph = Graph { edges: vec![edge("ci-2", 1), edge("ci-3", 2)], more: false };
        let expected = "deploy  held by ci-1\n  <- 1. ci-2  for 2 s\n  <- 2. ci-3  for 2 s\n";
        assert_eq!(text(&graph), expected);
    }
}
