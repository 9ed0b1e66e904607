//! Lock info: the JSON object that a client sends with a lock request. Other clients receive it
//! while the lock is held.

use oarlock_client::wire;
use oarlock_core::ids::ValidationError;
use oarlock_core::outcome::Contention;
use oarlock_text::escape::escape_line;
use serde::Deserialize;
use serde_json::json;

use crate::net::http::rfc3339;

/// Start of the JSON field that records the holder's credential id. It is stored in payloads.
const CREDENTIAL_FIELD: &str = r#","OarlockCredential":""#;

/// The fields of Terraform's lock info that the server uses. Other fields are passed through.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(super) struct LockInfo {
    /// Chosen by the client. A retry has the same id.
    #[serde(rename = "ID")]
    pub(super) id: String,
    #[serde(rename = "Who", default)]
    pub(super) who: String,
    /// Id of the credential that acquired the lock. `None` if the cluster had no credentials.
    #[serde(rename = "OarlockCredential", default)]
    credential: Option<String>,
}

impl LockInfo {
    pub(super) fn read(body: &[u8]) -> Result<Self, ValidationError> {
        match serde_json::from_slice::<Self>(body) {
            Ok(info) if info.id.is_empty() => {
                Err(ValidationError("the lock info has an empty ID".to_owned()))
            }
            Ok(info) => Ok(info),
            Err(error) => {
                Err(ValidationError(format!("the request body is not valid lock info: {error}")))
            }
        }
    }

    /// Returns true if a different credential acquired the lock. A lock from before authentication
    /// was enabled belongs to every caller.
    pub(super) fn has_other_credential(&self, credential: Option<&str>) -> bool {
        match (self.credential.as_deref(), credential) {
            (Some(holder), Some(caller)) => holder != caller,
            _ => false,
        }
    }
}

/// Appends the caller's credential id to the lock info, for storage.
///
/// The lock id alone cannot prove ownership, because every client that finds the lock held receives
/// it.
pub(super) fn with_credential(body: &[u8], credential: Option<&str>) -> Vec<u8> {
    match (body.trim_ascii_end().strip_suffix(b"}"), credential) {
        (Some(fields), Some(id)) => {
            [fields, CREDENTIAL_FIELD.as_bytes(), id.as_bytes(), br#""}"#].concat()
        }
        _ => body.to_vec(),
    }
}

/// Returns a holder's stored lock info for another client. Terraform prints these fields as its
/// error message, so they are escaped.
pub(super) fn holder_info(payload: &[u8]) -> Vec<u8> {
    escape_strings(&without_credential(payload)).unwrap_or_else(|| {
        encode_info("unknown", "-", "the lock info is not valid Unicode; see `oarlock inspect`", 0)
    })
}

/// Escapes every string in a JSON document. Unlike parsing it into a map, this keeps the order of
/// the fields, and also reaches those that occur twice.
fn escape_strings(json: &[u8]) -> Option<Vec<u8>> {
    let mut escaped = Vec::with_capacity(json.len());
    let mut rest = json;
    while let Some(start) = rest.iter().position(|byte| *byte == b'"') {
        escaped.extend_from_slice(&rest[..start]);

        // Parse only this string. That fails if it is not valid Unicode.
        let mut strings = serde_json::Deserializer::from_slice(&rest[start..]).into_iter();
        let text: String = strings.next()?.ok()?;
        serde_json::to_writer(&mut escaped, &escape_line(&text)).ok()?;
        rest = &rest[start + strings.byte_offset()..];
    }
    escaped.extend_from_slice(rest);
    Some(escaped)
}

/// Removes the field that [`with_credential`] added, restoring the info that the client sent.
fn without_credential(payload: &[u8]) -> Vec<u8> {
    let field = CREDENTIAL_FIELD.as_bytes();
    match payload.windows(field.len()).rposition(|window| window == field) {
        Some(offset) => [&payload[..offset], b"}"].concat(),
        None => payload.to_vec(),
    }
}

/// Builds lock info for a lock that is held through another protocol, or is otherwise unavailable.
/// Clients keep waiting only if the info has an id and a date.
pub(super) fn foreign_holder_info(contention: &Contention) -> Vec<u8> {
    let held = "held through another protocol; see `oarlock inspect`";
    let closed =
        "in a lock-delay or minimum hold time, or reserved for a waiter; see `oarlock inspect`";
    match contention.holders.first() {
        Some(holder) => {
            let who = wire::who(holder.owner.as_str(), &holder.metadata.clone().into());
            encode_info(&format!("token-{}", holder.token.0), &who, held, holder.since_wall_ms)
        }
        None => encode_info("none", "-", closed, 0),
    }
}

/// Builds lock info that carries an error message. The message is also used as the id, because
/// Terraform prints no other field.
pub(super) fn error_info(message: &str) -> Vec<u8> {
    encode_info(message, "-", message, 0)
}

fn encode_info(id: &str, who: &str, info: &str, since_ms: u64) -> Vec<u8> {
    let created = rfc3339(since_ms);
    let [id, who, info] = [id, who, info].map(escape_line);
    json!({
        "ID": id, "Operation": "", "Info": info, "Who": who, "Version": "", "Created": created, "Path": "",
    })
    .to_string()
    .into_bytes()
}
