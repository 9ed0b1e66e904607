//! Reads the TOML files that people write for `freeze --apply` and `tokens apply`.

use std::ops::Range;
use std::path::Path;

use oarlock_text::{invisible, text};

use crate::cli::flags::warning::warn;
use crate::cli::output::error::CliError;
use crate::cli::output::escape::escape_line;

/// Decodes a file and passes its text to `parse`. Invisible characters are a likely cause of an
/// error, and are added to it. In a valid file, they cause a warning.
pub(super) fn read<T>(
    bytes: &[u8],
    parse: impl FnOnce(&str) -> Result<T, String>,
) -> Result<T, String> {
    let text = text::decode(bytes).map_err(|error| error.to_string())?;
    let invisible: Vec<String> = invisible::warnings(text).collect();
    match parse(text) {
        Err(reason) if !invisible.is_empty() => Err(format!("{reason}; {}", invisible.join(" "))),
        parsed => {
            for warning in &invisible {
                warn(warning);
            }
            parsed
        }
    }
}

/// Returns a usage error that names the file.
pub(crate) fn file_error(path: &Path, reason: &str) -> CliError {
    CliError::usage(escape_line(&format!("{}: {reason}", path.display())))
}

pub(super) fn describe_syntax_error(text: &str, error: &toml::de::Error) -> String {
    let span = error.span().unwrap_or_default();
    let advice = invisible::quote_advice(text, span.start);
    let message = error.message().replace("expected a sequence", "expected a list in brackets");
    at_line(text, &span, &format!("{}{advice}", message.trim_end()))
}

/// Prefixes a message with the number of the line in which `span` starts.
pub(super) fn at_line(text: &str, span: &Range<usize>, message: &str) -> String {
    let before = text.get(..span.start).unwrap_or_default();
    format!("line {}: {message}", before.split('\n').count())
}
