//! What people see as the owner of a lock that a client of another protocol takes.

use std::net::SocketAddr;

use oarlock_core::ids::Owner;
use oarlock_service::caller::Caller;

/// Longest part that a client chooses.
const NAME_BYTES_MAX: usize = 128;

/// The owner of a lock whose client names none: its credential, or else the `kind` of client.
pub(crate) fn unnamed(caller: &Caller, kind: &str, address: Option<SocketAddr>) -> Owner {
    owner(if caller.name() == "-" { kind } else { caller.name() }, address)
}

/// A name, shortened and without control characters, and the address if it is known.
pub(crate) fn owner(name: &str, address: Option<SocketAddr>) -> Owner {
    let mut short: String = name.chars().filter(|it| !it.is_control()).collect();
    short.truncate(short.floor_char_boundary(NAME_BYTES_MAX));
    let address = address.map(|address| address.to_string()).unwrap_or_default();
    let joined = format!("{} {address}", short.trim());
    let text = if joined.trim().is_empty() { "unknown" } else { joined.trim() };
    Owner::new(text).expect("a short text without control characters is an owner")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_of_a_client_makes_an_owner() {
        let address = "127.0.0.1:5".parse().ok();
        assert_eq!(owner("\r\n", address).as_str(), "127.0.0.1:5");
        assert_eq!(owner(" ", None).as_str(), "unknown");
        let long = owner(&"é".repeat(500), address);
        assert_eq!(long.as_str().len(), NAME_BYTES_MAX + " 127.0.0.1:5".len());
    }
}
