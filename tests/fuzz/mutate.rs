//! Random mutations of the kind that often break decoders.

use oarlock_storage::testing::Random;

/// Maximum input size. Larger inputs only take more time.
const INPUT_BYTES_MAX: usize = 4096;

const INTERESTING: &[&[u8]] = &[
    b"\0",
    b"\xff",
    b"\xff\xff\xff\xff",
    b"\xff\xff\xff\xff\xff\xff\xff\xff",
    b"\x7f\xff\xff\xff",
    b"\xfb\xff\xff",
    b"\xfd\xff\xff\xff\xff\xff\xff\xff\xff",
    b"\"",
    b"{\"",
    b"[[[[[[[[",
    b"%2F%2e%2e/",
    b"%ff",
    b"\xed\xa0\x80",
    b"-1",
    b"1e400",
    b"18446744073709551616",
    b"\r\n\r\n",
];

/// Returns a random input with one to four mutations, sometimes spliced with another input first.
pub(crate) fn mutant(random: &mut Random, inputs: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = inputs[random.below(inputs.len())].clone();
    if random.below(8) == 0 {
        let other = &inputs[random.below(inputs.len())];
        bytes.truncate(random.below(bytes.len() + 1));
        bytes.extend_from_slice(&other[random.below(other.len() + 1)..]);
    }
    for _ in 0..=random.below(4) {
        mutate_once(random, &mut bytes);
    }
    bytes.truncate(INPUT_BYTES_MAX);
    bytes
}

fn mutate_once(random: &mut Random, bytes: &mut Vec<u8>) {
    let at = random.below(bytes.len() + 1);
    match random.below(6) {
        0 if at < bytes.len() => bytes[at] ^= 1 << random.below(8),
        1 if at < bytes.len() => bytes[at] = u8::try_from(random.below(256)).unwrap_or(0),
        2 => bytes.truncate(at),
        3 => {
            let until = (at + 1 + random.below(16)).min(bytes.len());
            bytes.drain(at.min(until)..until);
        }
        4 => {
            let from = random.below(bytes.len() + 1);
            let until = (from + random.below(32)).min(bytes.len());
            let copied = bytes[from..until].to_vec();
            bytes.splice(at..at, copied);
        }
        _ => {
            let token = INTERESTING[random.below(INTERESTING.len())];
            bytes.splice(at..at, token.iter().copied());
        }
    }
}
