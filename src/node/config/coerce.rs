//! Settings as users write them in the file and in variables, brought into the type of their default.
//!
//! Variables are text, and templates put numbers and truth values into quotes. The default of a setting tells
//! what its value is: `OARLOCK_CLUSTER_NAME=2024` is a name, `OARLOCK_NODE_ID=2` a number.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use oarlock_text::text;
use toml::{Table, Value};

/// Prefix of the environment variables that override the file.
pub const ENVIRONMENT_PREFIX: &str = "OARLOCK_";

/// Names below this likeness, from 0 to 1, do not mean each other.
const LIKENESS_MIN: f64 = 0.8;

/// The variables that override a setting, or the name of one that is not UTF-8.
pub(super) fn variables(
    environment: impl Iterator<Item = (OsString, OsString)>,
    defaults: &Table,
) -> Result<BTreeMap<String, String>, String> {
    let named = environment.filter_map(|(name, value)| Some((name.into_string().ok()?, value)));
    let ours = named.filter(|(name, _)| setting(defaults, name).is_some());
    let read = ours.map(|(name, value)| match value.into_string() {
        Ok(value) => Ok((name, value)),
        Err(_) => Err(name),
    });
    read.collect()
}

/// The setting that a variable overrides. Other programs use the prefix too: the command line for its
/// endpoints and tokens, and users' scripts.
fn setting(defaults: &Table, variable: &str) -> Option<String> {
    let setting = variable.strip_prefix(ENVIRONMENT_PREFIX)?.to_lowercase();
    defaults.contains_key(&setting).then_some(setting)
}

/// Puts the variables over the settings of the file. A variable that is set and empty counts as not set.
/// Returns a sentence for each value that does not fit.
pub(super) fn merge(
    table: &mut Table,
    defaults: &Table,
    variables: impl IntoIterator<Item = (String, String)>,
) -> Vec<String> {
    let mut problems = Vec::new();
    for (setting, value) in table.iter_mut() {
        if let Some(default) = defaults.get(setting)
            && let Value::String(given) = &*value
        {
            match fitted(given, default) {
                Ok(fitted) => *value = fitted,
                Err(kind) => problems.push(format!("{setting} is {kind}, not {given:?}.")),
            }
        }
    }
    for (name, given) in variables {
        let Some(setting) = setting(defaults, &name) else { continue };
        if text::value(&given).is_empty() {
            continue;
        }
        match fitted(&given, &defaults[&setting]) {
            Ok(value) => drop(table.insert(setting, value)),
            Err(kind) => problems.push(format!("{name} is {kind}, not {given:?}.")),
        }
    }
    problems
}

/// Variables that images and operators set beside a whole configuration.
const BESIDE_A_FILE: [&str; 4] =
    ["OARLOCK_DATA_DIR", "OARLOCK_BEHAVIOUR_LEVEL_MAX", "OARLOCK_LOG_LEVEL", "OARLOCK_LOG_FORMAT"];

/// Says so if neither the file nor a variable configures the node.
pub(super) fn emptiness(
    path: &Path,
    text: &str,
    variables: &BTreeMap<String, String>,
) -> Option<String> {
    let counts = |(name, given): (&String, &String)| {
        !BESIDE_A_FILE.contains(&name.as_str()) && !text::value(given).is_empty()
    };
    let is_empty = text.parse::<Table>().is_ok_and(|table| table.is_empty());
    (is_empty && !variables.iter().any(counts)).then(|| {
        format!(
            "THE CONFIGURATION IS EMPTY: {} has no setting, so this is node 1 of a trial cluster on loopback, without \
             TLS and access tokens. If a template or an export should have filled the file, stop the node and correct it.",
            path.display()
        )
    })
}

/// A sentence for each setting of the file that does not exist.
pub(super) fn unknown(table: &Table, defaults: &Table) -> Vec<String> {
    let is_unknown = |name: &&String| !defaults.contains_key(*name);
    table.keys().filter(is_unknown).map(|name| misnamed(name, defaults)).collect()
}

