//! Tracker's JSON representation of locks and lock requests. Requests may use camel case or snake
//! case, and unknown fields are ignored.

use oarlock_core::ids::{LockName, ValidationError};
use serde::{Deserialize, Serialize};

use crate::net::http::rfc3339;
use crate::net::names;

/// Prefix of all Tracker lock names.
pub(super) const PREFIX: &str = "tracker/";

/// Maximum page size of a list response.
const PAGE_SIZE_MAX: usize = 10_000;

/// A Tracker lock, as returned to clients and as stored in the payload. It is stored as JSON so
/// that fields can be added. Existing fields must keep their names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct LockDocument {
    pub(super) id: String,
    pub(super) service: String,
    pub(super) who: String,
    pub(super) created_at: String,
    pub(super) environment: String,
    pub(super) resource: String,
    pub(super) event_id: String,
}

/// The fields of a create or update request. A missing field is an empty string.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct LockFields {
    #[serde(deserialize_with = "text")]
    pub(super) service: String,
    #[serde(deserialize_with = "text")]
    pub(super) who: String,
    #[serde(deserialize_with = "text")]
    pub(super) environment: String,
    #[serde(deserialize_with = "text")]
    pub(super) resource: String,
    #[serde(alias = "eventId", deserialize_with = "text")]
    pub(super) event_id: String,
}

/// Deserializes a string, treating `null` as empty.
fn text<'de, D: serde::Deserializer<'de>>(value: D) -> Result<String, D::Error> {
    Option::<String>::deserialize(value).map(Option::unwrap_or_default)
}

impl LockFields {
    /// Parses a request body. An empty body is a request with all fields empty.
    pub(super) fn read(body: &[u8]) -> Result<Self, String> {
        if body.trim_ascii().is_empty() {
            return Ok(Self::default());
        }
        // serde would also accept an array for a struct.
        if !body.trim_ascii_start().starts_with(b"{") {
            return Err("the body is not a JSON object".to_owned());
        }
        serde_json::from_slice(body).map_err(|error| error.to_string())
    }

    pub(super) fn document(self, id: u128, wall_ms: u64) -> LockDocument {
        LockDocument {
            id: uuid::Builder::from_random_bytes(id.to_be_bytes()).into_uuid().to_string(),
            service: self.service,
            who: self.who,
            created_at: rfc3339(wall_ms),
            environment: self.environment,
            resource: self.resource,
            event_id: self.event_id,
        }
    }
}

impl LockDocument {
    pub(super) fn read(payload: &[u8]) -> Option<Self> {
        serde_json::from_slice(payload).ok()
    }

    pub(super) fn write(&self) -> Vec<u8> {
        // Serializing a struct of strings cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Returns a copy with the non-empty fields of `fields` applied.
    pub(super) fn updated(&self, fields: &LockFields) -> Self {
        Self {
            id: self.id.clone(),
            service: new_or_old(&fields.service, &self.service),
            who: new_or_old(&fields.who, &self.who),
            created_at: self.created_at.clone(),
            environment: new_or_old(&fields.environment, &self.environment),
            resource: new_or_old(&fields.resource, &self.resource),
            event_id: new_or_old(&fields.event_id, &self.event_id),
        }
    }

    /// Returns the lock name for this service, environment and resource. A document without a
    /// service conflicts with no other, so its name is derived from its id.
    pub(super) fn lock(&self) -> Result<LockName, ValidationError> {
        let parts = match (self.environment.as_str(), self.resource.as_str()) {
            _ if self.service.is_empty() => vec!["", &self.id],
            ("", "") => vec![self.service.as_str()],
            (environment, "") => vec![&self.service, environment],
            (environment, resource) => vec![&self.service, environment, resource],
        };
        names::from_parts(PREFIX, &parts)
    }
}

fn new_or_old(new: &str, old: &str) -> String {
    let value = if new.is_empty() { old } else { new };
    value.to_owned()
}

/// Returns the page with this 1-based number, and the effective page size.
pub(super) fn page_of(
    all: &[LockDocument],
    page: usize,
    size: Option<usize>,
) -> (&[LockDocument], usize) {
    let requested_size = match size {
        None | Some(0) => all.len(),
        Some(size) => size,
    };
    let size = requested_size.clamp(1, PAGE_SIZE_MAX);
    (all.chunks(size).nth(page.saturating_sub(1)).unwrap_or_default(), size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_name_combines_service_environment_and_resource() {
        let name = |body: &str| {
            let document = LockFields::read(body.as_bytes()).expect(body).document(0, 0);
            document.lock().expect(body).as_str().to_owned()
        };
        assert_eq!(name(r#"{"service":"api"}"#), "tracker/api");
        assert_eq!(name(r#"{"service":"api","resource":"db"}"#), "tracker/api/%/db");
        assert_eq!(name(r#"{"service":"a/b","environment":"prod"}"#), "tracker/a%2Fb/prod");
        assert_eq!(name(""), "tracker/%/00000000-0000-4000-8000-000000000000");
        assert_eq!(name(r#"{"service":null,"x":[]}"#), name("{}"));
    }

    #[test]
    fn request_accepts_camel_and_snake_case() {
        let event = |body: &str| LockFields::read(body.as_bytes()).map(|fields| fields.event_id);
        assert_eq!(event(r#"{"event_id":"7"}"#), Ok("7".to_owned()));
        assert_eq!(event(r#"{"eventId":"7"}"#), Ok("7".to_owned()));
        for wrong in [r#"{"event_id":7}"#, "[]", "{", "lock"] {
            assert!(event(wrong).is_err(), "{wrong}");
        }
    }
}
