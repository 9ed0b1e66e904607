//! Identifies the Unix user that owns the client side of a local TCP connection, from the kernel's
//! socket tables in `/proc`.
//!
//! A loopback address does not prove that the caller is trusted: it may be a proxy that forwards
//! remote requests. The socket owner distinguishes a proxy that runs as a separate user from the
//! node's own user.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The sockets in the network namespace of this process, for IPv4 and IPv6.
const TABLES: [&str; 2] = ["/proc/self/net/tcp", "/proc/self/net/tcp6"];
const ROOT: u32 = 0;

/// Whether the client socket `from`, which is connected to `at`, belongs to this process's user or
/// to root. Blocks while it scans a kernel table with one line per connection.
pub fn is_own(from: SocketAddr, at: SocketAddr) -> bool {
    let own = rustix::process::geteuid().as_raw();
    let user = TABLES.iter().find_map(|path| {
        let table = std::fs::read_to_string(path).ok()?;
        owner(&table, canonical(from), canonical(at))
    });
    user.is_some_and(|user| user == own || user == ROOT)
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// The TCP state `ESTABLISHED`. Other states are ignored, because the kernel reports closed sockets
/// as owned by root.
const ESTABLISHED: &str = "01";

/// Finds the uid of a socket in a table. The columns are: slot, local address, remote address,
/// state, queue sizes, timer, retransmits and uid.
fn owner(table: &str, from: SocketAddr, at: SocketAddr) -> Option<u32> {
    table.lines().skip(1).find_map(|line| {
        let mut columns = line.split_ascii_whitespace().skip(1);
        let own = parse_address(columns.next()?)?;
        let other = parse_address(columns.next()?)?;
        if (own, other) != (from, at) || columns.next()? != ESTABLISHED {
            return None;
        }
        columns.nth(3)?.parse().ok()
    })
}

/// Parses `ADDRESS:PORT` in hex. The address consists of 32-bit words in host byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let word = |at: usize| {
        let digits = address.get(8 * at..8 * (at + 1))?;
        u32::from_str_radix(digits, 16).ok().map(u32::to_ne_bytes)
    };
    let ip = match address.len() {
        8 => IpAddr::V4(Ipv4Addr::from(word(0)?)),
        32 => {
            let words = [word(0)?, word(1)?, word(2)?, word(3)?];
            let octets = <[u8; 16]>::try_from(words.as_flattened()).ok()?;
            IpAddr::V6(Ipv6Addr::from(octets)).to_canonical()
        }
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn socket_owner_is_found_for_established_connection() {
        let word = |text: &str| {
            let ip: Ipv4Addr = text.parse().expect("an address");
            format!("{:08X}", u32::from_ne_bytes(ip.octets()))
        };
        let (here, there) = (word("127.0.0.1"), word("10.0.0.2"));
        let mapped = format!("0000000000000000{:08X}", u32::from_ne_bytes([0, 0, 0xff, 0xff]));
        let row_in = |state: &str, own: &str, other: &str, user: u32| {
            format!(
                "   1: {own} {other} {state} 00000000:00000000 00:00000000 00000000  {user}  0 7 1\n"
            )
        };
        let row = |own: &str, other: &str, user: u32| row_in("01", own, other, user);
        let table = ["  sl  local_address rem_address\n".to_owned()]
            .into_iter()
            .chain([
                row(&format!("{there}:1CE8"), &format!("{here}:9C40"), 7),
                row(&format!("{here}:9C40"), &format!("{there}:1CE8"), 8),
                row(&format!("{here}:9C40"), &format!("{here}:1CE8"), 1_000),
                row(&format!("{mapped}{here}:9C41"), &format!("{mapped}{here}:1CE8"), 1_001),
                row_in("05", &format!("{here}:9C43"), &format!("{here}:1CE8"), ROOT),
            ])
            .collect::<String>();
        let at = |text: &str| text.parse::<SocketAddr>().expect("an address");
        let node = at("127.0.0.1:7400");
        assert_eq!(owner(&table, at("127.0.0.1:40000"), node), Some(1_000));
        assert_eq!(owner(&table, at("127.0.0.1:40001"), node), Some(1_001), "over both families");
        assert_eq!(owner(&table, at("127.0.0.1:40002"), node), None);
        assert_eq!(owner(&table, at("127.0.0.1:40003"), node), None, "its user closed it");
        assert_eq!(owner("sl\n x\n 1: a b\n 1: 7F:1 00:2\n", node, node), None);
    }

    #[test]
    fn connection_from_same_user_is_recognized() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let at = listener.local_addr().expect("an address");
        let client = TcpStream::connect(at).expect("a connection");
        let from = client.local_addr().expect("an address");
        assert!(is_own(from, at));
        assert!(!is_own("127.0.0.1:1".parse().expect("an address"), at), "nobody is there");
    }
}