fn misnamed(name: &str, defaults: &Table) -> String {
    let likeness = |setting: &&String| strsim::jaro_winkler(name, setting);
    let nearest = defaults.keys().max_by(|a, b| likeness(a).total_cmp(&likeness(b)));
    match nearest.filter(|setting| likeness(setting) > LIKENESS_MIN) {
        Some(nearest) => format!("there is no setting `{name}`; `{nearest}` is the nearest."),
        None => format!("there is no setting `{name}`; cluster/sample.toml lists all."),
    }
}

/// Where and why a text is no TOML. The error of the library quotes the line, which may hold a secret.
pub(super) fn misread(text: &str, error: &toml::de::Error) -> String {
    let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
    let number = before.split('\n').count();
    let line = text.lines().nth(number - 1).unwrap_or_default();
    let left_side = line.split_once('=').map(|(setting, _)| setting.trim());
    // A line of a key that was pasted in may end with `=`, too.
    let name = left_side.filter(|it| it.chars().all(|c| c.is_ascii_lowercase() || c == '_'));
    let setting = name.map(|it| format!(" (`{it}`)")).unwrap_or_default();
    format!("line {number}{setting} is no TOML: {}.", error.message())
}

/// A text as a value of the default's type, or what the type is called.
fn fitted(given: &str, default: &Value) -> Result<Value, &'static str> {
    let given = text::value(given);
    let literal = || format!("value = {given}").parse::<Table>().ok()?.remove("value");
    match default {
        Value::Boolean(_) => text::truth(given).map(Value::Boolean).ok_or("true or false"),
        Value::Integer(_) => match (given.parse(), literal()) {
            (Ok(number), _) | (Err(_), Some(Value::Integer(number))) => Ok(Value::Integer(number)),
            (Err(_), _) => Err("a whole number"),
        },
        Value::Float(_) => given.parse().map(Value::Float).map_err(|_| "a number"),
        // The list of members has tables, every other list has words.
        Value::Array(items) if items.is_empty() && !given.starts_with('[') => {
            let words = given.split(',').map(|word| text::value(word).to_lowercase());
            Ok(Value::Array(words.filter(|word| !word.is_empty()).map(Value::String).collect()))
        }
        Value::Array(_) => literal()
            .filter(Value::is_array)
            .ok_or("a list in TOML, as `members` in cluster/sample.toml"),
        Value::String(_) | Value::Datetime(_) | Value::Table(_) => {
            Ok(Value::String(given.to_owned()))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt as _;

    use super::*;

    #[test]
    fn variables_of_any_encoding_are_read_and_the_unreadable_ones_named() {
        let bytes = |text: &[u8]| OsString::from_vec(text.to_vec());
        let environment = [
            (bytes(b"PATH"), bytes(b"\xff")),
            (bytes(b"OARLOCK_TOKEN"), bytes(b"\xff")),
            (bytes(b"OARLOCK_NODE_ID"), bytes(b"2")),
            (bytes(b"OARLOCK_DATA_DIR"), bytes(b"\xff")),
        ];
        let defaults: Table = "node_id = 1\ndata_dir = \"\"".parse().expect("TOML");
        let read = |environment: &[_]| variables(environment.iter().cloned(), &defaults);
        let node_id = ("OARLOCK_NODE_ID".to_owned(), "2".to_owned());
        assert_eq!(read(&environment[..3]), Ok([node_id].into()));
        assert_eq!(read(&environment), Err("OARLOCK_DATA_DIR".to_owned()));
    }

    #[test]
    fn a_file_without_a_setting_is_doubted_unless_variables_configure_the_node() {
        let is_doubted = |text, name: &str, given: &str| {
            let variables = [(name.to_owned(), given.to_owned())].into();
            emptiness(Path::new("a.toml"), text, &variables).is_some()
        };
        assert!(is_doubted("# A comment.\n\n", "OARLOCK_NODE_ID", ""));
        assert!(is_doubted("", "OARLOCK_DATA_DIR", "/var/lib/oarlock"));
        assert!(!is_doubted("", "OARLOCK_NODE_ID", "2"));
        assert!(!is_doubted("node_id = 1", "OARLOCK_NODE_ID", ""));
    }
}
