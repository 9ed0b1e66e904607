//! Parses the examples in `descriptions` and in the walkthrough.
//!
//! These files are the single source of the examples. `tests/it/docs/api_docs.rs` runs them against
//! a cluster, and the `OpenAPI` document includes those of the descriptions.
//!
//! An example is an `sh` block. It can be followed by the response to its last request, and by a
//! `jq` condition in an HTML comment, which readers do not see:
//!
//! ````text
//! ```sh
//! curl -s "$NODE/v1/locks/web" -d '{"owner": "anna", "ttl_ms": 60000}'
//! ```
//!
//! Response `200 OK`:
//!
//! ```json
//! { … }
//! ```
//!
//! <!-- check: .token >= 1 -->
//! ````

use std::ops::Range;

/// The tags of the operations, in reading order. Their examples run in this order.
pub(crate) const TAGS: &[&str] = &[
    "locks", "leases", "sessions", "values", "holders", "freezes", "watch", "history", "fence",
    "members", "cluster", "tokens",
];

/// Returns the file that describes the operations of a tag, relative to the repository.
pub(crate) fn description_path(tag: &str) -> String {
    format!("src/protocols/http/tests/openapi/descriptions/{tag}.md.in")
}

pub(crate) struct Example<'a> {
    pub(crate) script: &'a str,
    pub(crate) response: Option<Response<'a>>,
}

pub(crate) struct Response<'a> {
    pub(crate) status: u16,
    pub(crate) is_json: bool,
    /// The position of the body in the page.
    pub(crate) body: Range<usize>,
    pub(crate) check: Option<&'a str>,
}

pub(crate) fn examples(page: &str) -> Vec<Example<'_>> {
    let starts = page.match_indices("```sh\n").map(|(at, fence)| at + fence.len());
    starts
        .map(|start| {
            let (script, rest) = page[start..].split_once("```\n").expect("the end of the block");
            Example { script, response: response(page, rest) }
        })
        .collect()
}

/// Parses the response at the start of `rest`, which is a suffix of `page`.
fn response<'a>(page: &'a str, rest: &'a str) -> Option<Response<'a>> {
    let (status, rest) = rest.strip_prefix("\nResponse `")?.split_once(' ')?;
    let (language, rest) = rest.split_once("```")?.1.split_once('\n')?;
    let start = page.len() - rest.len();
    let (body, rest) = rest.split_once("```\n")?;
    let check = rest.strip_prefix("\n<!-- check: ").and_then(|rest| rest.split(" -->").next());
    Some(Response {
        status: status.parse().ok()?,
        is_json: language == "json",
        body: start..start + body.len(),
        check,
    })
}

impl Example<'_> {
    /// Returns the text between two delimiters in the example's last `curl` command.
    fn argument(&self, start: &str, ends: &[char]) -> Option<&str> {
        let command = self.script.lines().rfind(|line| line.contains("curl "))?;
        command.split_once(start)?.1.split(ends).next()
    }

    /// Returns whether the last request uses this method and path template, such as
    /// `/v1/leases/{id}`. A trailing `{name}` matches the rest of the path.
    pub(crate) fn calls(&self, method: &str, template: &str) -> bool {
        let Some(path) = self.argument("$NODE", &['"', '?']) else { return false };
        let implied = if self.argument(" -d ", &[]).is_some() { "POST" } else { "GET" };
        let (segments, expected) = (path.split('/').count(), template.split('/').count());
        let mut pairs = template.split('/').zip(path.split('/'));
        self.argument("-X ", &[' ']).unwrap_or(implied).eq_ignore_ascii_case(method)
            && (segments == expected || template.ends_with("{name}") && segments > expected)
            && pairs.all(|(expected, found)| expected == found || expected.starts_with('{'))
    }

    /// Returns the body of the last request, in which shell variables appear as `'$NAME'`.
    pub(crate) fn request_body(&self) -> Option<&str> {
        Some(self.argument(" -d '", &[])?.rsplit_once('\'')?.0)
    }
}
