//! Runs the examples of the walkthrough and of the operations' descriptions as a reader would paste
//! them: each file in one shell, and all files in reading order. Every response must have the
//! documented status, fields and texts. A JSON object with the key `…` is an excerpt, and only its
//! other fields are compared.
//!
//! With `OARLOCK_WRITE_DOCS=1`, an outdated response body is replaced with the real one. The status
//! and the hidden `jq` condition are never rewritten.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use self::examples::{Example, Response, TAGS, description_path, examples};
use super::normalize::normalize;
use crate::support::cluster::{Cluster, STABLE_LEADER};
use crate::support::requires::{CURL, JQ, require};

#[expect(dead_code, reason = "only the OpenAPI document needs the request bodies")]
#[path = "../../../src/protocols/http/tests/openapi/examples.rs"]
mod examples;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Makes `curl` append each response status to `$RECORD.status`, and keep the last body in
/// `$RECORD.body`. `set -a` exports the examples' variables for the `jq` conditions.
const PRELUDE: &str = r#"
set -a
NODE=http://127.0.0.1:7400
curl() {
    command curl -S --max-time 30 --dump-header "$RECORD.head" "$@" | tee "$RECORD.body"
    head -n 1 "$RECORD.head" | cut -d ' ' -f 2 >>"$RECORD.status"
}
"#;

/// Values that differ between runs or nodes, although they are not numbers.
const VARYING_FIELDS: &[&str] =
    &["estimate_ms", "lag_entries", "snapshot_index", "complete_from", "comparisons", "links"];

/// The key that stands for the fields that a documented object leaves out.
const OMITTED_FIELDS: &str = "…";

fn pages() -> Vec<(PathBuf, String)> {
    let read = |path: &Path| fs::read_to_string(path).expect("read a page");
    let descriptions = TAGS.iter().copied().map(description_path);
    let paths = std::iter::once("docs/api/README.md".to_owned()).chain(descriptions);
    let paths = paths.map(|path| Path::new(ROOT).join(path));
    paths.map(|path| (path.clone(), read(&path))).collect()
}

/// Returns whether two JSON values are equal, apart from numbers, ids and times.
fn is_equivalent(shown: &Value, real: &Value) -> bool {
    match (shown, real) {
        (Value::Object(shown), Value::Object(real)) => {
            let is_excerpt = shown.contains_key(OMITTED_FIELDS);
            shown.keys().chain(real.keys()).all(|key| match (shown.get(key), real.get(key)) {
                _ if key == OMITTED_FIELDS || VARYING_FIELDS.contains(&key.as_str()) => true,
                (Some(shown), Some(real)) => is_equivalent(shown, real),
                (None, Some(_)) => is_excerpt,
                _ => false,
            })
        }
        // Some lists are ordered by random ids.
        (Value::Array(shown), Value::Array(real)) => {
            shown.len() == real.len()
                && shown.iter().all(|shown| real.iter().any(|real| is_equivalent(shown, real)))
        }
        (Value::String(shown), Value::String(real)) => normalize(shown) == normalize(real),
        (Value::Number(_), Value::Number(_)) => true,
        _ => shown == real,
    }
}

/// Returns whether a documented body matches the real one. A text body can be an excerpt, and a
/// stream can repeat lines, so each documented line only has to occur somewhere in it.
fn matches(response: &Response<'_>, shown: &str, real: &str) -> bool {
    if response.is_json {
        let parse = |text| serde_json::from_str::<Value>(text).ok();
        return parse(shown).zip(parse(real)).is_some_and(|(a, b)| is_equivalent(&a, &b));
    }
    let real = normalize(real).join(" ");
    !shown.is_empty() && shown.lines().all(|line| real.contains(&normalize(line).join(" ")))
}

