//! The description that a client sends with its lock, and gets back when the lock is taken.

use oarlock_client::wire;
use oarlock_core::ids::Invalid;
use oarlock_core::outcome::Contention;
use serde::Deserialize;
use serde_json::json;

use crate::net::http::rfc3339;

/// Begins the field that names the credential of the holder.
const CREDENTIAL: &str = r#","OarlockCredential":""#;

/// What matters of it here. The rest goes back to clients as it came.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(super) struct Info {
    /// A client repeats a lost request under the same id.
    #[serde(rename = "ID")]
    pub(super) id: String,
    #[serde(rename = "Who", default)]
    pub(super) who: String,
    /// The id of the credential that locked. A cluster without credentials has none.
    #[serde(rename = "OarlockCredential", default)]
    credential: Option<String>,
}

impl Info {
    pub(super) fn read(body: &[u8]) -> Result<Self, Invalid> {
        match serde_json::from_slice::<Self>(body) {
            Ok(info) if info.id.is_empty() => {
                Err(Invalid("the lock info has an empty ID".to_owned()))
            }
            Ok(info) => Ok(info),
            Err(error) => Err(Invalid(format!("the body is no lock info: {error}"))),
        }
    }

    /// Whether another credential locked. Locks from before the first credential belong to all.
    pub(super) fn is_of_other(&self, credential: Option<&str>) -> bool {
        self.credential.as_deref().zip(credential).is_some_and(|(holder, caller)| holder != caller)
    }
}

/// The info as a lock keeps it: with the credential of the client, because a refusal tells the id to every client.
pub(super) fn signed(body: &[u8], credential: Option<&str>) -> Vec<u8> {
    match (body.trim_ascii_end().strip_suffix(b"}"), credential) {
        (Some(fields), Some(id)) => {
            [fields, CREDENTIAL.as_bytes(), id.as_bytes(), br#""}"#].concat()
        }
        _ => body.to_vec(),
    }
}

/// The info as the client sent it.
pub(super) fn as_sent(payload: &[u8]) -> Vec<u8> {
    let field = CREDENTIAL.as_bytes();
    match payload.windows(field.len()).rposition(|window| window == field) {
        Some(at) => [&payload[..at], b"}"].concat(),
        None => payload.to_vec(),
    }
}

/// Describes a lock that is held through another protocol, or is closed. Clients go on waiting only if the
/// answer has an id and a date.
pub(super) fn of_other(contention: &Contention) -> Vec<u8> {
    let held = "held through another protocol: see `oarlock inspect`";
    let closed = "closed, or another client waits for it: see `oarlock inspect`";
    match contention.holders.first() {
        Some(it) => {
            let who = wire::who(it.owner.as_str(), &it.metadata.clone().into());
            described(&format!("token-{}", it.token.0), &who, held, it.since_wall_ms)
        }
        None => described("none", "-", closed, 0),
    }
}

/// Describes why a lock is refused. The reason is also the id, because Terraform prints no other field.
pub(super) fn of_refusal(why: &str) -> Vec<u8> {
    described(why, "-", why, 0)
}

fn described(id: &str, who: &str, info: &str, since_ms: u64) -> Vec<u8> {
    let created = rfc3339(since_ms);
    json!({
        "ID": id, "Operation": "", "Info": info, "Who": who, "Version": "", "Created": created, "Path": "",
    })
    .to_string()
    .into_bytes()
}
