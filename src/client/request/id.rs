//! Request ids, by which the cluster recognizes the retry of a write.

use std::time::Duration;

use crate::clock::ms;
use crate::host::with_host;

/// Generates a request id. An application that sets one on its acquire can safely retry after an
/// unknown outcome, even from another process.
///
/// The id is a version 7 UUID: a timestamp followed by 74 random bits. Nodes keep the last minute's
/// ids sorted, and look up time-ordered ids much faster than random ones.
pub fn request_id() -> String {
    // The time only sorts ids, so any value is correct.
    request_id_at(with_host(|host| host.since_epoch()).unwrap_or_default())
}

fn request_id_at(since_epoch: Duration) -> String {
    // A version 7 UUID is a random one whose first 48 bits are the time in milliseconds.
    let mut bytes = with_host(|host| host.random_u128()).to_le_bytes();
    bytes[..6].copy_from_slice(&ms(since_epoch).to_be_bytes()[2..]);
    let builder = uuid::Builder::from_random_bytes(bytes).with_version(uuid::Version::SortRand);
    builder.into_uuid().to_string()
}

#[cfg(test)]
mod tests {
    use uuid::{Uuid, Variant};

    use super::*;

    #[test]
    fn request_id_is_uuid_v7_with_timestamp() {
        let time = Duration::from_millis(1_800_000_000_123);
        let id = Uuid::parse_str(&request_id_at(time)).expect("the UUID is valid");
        assert_eq!((id.get_version_num(), id.get_variant()), (7, Variant::RFC4122));
        assert_eq!(
            id.get_timestamp().map(|time| time.to_unix()),
            Some((1_800_000_000, 123_000_000))
        );
        assert_ne!(request_id_at(time), id.to_string());
    }
}
