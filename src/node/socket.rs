//! Binds the listening sockets of nodes and of client commands.
//!
//! A manifest or a chart cannot know whether its pods will get IPv4 addresses, IPv6 addresses or
//! both. The wildcard `[::]` therefore means "all addresses" on every host. The kernel alone does
//! not provide that: with `net.ipv6.bindv6only = 1`, such a socket refuses IPv4 connections, and a
//! kernel without IPv6 cannot create it.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use oarlock_protocols::net::tcp::BACKLOG_MAX;
use rustix::net::sockopt::set_ipv6_v6only;
use tokio::net::{TcpListener, TcpSocket, lookup_host};

/// Listens on `host:port`. The host `[::]` accepts IPv4 and, if the kernel supports it, IPv6.
pub async fn listen(address: &str) -> io::Result<TcpListener> {
    bind(address).await?.listen(BACKLOG_MAX)
}

/// Binds the socket of [`listen`], which refuses connections until it listens.
pub(crate) async fn bind(address: &str) -> io::Result<TcpSocket> {
    // A host name can have multiple addresses. The first one that can be bound is used.
    let mut last_error = io::Error::new(ErrorKind::InvalidInput, "the host name has no address");
    for address in lookup_host(address).await? {
        match bind_with_ipv4_fallback(address) {
            Ok(socket) => return Ok(socket),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Binds an address. For `[::]` on a kernel without IPv6, binds `0.0.0.0` instead.
fn bind_with_ipv4_fallback(address: SocketAddr) -> io::Result<TcpSocket> {
    match bind_to(address) {
        // If the port is taken only for IPv6, a fallback would hide that from the operator.
        Err(error) if is_wildcard(address) && error.kind() != ErrorKind::AddrInUse => {
            bind_to((Ipv4Addr::UNSPECIFIED, address.port()).into())
        }
        result => result,
    }
}

fn bind_to(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    if is_wildcard(address) {
        set_ipv6_v6only(&socket, false)?;
    }
    // A restarted process must not wait for the connections of its predecessor to time out.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

fn is_wildcard(address: SocketAddr) -> bool {
    address.ip() == Ipv6Addr::UNSPECIFIED
}