/// Runs the examples of one page in one shell. Example `n` leaves its results in `records/n.*`.
fn run_page(examples: &[Example<'_>], addresses: &[(&str, &str)], records: &Path) {
    let mut script = PRELUDE.to_owned();
    for (number, example) in examples.iter().enumerate() {
        write!(script, "RECORD={number}\n{}", example.script).expect("write to a string");
        if let Some(response) = example.response.as_ref().filter(|response| response.is_json) {
            let check = response.check.unwrap_or("true");
            writeln!(script, "jq . <{number}.body >{number}.json").expect("write to a string");
            writeln!(script, "jq '{check}' <{number}.body >{number}.check")
                .expect("the write succeeds");
        }
    }
    let script = addresses.iter().fold(script, |script, (shown, real)| script.replace(shown, real));
    let mut bash = Command::new("bash");
    // Streams get more time than a reader needs, because the host may be slow.
    let script = script.replace("/tmp/", "./").replace("--max-time 2 ", "--max-time 6 ");
    bash.args(["-c", &script]).current_dir(records);
    bash.stdin(Stdio::null()).output().expect("run bash");
}

/// Checks the recorded results of a page. Returns the page with its outdated responses replaced.
fn check_page(path: &Path, page: &str, records: &Path) -> String {
    let mut updated = page.to_owned();
    // Work backwards, so that a replacement does not move the remaining bodies.
    for (number, example) in examples(page).iter().enumerate().rev() {
        let recorded = |kind: &str| {
            fs::read_to_string(records.join(format!("{number}.{kind}"))).unwrap_or_default()
        };
        let context =
            format!("{}:\n{}returned {}", path.display(), example.script, recorded("body"));
        let mut statuses: Vec<u16> = recorded("status").lines().flat_map(str::parse).collect();
        assert_eq!(statuses.len(), example.script.matches("curl ").count(), "{context}");
        if let Some(response) = &example.response {
            assert_eq!(statuses.pop(), Some(response.status), "{context}");
            assert!(
                !response.is_json || recorded("check") == "true\n",
                "check failed for {context}"
            );
            let real = recorded(if response.is_json { "json" } else { "body" });
            if !matches(response, &page[response.body.clone()], &real) {
                updated.replace_range(response.body.clone(), &format!("{}\n", real.trim_end()));
            }
        }
        assert!(statuses.iter().all(|status| *status < 300), "{statuses:?} from {context}");
    }
    updated
}

#[test]
#[ignore = "needs curl and jq"]
fn api_examples_return_documented_responses() {
    require(&[CURL, JQ]);
    // The examples of access control have a second cluster, because they turn on authentication.
    let clusters = [Cluster::with(STABLE_LEADER), Cluster::with(STABLE_LEADER)];
    let leader = |cluster: &Cluster| cluster.api(cluster.leader(None)).to_owned();
    let (first, second) = (leader(&clusters[0]), leader(&clusters[1]));
    let addresses = [("127.0.0.1:7400", first.as_str()), ("127.0.0.1:7500", second.as_str())];
    let mut count = 0;
    for (path, page) in pages() {
        let records = tempfile::tempdir().expect("create a temporary directory");
        let examples = examples(&page);
        count += examples.len();
        run_page(&examples, &addresses, records.path());
        let updated = check_page(&path, &page, records.path());
        if updated != page && std::env::var_os("OARLOCK_WRITE_DOCS").is_some() {
            fs::write(&path, updated).expect("update the page");
            continue;
        }
        let difference = page.lines().zip(updated.lines()).find(|(shown, real)| shown != real);
        assert!(
            updated == page,
            "{} shows an outdated response; run `just references`: {difference:?}",
            path.display()
        );
    }
    assert!(count > 70, "only {count} examples were found");
}

#[test]
fn responses_are_compared_by_fields_and_words() {
    let same = |shown: &str, real: &str| {
        let parse = |text| serde_json::from_str::<Value>(text).expect("the JSON parses");
        is_equivalent(&parse(shown), &parse(real))
    };
    assert!(same(r#"{"token": 1, "text": "for 2 s"}"#, r#"{"token": 7, "text": "for 9 ms"}"#));
    assert!(!same(r#"{"token": 1}"#, r#"{"token": 1, "held": true}"#));
    assert!(!same(r#"{"held": false}"#, r#"{"held": true}"#));
    assert!(!same(r#"["held"]"#, r#"["free"]"#));

    let excerpt = r#"{"held": true, "…": "…"}"#;
    assert!(same(excerpt, r#"{"token": 1, "held": true}"#));
    assert!(!same(excerpt, r#"{"token": 1, "held": false}"#));
    assert!(!same(excerpt, r#"{"token": 1}"#));
}

#[test]
fn every_operation_has_an_example() {
    let document =
        fs::read_to_string(format!("{ROOT}/docs/api/openapi.json")).expect("read OpenAPI");
    let document: Value = serde_json::from_str(&document).expect("the JSON parses");
    let all: String = pages().into_iter().map(|(_, text)| text).collect();
    let examples = examples(&all);
    for (path, methods) in document["paths"].as_object().expect("`paths` is an object") {
        for method in methods.as_object().expect("the value is an object").keys() {
            let has_example = examples.iter().any(|example| example.calls(method, path));
            assert!(has_example, "no description has an example of {method} {path}");
        }
    }
}
