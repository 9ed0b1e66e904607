//! Runs the examples in `docs/api`. Each page gets its own variables, and all share one cluster.
//! Every request in an `sh` block must return the status and satisfy the condition in the comment
//! below it.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::support::cluster::Cluster;
use crate::support::requires::{BASH, CURL, JQ, is_missing};

const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/api");

/// A request in an `sh` block, with the expectations from the comments below it.
#[derive(Default)]
struct Example {
    script: String,
    status: String,
    condition: String,
    /// Variables to set from the response.
    saves: Vec<(String, String)>,
}

impl Example {
    /// Returns whether this example uses the given method and documented path, such as
    /// `/v1/leases/{id}`. A trailing `{name}` matches the rest of the path.
    fn calls(&self, method: &str, described: &str) -> bool {
        let after = |start: &str, ends: &[char]| {
            self.script.split_once(start).and_then(|(_, rest)| rest.split(ends).next())
        };
        let implied = if self.script.contains(" -d ") { "POST" } else { "GET" };
        let path = after("$NODE", &['"', '?']).unwrap_or_default();
        let segments = path.split('/').count();
        let wanted = described.split('/').count();
        let is_open_ended = described.ends_with("{name}");
        let mut pairs = described.split('/').zip(path.split('/'));
        after("-X ", &[' ']).unwrap_or(implied) == method
            && (segments == wanted || is_open_ended && segments > wanted)
            && pairs.all(|(wanted, found)| wanted == found || wanted.starts_with('{'))
    }
}

fn pages() -> Vec<(String, String)> {
    let mut pages: Vec<(String, String)> = fs::read_dir(DIR)
        .expect("docs/api")
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
        .map(|path| (path.display().to_string(), fs::read_to_string(&path).expect("a page")))
        .collect();
    // The page about tokens comes last, because afterwards the cluster requires a token for every
    // request.
    pages.sort_by_key(|(path, _)| (path.ends_with("tokens.md"), path.clone()));
    pages
}

fn examples(page: &str) -> Vec<Example> {
    let mut examples = Vec::new();
    let mut open: Option<Example> = None;
    for line in page.lines() {
        match (&mut open, line) {
            (None, "```sh") => open = Some(Example::default()),
            (None, _) => {}
            (Some(_), "```") => examples.extend(open.take()),
            (Some(example), line) => match line.strip_prefix("# ") {
                None => {
                    if !example.status.is_empty() {
                        examples.push(std::mem::take(example));
                    }
                    example.script.extend([line, "\n"]);
                }
                Some(comment) => expect(example, comment),
            },
        }
    }
    examples
}

fn expect(example: &mut Example, comment: &str) {
    if comment.starts_with(|first: char| first.is_ascii_digit()) {
        let (status, condition) = comment.split_once(' ').unwrap_or((comment, ""));
        (example.status, example.condition) = (status.to_owned(), condition.to_owned());
    } else if let Some((variable, path)) = comment.split_once(" = ") {
        example.saves.push((variable.to_owned(), path.to_owned()));
    }
}

/// Returns the output of `jq`, or `None` if the expression gives false or null.
fn jq(expression: &str, body: &str, variables: &BTreeMap<String, String>) -> Option<String> {
    let mut jq = Command::new("jq");
    jq.args(["-e", "-r", expression]).envs(variables);
    let mut jq = jq.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("jq is there");
    let mut stdin = jq.stdin.take().expect("its input");
    stdin.write_all(body.as_bytes()).expect("jq reads all of it");
    drop(stdin);
    let output = jq.wait_with_output().expect("jq ends");
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    output.status.success().then_some(text)
}

fn run(page: &str, example: &Example, variables: &mut BTreeMap<String, String>) {
    let script = format!(
        "curl() {{ command curl -sS --max-time 20 -w '\\n%{{http_code}}' \"$@\"; }}\n{}",
        example.script
    );
    let mut bash = Command::new("bash");
    let output = bash.args(["-c", &script]).envs(&*variables).stdin(Stdio::null()).output();
    let output = output.expect("bash is there");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let (body, status) = text.rsplit_once('\n').unwrap_or(("", &text));
    let what = format!("{page}\n{}\nanswered {status}: {body}", example.script);
    assert_eq!(status, example.status, "{what}");
    if let Some(wanted) = example.condition.strip_prefix("text: ") {
        assert!(body.contains(wanted), "{wanted}\n{what}");
    } else if !example.condition.is_empty() {
        assert!(jq(&example.condition, body, variables).is_some(), "{}\n{what}", example.condition);
    }
    for (variable, path) in &example.saves {
        let value = jq(path, body, variables).unwrap_or_else(|| panic!("{path}\n{what}"));
        variables.insert(variable.clone(), value);
    }
}

#[test]
fn api_examples_return_documented_responses() {
    if is_missing(&[BASH, CURL, JQ]) {
        return;
    }
    let cluster = Cluster::start();
    let mut ran = 0;
    for (page, text) in pages() {
        let node = format!("http://{}", cluster.api(ran % 3 + 1));
        let mut variables = BTreeMap::from([("NODE".to_owned(), node)]);
        for example in examples(&text) {
            run(&page, &example, &mut variables);
            ran += 1;
        }
    }
    assert!(ran > 40, "only {ran} lines were found");
}

#[test]
fn every_operation_has_an_example() {
    let described = fs::read_to_string(format!("{DIR}/openapi.json")).expect("the description");
    let described: Value = serde_json::from_str(&described).expect("JSON");
    let all: String = pages().into_iter().map(|(_, text)| text).collect();
    let examples = examples(&all);
    let paths = described["paths"].as_object().expect("paths");
    for (path, methods) in paths {
        for method in methods.as_object().expect("methods").keys() {
            let method = method.to_uppercase();
            let is_tried = examples.iter().any(|example| example.calls(&method, path));
            assert!(is_tried, "no page has a line that tries {method} {path}");
        }
    }
    let kinds = described["components"]["schemas"]["Problem"]["properties"]["type"]["enum"].clone();
    for kind in kinds.as_array().expect("kinds") {
        let row = format!("| `{}` |", kind.as_str().unwrap_or_default());
        assert!(all.contains(&row), "errors.md has no row for {kind}");
    }
}
