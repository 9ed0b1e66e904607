//! Request and response bodies.
//!
//! Requests are parsed as Go's JSON decoder does it: data after the first value is ignored, field
//! names are case-insensitive, and a missing or null field has its zero value.

use serde::Serialize;
use serde_json::{Deserializer, Map, Value};

/// An invalid request body in the lockgate protocol. The client displays the message.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ParseError(pub(super) String);

/// The JSON body of a lockgate request. Field lookup is case-insensitive, as in the Go decoder of
/// the original server.
#[derive(Debug, Default)]
pub(super) struct JsonObject(Map<String, Value>);

impl JsonObject {
    pub(super) fn read(body: &[u8]) -> Result<Self, ParseError> {
        let text = String::from_utf8_lossy(body);
        match Deserializer::from_str(&text).into_iter::<Value>().next() {
            Some(Ok(value)) => Self::of(value, "the body"),
            Some(Err(error)) if error.is_eof() => Err(ParseError("unexpected EOF".to_owned())),
            Some(Err(error)) => Err(ParseError(error.to_string())),
            None => Err(ParseError("EOF".to_owned())),
        }
    }

    fn of(value: Value, name: &str) -> Result<Self, ParseError> {
        match value {
            Value::Object(fields) => Ok(Self(fields)),
            Value::Null => Ok(Self::default()),
            _ => Err(ParseError(format!("{name} has to be an object"))),
        }
    }

    /// Removes and returns a field, preferring an exact match of its name. A missing field is null.
    fn take(&mut self, name: &str) -> Value {
        if let Some(value) = self.0.remove(name) {
            return value;
        }
        let Some(key) = self.0.keys().find(|key| key.eq_ignore_ascii_case(name)).cloned() else {
            return Value::Null;
        };
        self.0.remove(&key).unwrap_or_default()
    }

    pub(super) fn object(&mut self, name: &str) -> Result<Self, ParseError> {
        Self::of(self.take(name), name)
    }

    pub(super) fn text(&mut self, name: &str) -> Result<String, ParseError> {
        match self.take(name) {
            Value::String(text) => Ok(text),
            Value::Null => Ok(String::new()),
            _ => Err(ParseError(format!("{name} has to be a string"))),
        }
    }

    pub(super) fn boolean(&mut self, name: &str) -> Result<bool, ParseError> {
        match self.take(name) {
            Value::Bool(boolean) => Ok(boolean),
            Value::Null => Ok(false),
            _ => Err(ParseError(format!("{name} has to be true or false"))),
        }
    }
}

/// Identifies a held lock. The client receives it from acquire and sends it with renew and release.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct LockHandle {
    pub(super) uuid: String,
    pub(super) lock_name: String,
}

impl LockHandle {
    /// Extracts the `lockHandle` field of a request.
    pub(super) fn of(mut request: JsonObject) -> Result<Self, ParseError> {
        let mut handle = request.object("lockHandle")?;
        Ok(Self { uuid: handle.text("uuid")?, lock_name: handle.text("lockName")? })
    }
}

/// The JSON response to an acquire from a lockgate or werf client: the handle of the lock, or an
/// error message in `err`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct AcquireResponse {
    pub(super) lock_handle: LockHandle,
    pub(super) err: String,
}

/// Response to a renewal or release. An empty `err` means success.
#[derive(Debug, Serialize)]
pub(super) struct StatusResponse {
    pub(super) err: String,
}

/// The JSON response that assigns a random client ID to a werf client when it registers.
#[derive(Debug, Serialize)]
pub(super) struct NewClientResponse {
    pub(super) err: String,
    #[serde(rename = "clientID")]
    pub(super) client_id: String,
}

/// The JSON response to the health check of a werf client. It echoes a string from the request.
#[derive(Debug, Serialize)]
pub(super) struct HealthResponse {
    pub(super) err: String,
    pub(super) echo: String,
    pub(super) status: &'static str,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parser_ignores_field_case_and_trailing_data() {
        let read = |body: &str| JsonObject::read(body.as_bytes()).and_then(LockHandle::of);
        let handle = |uuid: &str, lock_name: &str| {
            Ok(LockHandle { uuid: uuid.to_owned(), lock_name: lock_name.to_owned() })
        };
        assert_eq!(read(r#"{"LOCKHANDLE":{"UUID":"1","lockname":"a"}} rest"#), handle("1", "a"));
        assert_eq!(read(r#"{"lockHandle":null,"other":[1]}"#), handle("", ""));
        assert_eq!(read("null"), handle("", ""));
        let malformed = |body: &str| read(body).expect_err(body).0;
        assert_eq!(malformed(""), "EOF");
        assert_eq!(malformed(r#"{"lockHandle":"#), "unexpected EOF");
        assert_eq!(malformed("[]"), "the body has to be an object");
        assert_eq!(malformed(r#"{"lockHandle":{"uuid":7}}"#), "uuid has to be a string");
        assert!(malformed(&"[".repeat(100_000)).contains("recursion"));
    }
}
