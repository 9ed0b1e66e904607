//! Turns the examples of the descriptions into example values of the `OpenAPI` document.

use serde_json::{Value, json};

use super::examples::{Example, examples};

/// Gives an operation the first request body in `text`, and the first response for each status.
pub(super) fn add_examples(operation: &mut Value, method: &str, path: &str, text: &str) {
    for example in examples(text).iter().filter(|example| example.calls(method, path)) {
        let Some(response) = &example.response else { continue };
        let body = &text[response.body.clone()];
        // These responses have other schemas than that of the operation.
        if example.script.contains("dry_run") || body.contains('…') {
            continue;
        }
        let value = if response.is_json {
            serde_json::from_str(body).expect("the JSON parses")
        } else {
            json!(body)
        };
        let media_type = match (response.is_json, response.status) {
            (true, ..400) => "application~1json",
            (true, _) => "application~1problem+json",
            (false, _) if body.contains("event: ") => "text~1event-stream",
            (false, _) => "text~1plain",
        };
        set_once(operation, &format!("/responses/{}/content/{media_type}", response.status), value);
        if let Some(body) = request_body(example) {
            set_once(operation, "/requestBody/content/application~1json", body);
        }
    }
}

fn set_once(operation: &mut Value, pointer: &str, example: Value) {
    let content = operation.pointer_mut(pointer).and_then(Value::as_object_mut);
    let content = content.unwrap_or_else(|| panic!("no {pointer} for the example {example}"));
    content.entry("example").or_insert(example);
}

/// Returns the JSON body of an example's request, with plausible values for its shell variables.
fn request_body(example: &Example<'_>) -> Option<Value> {
    let parts = example.request_body()?.split('\'').map(|part| match part {
        "$TOKEN" => "7",
        _ if part.starts_with('$') => "df3083783819ed3bf19224d7ddaa1a8b",
        _ => part,
    });
    Some(serde_json::from_str(&parts.collect::<String>()).expect("the request body is JSON"))
}
