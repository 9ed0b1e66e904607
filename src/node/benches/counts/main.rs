//! A workload whose cost is counted instead of timed. `tests/perf/counts/run` runs it under
//! callgrind.
//!
//! Three nodes and one Rust client run the production code, with real sockets, log files and sled.
//! Each of the four has its own thread and its own paused clock. They take turns: one thread runs
//! until it has nothing left to do, and then the next one. After a sweep of four turns, all clocks
//! advance by one millisecond.
//!
//! ```text
//!  sweep:  client -> node 1 (leader) -> node 2 -> node 3 -> advance 1 ms -> next sweep
//! ```
//!
//! Which requests share a read, an entry or a checkpoint is therefore the same on every machine,
//! however slow it is. A node's turn includes the work of its log writer and its flusher, which are
//! threads in production. The background threads of sled are not counted.
//!
//! Usage: `counts FORM GATEWAY TASKS WINDOW_MS WARM_UP_PAIRS`. Each task acquires and releases its own
//! lock, in a [`Form`], through the node `GATEWAY`. Time passes in windows of `WINDOW_MS`, each ending with
//! a checkpoint of the state store. After `WARM_UP_PAIRS`, the program prints a line and waits for
//! one, so that callgrind can start its slow instrumentation. It then counts one window, and prints
//! the number of pairs in it.

#![expect(clippy::print_stdout, reason = "the script that runs this program reads its output")]

mod client;
mod host;
mod node;
mod participant;

use std::net::TcpListener;

use client::{CountedClient, Form};
use node::{CountedNode, NodeSockets};
use participant::{ParticipantThread, Turn};

const USAGE: &str = "usage: counts FORM GATEWAY TASKS WINDOW_MS WARM_UP_PAIRS";

/// Maximum number of sweeps until the cluster is ready, which is a minute on the nodes' clocks.
const STARTUP_SWEEPS_MAX: usize = 60_000;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    // `cargo bench` and `cargo test` run this program too, with arguments that name no workload.
    let Some(form) = arguments.first().and_then(|text| Form::parse(text)) else { return };
    let numbers: Vec<usize> =
        arguments[1..].iter().map(|text| text.parse().expect(USAGE)).collect();
    let [gateway_id, tasks, window_ms, warm_up_pairs] = numbers.try_into().expect(USAGE);

    let directory = tempfile::tempdir().expect("a temp directory is created");
    let sockets: Vec<NodeSockets> =
        (1..=3).map(|id| NodeSockets { id, api: bind(), peer: bind() }).collect();
    let members: Vec<_> = sockets.iter().map(NodeSockets::to_member).collect();
    let nodes: Vec<ParticipantThread> = sockets
        .into_iter()
        .map(|sockets| {
            let (members, data_dir) = (members.clone(), directory.path().join(sockets.name()));
            ParticipantThread::spawn(move || CountedNode::start(sockets, members, data_dir))
        })
        .collect();
    wait_until_ready(&nodes);

    let gateway = members[gateway_id - 1].api_address.clone();
    let client = ParticipantThread::spawn(move || CountedClient::start(form, &gateway, tasks));
    let mut pairs_before = 0;
    while pairs_before < warm_up_pairs {
        let pairs = run_window(&client, &nodes, window_ms, false);
        assert!(pairs > pairs_before, "no pair has completed in a whole window");
        pairs_before = pairs;
    }

    println!("warm");
    std::io::stdin().read_line(&mut String::new()).expect("a line arrives");
    println!("{}", run_window(&client, &nodes, window_ms, true) - pairs_before);
}

fn bind() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").expect("a port is free")
}

fn wait_until_ready(nodes: &[ParticipantThread]) {
    let turn = Turn { is_counted: false, ends_window: false };
    for _ in 0..STARTUP_SWEEPS_MAX {
        let ready_nodes: usize = nodes.iter().map(|node| node.take_turn(turn)).sum();
        if ready_nodes == nodes.len() {
            return;
        }
    }
    panic!("the cluster did not become ready with node 1 as its leader");
}

/// Runs one sweep per millisecond. Returns the number of pairs since the client started.
fn run_window(
    client: &ParticipantThread,
    nodes: &[ParticipantThread],
    window_ms: usize,
    is_counted: bool,
) -> usize {
    let mut pairs = 0;
    for sweep in 1..=window_ms {
        let turn = Turn { is_counted, ends_window: sweep == window_ms };
        pairs = client.take_turn(turn);
        for node in nodes {
            node.take_turn(turn);
        }
    }
    pairs
}
