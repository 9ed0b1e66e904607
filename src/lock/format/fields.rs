//! Reads and writes a value as a sequence of fields, of which the first ones determine the rest.
//!
//! The codec stores an enum as the number of its variant followed by the fields of that variant,
//! and adds nothing around a struct or a tuple. Nested enums and structs thus have the same bytes
//! as a flat sequence of their numbers and fields. Writing such a sequence needs no copy of the
//! value in another type, and reading it needs no conversion.

use serde::Deserialize;
use serde::de::{Error, SeqAccess};

/// The length that is declared for a sequence of fields. The real number is not known in advance.
/// The codec does not store the length of a tuple, and allows reading fewer fields.
pub(super) const ANY_LENGTH: usize = usize::MAX;

/// Reads the next field.
#[inline]
pub(super) fn read<'de, R: SeqAccess<'de>, T: Deserialize<'de>>(
    reader: &mut R,
) -> Result<T, R::Error> {
    reader.next_element()?.ok_or_else(|| R::Error::custom("a field is missing"))
}
