//! JSON as servers in Go read it: the first value counts and the rest is ignored, fields have any case, and
//! a missing field is empty.

use serde::Serialize;
use serde_json::{Deserializer, Map, Value};

/// Why a body is not what the call needs, as the client shows it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Malformed(pub(super) String);

/// The fields of an object.
#[derive(Debug, Default)]
pub(super) struct Fields(Map<String, Value>);

impl Fields {
    pub(super) fn read(body: &[u8]) -> Result<Self, Malformed> {
        let text = String::from_utf8_lossy(body);
        match Deserializer::from_str(&text).into_iter::<Value>().next() {
            Some(Ok(value)) => Self::of(value, "the body"),
            Some(Err(error)) if error.is_eof() => Err(Malformed("unexpected EOF".to_owned())),
            Some(Err(error)) => Err(Malformed(error.to_string())),
            None => Err(Malformed("EOF".to_owned())),
        }
    }

    fn of(value: Value, what: &str) -> Result<Self, Malformed> {
        match value {
            Value::Object(fields) => Ok(Self(fields)),
            Value::Null => Ok(Self::default()),
            _ => Err(Malformed(format!("{what} has to be an object"))),
        }
    }

    fn take(&mut self, name: &str) -> Value {
        let taken = self.0.remove(name).or_else(|| {
            let key = self.0.keys().find(|key| key.eq_ignore_ascii_case(name))?.clone();
            self.0.remove(&key)
        });
        taken.unwrap_or_default()
    }

    pub(super) fn object(&mut self, name: &str) -> Result<Self, Malformed> {
        Self::of(self.take(name), name)
    }

    pub(super) fn text(&mut self, name: &str) -> Result<String, Malformed> {
        match self.take(name) {
            Value::String(text) => Ok(text),
            Value::Null => Ok(String::new()),
            _ => Err(Malformed(format!("{name} has to be a string"))),
        }
    }

    pub(super) fn truth(&mut self, name: &str) -> Result<bool, Malformed> {
        match self.take(name) {
            Value::Bool(truth) => Ok(truth),
            Value::Null => Ok(false),
            _ => Err(Malformed(format!("{name} has to be true or false"))),
        }
    }
}

/// What a client holds a lock by.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Handle {
    pub(super) uuid: String,
    pub(super) lock_name: String,
}

impl Handle {
    /// Reads it from the fields of a request.
    pub(super) fn of(mut request: Fields) -> Result<Self, Malformed> {
        let mut handle = request.object("lockHandle")?;
        Ok(Self { uuid: handle.text("uuid")?, lock_name: handle.text("lockName")? })
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Acquired {
    pub(super) lock_handle: Handle,
    pub(super) err: String,
}

/// The answer to a renewal or release. An empty text is success.
#[derive(Debug, Serialize)]
pub(super) struct ErrAnswer {
    pub(super) err: String,
}

#[derive(Debug, Serialize)]
pub(super) struct NewClient {
    pub(super) err: String,
    #[serde(rename = "clientID")]
    pub(super) client_id: String,
}

#[derive(Debug, Serialize)]
pub(super) struct Health {
    pub(super) err: String,
    pub(super) echo: String,
    pub(super) status: &'static str,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_have_any_case_and_the_first_value_counts() {
        let read = |body: &str| Fields::read(body.as_bytes()).and_then(Handle::of);
        let handle = |uuid: &str, lock_name: &str| {
            Ok(Handle { uuid: uuid.to_owned(), lock_name: lock_name.to_owned() })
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
