//! A minimal Redis client for the tests with real nodes.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::support::cluster::eventually;

/// A raw Redis connection to one node.
pub(super) struct Client(TcpStream);

impl Client {
    pub(super) fn of(address: &str) -> Self {
        let stream = TcpStream::connect(address).expect("the connection opens");
        stream.set_read_timeout(Some(Duration::from_mins(1))).expect("the timeout is set");
        Self(stream)
    }

    /// Sends `commands`, and returns the received data up to and including `end`.
    pub(super) fn exchange(&mut self, commands: &str, end: &str) -> String {
        self.0.write_all(commands.as_bytes()).expect("the write succeeds");
        let mut received = String::new();
        while !received.ends_with(end) {
            let mut byte = [0];
            self.0
                .read_exact(&mut byte)
                .unwrap_or_else(|error| panic!("after {received:?}: {error}"));
            received.push(char::from(byte[0]));
        }
        received
    }

    /// Sends one command and returns its reply.
    pub(super) fn reply(&mut self, command: &str) -> String {
        let end = "$3\r\nend\r\n";
        let received = self.exchange(&format!("{command}\r\nPING end\r\n"), end);
        received.trim_end_matches(end).to_owned()
    }

    /// Retries a command until it returns `reply`. A single count may omit a node that is slow to
    /// respond.
    pub(super) fn until(&mut self, command: &str, reply: &str) {
        eventually(command, || (self.reply(command) == reply).then_some(()));
    }
}
