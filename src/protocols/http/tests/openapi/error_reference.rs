//! Generates `docs/api/errors.md` from the catalogue of error types, and tests that the file is
//! current.
//!
//! To update the file, run the test with `OARLOCK_WRITE_DOCS=1`.

use std::fmt::Write as _;

use crate::http::wire::problems::DESCRIPTIONS;

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/api/errors.md");

const INTRODUCTION: &str = "\
# Errors

<!-- Generated from src/protocols/http/wire/problems.rs by `just references`. -->

Every error has the content type `application/problem+json` (RFC 9457), and these fields. The
[walkthrough](README.md#3-release) has an example, and [the schema](endpoints.md#schema-problem)
lists the further fields that some types have.

| Field | Meaning |
|---|---|
| `type` | A stable identifier for programs. |
| `title`, `detail` | Text for people. The wording can change, and the text of clients is [escaped](../reference/input-output.md#text-of-other-clients). |
| `status` | The HTTP status. |
| `outcome` | `not_done`: the request had no effect. `unknown`: it may have taken effect, or may still do so. |

[Writing a client](writing-a-client.md#retries) explains when to retry. The types that end in
`-full` report a [limit](../reference/limits.md).

## Error types

| Type | Status | Meaning, and what to do |
|---|---|---|
";

const FIELDS: &str = "
## The field `auth_error`

`unauthenticated` and `jwt-undecided` always have this field, so that a client need not read `detail`.
Treat an unknown value like `other`.

| `auth_error` | Type | Meaning | What to do |
|---|---|---|---|
| `jwt-expired` | `unauthenticated` | The JWT has expired, or the issuer has retired its key. | If you can request JWTs, request a new one at once, and retry until your deadline. Otherwise, treat it like `other`. |
| `jwt-key-pending` | `jwt-undecided` | The JWT has an unknown key, which the next fetch of the issuer's keys may bring. | Retry. The fetch can take seconds, so present the last JWT that the cluster accepted, if you have one. |
| `other` | Both | Any other cause. | Retry a 503. After a 401, [reload your credentials](writing-a-client.md#credentials). |

## The field `retry_after_ms`

If an identity exceeds its quota of `requests_per_second`, `quota-exceeded` has `retry_after_ms`: the time
in which the quota provides another request. The request had no effect, so retry it after that time plus some
jitter, until your deadline. Waiting does not lift any other quota, so report a 429 without this field to the
caller. The header `Retry-After` does not tell the two apart, because every 429 has it.
";

fn page() -> String {
    let mut kinds = DESCRIPTIONS.to_vec();
    kinds.sort_by_key(|(kind, _)| kind.name);

    let mut page = INTRODUCTION.to_owned();
    for (kind, description) in kinds {
        let _ = writeln!(page, "| `{}` | {} | {} |", kind.name, kind.status, description.trim());
    }
    page + FIELDS
}

#[test]
fn error_reference_is_current() {
    let page = page();
    if std::env::var_os("OARLOCK_WRITE_DOCS").is_some() {
        std::fs::write(PATH, &page).expect("write the page");
    }
    assert!(
        std::fs::read_to_string(PATH).is_ok_and(|stored| stored == page),
        "docs/api/errors.md is stale; run `just references`"
    );
}
