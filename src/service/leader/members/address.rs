//! Validates the addresses that a joining node advertises.
//!
//! All members connect to these addresses, so a malicious one could direct them to a service on
//! their own host, to a multicast group or to a cloud metadata endpoint. Such addresses are
//! rejected. Host names are accepted without resolving them, since DNS can change at any time and
//! peer TLS verifies the other side.

use std::net::{IpAddr, Ipv4Addr};

/// Maximum length of a DNS name.
const NAME_BYTES_MAX: usize = 253;
/// Maximum length of the part of a DNS name between two dots.
const LABEL_BYTES_MAX: usize = 63;

/// Whether members must not connect to `address`. `member_addresses` are the corresponding
/// addresses of the current members.
pub(super) fn is_unsafe_for_peers<'a>(
    address: &str,
    mut member_addresses: impl Iterator<Item = &'a str>,
) -> bool {
    let Some(host) = parse_host(address) else { return true };

    // A loopback address leads each member to its own host. That is intended only in a cluster that
    // already has a member on loopback.
    if is_loopback(address) {
        return !member_addresses.any(is_loopback);
    }

    match host {
        Host::Name(name) => !is_dns_name(name),
        Host::Ip(ip) => is_unsafe_ip(ip),
    }
}

/// The host part of an address that a joining node advertises, parsed so that the leader can reject
/// unsafe addresses before it adds the member.
enum Host<'a> {
    Name(&'a str),
    Ip(IpAddr),
}

/// Parses the host of `host:port`. Returns `None` if the port is missing or invalid, or if brackets
/// do not enclose an IPv6 address.
fn parse_host(address: &str) -> Option<Host<'_>> {
    let (host, port) = address.rsplit_once(':')?;

    // `parse` alone would accept a sign.
    let has_only_digits = port.bytes().all(|byte| byte.is_ascii_digit());
    if !has_only_digits || port.parse::<u16>().ok()? == 0 {
        return None;
    }

    if let Some(rest) = host.strip_prefix('[')
        && let Some(ipv6) = rest.strip_suffix(']')
    {
        // An IPv4 address such as `::ffff:127.0.0.1` must be checked by the rules for IPv4.
        return Some(Host::Ip(IpAddr::V6(ipv6.parse().ok()?).to_canonical()));
    }

    match host.parse::<Ipv4Addr>() {
        Ok(ip) => Some(Host::Ip(IpAddr::V4(ip))),
        Err(_) => Some(Host::Name(host)),
    }
}

fn is_unsafe_ip(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        // Includes 169.254.169.254, where clouds serve instance credentials.
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    is_link_local || ip.is_unspecified() || ip.is_multicast()
}

fn is_dns_name(name: &str) -> bool {
    let mut labels = name.strip_suffix('.').unwrap_or(name).split('.');

    // Resolvers read `127.1`, `2130706433` and `0x7f000001` as IP addresses, which would bypass the
    // checks for those.
    let last_label = labels.clone().next_back().unwrap_or_default();
    name.len() <= NAME_BYTES_MAX && !is_number(last_label) && labels.all(is_dns_label)
}

/// Whether a label is a decimal or hexadecimal number.
fn is_number(label: &str) -> bool {
    match label.strip_prefix("0x").or_else(|| label.strip_prefix("0X")) {
        Some(digits) => digits.bytes().all(|byte| byte.is_ascii_hexdigit()),
        None => label.bytes().all(|byte| byte.is_ascii_digit()),
    }
}

fn is_dns_label(label: &str) -> bool {
    (1..=LABEL_BYTES_MAX).contains(&label.len())
        && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

fn is_loopback(address: &str) -> bool {
    match parse_host(address) {
        Some(Host::Ip(ip)) => ip.is_loopback(),
        Some(Host::Name(name)) => {
            let name = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
            name == "localhost" || name.ends_with(".localhost")
        }
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NETWORK: [&str; 2] = ["10.0.0.1:7401", "node-2:7401"];
    const ONE_MACHINE: [&str; 2] = ["127.0.0.1:7401", "localhost:7411"];

    fn rejected(address: &str, others: [&str; 2]) -> bool {
        is_unsafe_for_peers(address, others.into_iter())
    }

    #[test]
    fn unsafe_or_malformed_peer_address_is_rejected() {
        for invalid in [
            "0.0.0.0:7401",
            "[::]:7401",
            "169.254.169.254:80",
            "[fe80::1]:7401",
            "[::ffff:169.254.169.254]:80",
            "224.0.0.1:7401",
            "[ff02::1]:7401",
            "255.255.255.255:7401",
            "10.0.0.4:0",
            "10.0.0.4:65536",
            "10.0.0.4:+7401",
            "10.0.0.4",
            ":7401",
            "[10.0.0.4]:7401",
            "fd00::4:7401",
            "2852039166:80",
            "0xa9fea9fe:80",
            "169.254.43518:80",
            "node 4:7401",
            "node-4/../:7401",
            "node..4:7401",
            "me@node-4:7401",
            "node-4:7401\r\nx:1",
        ] {
            assert!(rejected(invalid, NETWORK) && rejected(invalid, ONE_MACHINE), "{invalid:?}");
        }
        assert!(rejected(&format!("{}:7401", "a.".repeat(200)), NETWORK), "too long for a name");
        for valid in [
            "10.0.0.4:7401",
            "[fd00::4]:7401",
            "node-4:7401",
            "node_4.cluster.local.:1",
            "3f2a9c8b7d6e:7401",
        ] {
            assert!(!rejected(valid, NETWORK) && !rejected(valid, ONE_MACHINE), "{valid:?}");
        }
    }

    #[test]
    fn loopback_address_is_accepted_only_in_loopback_cluster() {
        for own in [
            "127.0.0.1:7431",
            "127.9.9.9:7431",
            "[::1]:7431",
            "[::ffff:127.0.0.1]:7431",
            "localhost:7431",
            "LocalHost.:7431",
            "node.localhost:7431",
        ] {
            assert!(rejected(own, NETWORK), "{own:?}");
            assert!(!rejected(own, ONE_MACHINE), "{own:?}");
        }
    }
}
