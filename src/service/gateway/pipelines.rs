//! Limits the commands that pipelining connections have in flight together.
//!
//! A client that waits for each response slows down with the node. A pipeline does not: 500
//! connections with 1,000 commands each are many seconds of work, and most commands would miss their
//! deadline with an unknown outcome. All pipelines of a node therefore share one *window*. While it is
//! full, a connection has only an equal share of it in flight. Its other commands stay in its input,
//! where no deadline runs, and TCP slows the sender.
//!
//! No connection waits for another one, because every share has room for one command.
//!
//! Rejecting the excess instead would cost nearly as much as executing it.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The size of the window. A leader commits this many commands in 0.1 to 0.2 s. The window also
/// limits pipelines between distant nodes: at a follower 70 ms from the leader, to 58,000 commands
/// per second.
const COMMANDS_MAX: usize = 8_192;

/// The commands in flight on all pipelining connections of a node.
#[derive(Debug, Default)]
pub struct PipelineWindow {
    commands: AtomicUsize,
    /// The number of shares that have a command.
    active_shares: AtomicUsize,
}

impl PipelineWindow {
    /// Returns an empty share for one connection.
    pub fn share(&self) -> WindowShare<'_> {
        WindowShare { window: self, commands: 0 }
    }
}

/// The commands in flight on one connection. They leave the window when this is dropped.
#[derive(Debug)]
pub struct WindowShare<'a> {
    window: &'a PipelineWindow,
    commands: usize,
}

impl WindowShare<'_> {
    pub fn commands(&self) -> usize {
        self.commands
    }

    /// Whether the connection may start another command.
    pub fn has_room(&self) -> bool {
        self.window.commands.load(Relaxed) < COMMANDS_MAX
            || self.commands * self.window.active_shares.load(Relaxed) < COMMANDS_MAX
    }

    /// Records that the connection has started a command.
    pub fn add_command(&mut self) {
        if self.commands == 0 {
            self.window.active_shares.fetch_add(1, Relaxed);
        }
        self.commands += 1;
        self.window.commands.fetch_add(1, Relaxed);
    }

    /// Records that at most this many commands are still in flight.
    pub fn shrink_to(&mut self, commands: usize) {
        if commands >= self.commands {
            return;
        }
        self.window.commands.fetch_sub(self.commands - commands, Relaxed);
        self.commands = commands;
        if commands == 0 {
            self.window.active_shares.fetch_sub(1, Relaxed);
        }
    }
}

impl Drop for WindowShare<'_> {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(share: &mut WindowShare<'_>) -> usize {
        while share.has_room() {
            share.add_command();
        }
        share.commands()
    }

    #[test]
    fn connection_gets_the_room_that_others_do_not_use() {
        let window = PipelineWindow::default();
        let mut light: Vec<_> = (0..100).map(|_| window.share()).collect();
        light.iter_mut().for_each(WindowShare::add_command);
        assert_eq!(fill(&mut window.share()), COMMANDS_MAX - 100);

        drop(light);
        assert_eq!(fill(&mut window.share()), COMMANDS_MAX);
    }

    #[test]
    fn greedy_connections_settle_at_equal_shares_of_at_least_one_command() {
        for (connections, expected) in [(8, COMMANDS_MAX / 8), (2 * COMMANDS_MAX, 1)] {
            let window = PipelineWindow::default();
            let mut shares: Vec<_> = (0..connections).map(|_| window.share()).collect();
            for _round in 0..3 {
                for share in &mut shares {
                    share.shrink_to(0);
                    fill(share);
                }
            }
            assert!(shares.iter().all(|share| share.commands() == expected), "{connections}");
        }
    }
}
