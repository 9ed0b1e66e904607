//! Free ports on the loopback interface.

use std::net::TcpListener;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The range from which test ports are chosen. It is below the kernel's ephemeral range, where an
/// outgoing connection could take the port of a node that is restarting.
const PORTS: Range<u16> = 15_000..32_000;

/// Finds `count` consecutive free ports. A process gets a port again only after it has gone through
/// the whole range.
pub fn free_ports(count: usize) -> Result<Vec<u16>, String> {
    static TRIED: AtomicUsize = AtomicUsize::new(0);
    let is_free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok();

    // Start at an offset that depends on the process, so that concurrent tests rarely collide.
    let start = std::process::id() as usize * 97;
    for _ in 0..PORTS.len() {
        let offset = (start + TRIED.fetch_add(count, Relaxed)) % PORTS.len();
        let ports: Vec<u16> = PORTS.skip(offset).take(count).collect();
        if ports.len() == count && ports.iter().all(is_free) {
            return Ok(ports);
        }
    }
    Err(format!("there are no {count} consecutive free ports in {PORTS:?}"))
}

/// Like [`free_ports`], but returns addresses such as `127.0.0.1:15000`.
pub fn free_addresses(count: usize) -> Result<Vec<String>, String> {
    Ok(free_ports(count)?.iter().map(|port| format!("127.0.0.1:{port}")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_consecutive_and_not_handed_out_twice() {
        let first = free_ports(3).expect("the ports are free");
        let second = free_ports(3).expect("the ports are free");
        assert_eq!(first, [first[0], first[0] + 1, first[0] + 2]);
        assert!(second.iter().all(|port| !first.contains(port)), "{first:?} {second:?}");
    }
}
