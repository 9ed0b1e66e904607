//! Finds the users and processes behind local TCP sockets, from the kernel's tables in `/proc`.

use std::net::SocketAddr;

use procfs::net::{TcpNetEntry, TcpState};
use procfs::process::{FDTarget, Process};

use super::processes;

pub(super) fn owner(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    // An IPv6 socket can have an IPv4 connection.
    let canonical =
        |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());

    // Other states are ignored, because the kernel reports closed sockets as owned by root.
    let socket = sockets(TcpState::Established).find(|socket| {
        canonical(socket.local_address) == from && canonical(socket.remote_address) == to
    })?;
    Some(socket.uid)
}

pub(super) fn listening_process(address: SocketAddr, program: &str) -> Option<u32> {
    let inodes: Vec<u64> = sockets(TcpState::Listen)
        .filter(|socket| socket.local_address.port() == address.port())
        .filter(|socket| socket.local_address.is_ipv4() == address.is_ipv4())
        .map(|socket| socket.inode)
        .collect();

    let mut candidates = processes::iter().filter(|process| process.name == program);
    let listener = candidates.find(|process| has_open(process.id(), &inodes))?;
    Some(listener.id().cast_unsigned())
}

/// Returns the sockets in this state, in the network namespace of this process.
fn sockets(state: TcpState) -> impl Iterator<Item = TcpNetEntry> {
    let tables = [Process::tcp, Process::tcp6].into_iter();
    let all = tables.flat_map(|table| Process::myself().and_then(|own| table(&own))).flatten();
    all.filter(move |socket| socket.state == state)
}

/// Returns true if the process has one of the sockets with these inodes open.
fn has_open(pid: i32, inodes: &[u64]) -> bool {
    let Ok(files) = Process::new(pid).and_then(|process| process.fd()) else { return false };
    files
        .flatten()
        .any(|file| matches!(file.target, FDTarget::Socket(inode) if inodes.contains(&inode)))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn owner_is_found_only_while_the_connection_is_established() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let to = listener.local_addr().expect("the socket has an address");
        let stream = TcpStream::connect(to).expect("the listener accepts");
        let from = stream.local_addr().expect("the socket has an address");

        // The kernel can skip an entry if other sockets close while the table is read.
        let user = (0..100).find_map(|_| owner(from, to));
        assert_eq!(user, Some(rustix::process::geteuid().as_raw()));
        drop(stream);
        assert_eq!(owner(from, to), None);
    }
}
