//! Packs encoded rows into a block of bytes. Snapshots and the state store both persist this
//! format.
//!
//! Each row is `[length u32 LE][key][length u32 LE][value]`.

use std::io;

use crate::codec::invalid;

/// Returns the bytes that a row takes in a block.
pub(crate) fn row_bytes(key: &[u8], value: &[u8]) -> usize {
    2 * size_of::<u32>() + key.len() + value.len()
}

/// Appends a row.
pub(crate) fn push(block: &mut Vec<u8>, key: &[u8], value: &[u8]) -> io::Result<()> {
    for part in [key, value] {
        let length = u32::try_from(part.len()).map_err(|_| invalid("a row is too long"))?;
        block.extend_from_slice(&length.to_le_bytes());
        block.extend_from_slice(part);
    }
    Ok(())
}

/// Removes the first row from a non-empty block and returns its key and value.
pub(crate) fn take<'a>(block: &mut &'a [u8]) -> io::Result<(&'a [u8], &'a [u8])> {
    Ok((take_part(block)?, take_part(block)?))
}

/// Removes one length-prefixed key or value from the start of a block.
fn take_part<'a>(block: &mut &'a [u8]) -> io::Result<&'a [u8]> {
    if let Some((length, rest)) = block.split_first_chunk::<4>()
        && let Some((part, rest)) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)
    {
        *block = rest;
        return Ok(part);
    }
    Err(invalid("a row is truncated"))
}
