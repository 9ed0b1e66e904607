//! Finds the `serial` of a state, by which Terraform orders its versions. `OpenTofu` does not encrypt
//! that field.
//!
//! `serde_json` cannot continue a document at a later call, so it would need the whole state in memory.

/// Longer than `"serial":` with any 64-bit number.
const MEMBER_BYTES_MAX: usize = 32;

/// A search for the top-level member `serial` in a JSON object that arrives in pieces.
#[derive(Default)]
pub(super) struct SerialSearch {
    /// The number of objects and arrays that are open.
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
    /// The start of the current top-level member, without the whitespace between its tokens.
    member: Vec<u8>,
}

impl SerialSearch {
    /// Scans the next piece, and returns the serial if it ends there.
    pub(super) fn scan(&mut self, piece: &[u8]) -> Option<u64> {
        for &byte in piece {
            if self.is_in_string {
                self.is_in_string = self.is_escaped || byte != b'"';
                self.is_escaped = !self.is_escaped && byte == b'\\';
                self.record(byte);
                continue;
            }

            if self.depth == 1
                && matches!(byte, b',' | b'}')
                && let Some(serial) = self.end_member()
            {
                return Some(serial);
            }
            match byte {
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' => self.depth = self.depth.saturating_sub(1),
                b',' | b' ' | b'\t' | b'\r' | b'\n' => {}
                _ => {
                    self.is_in_string = byte == b'"';
                    self.record(byte);
                }
            }
        }
        None
    }

    fn record(&mut self, byte: u8) {
        if self.depth == 1 && self.member.len() < MEMBER_BYTES_MAX {
            self.member.push(byte);
        }
    }

    /// Returns the value of the member that has just ended, if it is the serial.
    fn end_member(&mut self) -> Option<u64> {
        let member = std::mem::take(&mut self.member);
        serde_json::from_slice(member.strip_prefix(br#""serial":"#)?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serial_is_found_only_at_top_level_wherever_state_is_split() {
        for (state, expected) in [
            ("{\n  \"version\": 4,\n  \"serial\" : 17,\n  \"lineage\": \"l\"\n}", Some(17)),
            (r#"{"a":{"serial":1},"b":[{"serial":2},3],"serial":4}"#, Some(4)),
            (r#"{"a":"\",\"serial\":1,{","b":"\\","serial":2}"#, Some(2)),
            (r#"{"serial":18446744073709551615}"#, Some(u64::MAX)),
            (r#"{"serial":1844674407370955161500000000}"#, None),
            (r#"{"serial":"1"}"#, None),
            (r#"{"serial":[1]}"#, None),
            (r#"{"serial":-1}"#, None),
            (r#"{"se rial":1,"serials":2}"#, None),
            (r#"[{"serial":1}]"#, None),
            ("}]not JSON", None),
        ] {
            for split in 0..state.len() {
                let (first, second) = state.as_bytes().split_at(split);
                let mut search = SerialSearch::default();
                let serial = search.scan(first).or_else(|| search.scan(second));
                assert_eq!(serial, expected, "{state}, split at {split}");
            }
        }
    }
}
