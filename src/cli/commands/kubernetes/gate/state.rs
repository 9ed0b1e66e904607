//! Reads whether a namespace is frozen, and which fencing tokens may still change it.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use oarlock_client::wire::{Freeze, Metadata, who};
use oarlock_client::{Client, ClientError};
use oarlock_core::command::KEPT_KEY;

use crate::cli::cluster::LINEARIZABLE;
use crate::cli::output::escape::escape_line;

/// Maximum length of the description of one freeze. The longest name, owner and reason fit, unless
/// they need escapes.
const FREEZE_BYTES_MAX: usize = 2_100;
/// Number of freezes that a message describes. Kubernetes discards a message above 5 KiB.
const FREEZES_SHOWN_MAX: usize = 2;
/// Maximum number of concurrent reads for the locks of one namespace.
const READS_MAX: usize = 8;
/// The largest page of a lock's history.
const HISTORY_PAGE_MAX: u32 = 1_000;

/// The state of a namespace's locks in oarlock, as the gate passes it to Kubernetes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct GateState {
    /// One line that describes the active freezes, or `None` if there are none.
    pub(super) freeze_message: Option<String>,
    /// The fencing tokens of the current holders. They acquired their locks before the freeze, or
    /// were allowed to bypass it. Locks that are kept after a failure are left out.
    pub(super) holder_tokens: BTreeSet<u64>,
}

impl GateState {
    /// Reads the locks from the leader. A stale read could miss a freeze.
    pub(super) async fn read(
        client: &Client,
        locks: &BTreeSet<String>,
    ) -> Result<Self, ClientError> {
        let mut requests = Vec::new();
        for lock in locks {
            requests.push(client.inspect(lock, LINEARIZABLE));
        }
        let responses: Vec<_> = stream::iter(requests).buffered(READS_MAX).try_collect().await?;

        let mut freezes_by_token = BTreeMap::new();
        let mut holder_tokens = BTreeSet::new();
        for lock in responses {
            // A freeze of a prefix can cover multiple locks, and must be described only once.
            for freeze in lock.freezes {
                freezes_by_token.insert(freeze.token, freeze);
            }

            for holder in &lock.holders {
                if may_deploy(&holder.metadata) {
                    holder_tokens.insert(holder.token);
                }
            }

            // The response lists only the oldest holders of a shared lock. The history has the
            // latest grants, of which those without an end are still held. A holder that is in
            // neither gets no exemption from a freeze, which errs on the safe side.
            if lock.holder_count > lock.holders.len() as u64 {
                let history = client.history(&lock.lock, None, HISTORY_PAGE_MAX).await?;
                for grant in &history.grants {
                    if grant.until.is_none() && may_deploy(&grant.metadata) {
                        holder_tokens.insert(grant.token);
                    }
                }
            }
        }

        let freezes: Vec<Freeze> = freezes_by_token.into_values().collect();
        Ok(Self { freeze_message: describe(&freezes), holder_tokens })
    }
}

/// Returns false for a grant that `--on-failure keep` has kept. Its deployment is over, but its
/// token is still on the workloads, and would weaken every freeze until somebody releases the lock.
fn may_deploy(metadata: &Metadata) -> bool {
    !metadata.contains_key(KEPT_KEY)
}

/// Returns the message with which the policy rejects a deployment, or `None` without freezes.
fn describe(freezes: &[Freeze]) -> Option<String> {
    if freezes.is_empty() {
        return None;
    }

    let mut parts: Vec<String> = freezes.iter().take(FREEZES_SHOWN_MAX).map(describe_one).collect();
    if freezes.len() > FREEZES_SHOWN_MAX {
        parts.push(format!("and {} more", freezes.len() - FREEZES_SHOWN_MAX));
    }
    Some(parts.join("; "))
}

fn describe_one(freeze: &Freeze) -> String {
    let owner = who(&freeze.owner, &freeze.metadata);
    let text = match &freeze.reason {
        Some(reason) if !reason.trim().is_empty() => {
            format!("{} is frozen by {owner}: {reason}", freeze.name)
        }
        _ => format!("{} is frozen by {owner}", freeze.name),
    };

    // Kubernetes discards a message that contains a line break, or that is too long.
    let words: Vec<&str> = text.split_whitespace().collect();
    let mut line = escape_line(&words.join(" "));
    if line.len() > FREEZE_BYTES_MAX {
        line.truncate(line.floor_char_boundary(FREEZE_BYTES_MAX));
        line.push('…');
    }
    line
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn freeze(reason: &str) -> Freeze {
        let fields =
            json!({ "name": "prod/", "owner": "anna", "reason": reason, "token": 1, "since": "" });
        serde_json::from_value(fields).expect("the JSON fits the type")
    }

    #[test]
    fn gate_message_is_one_line() {
        assert_eq!(describe(&[]), None);
        assert_eq!(describe_one(&freeze(" \n")), "prod/ is frozen by anna");
        assert_eq!(
            describe_one(&freeze("\"a\"\r\n'b'\u{2028}c\x1b[2J")),
            r#"prod/ is frozen by anna: "a" 'b' c\u{1b}[2J"#
        );
    }

    #[test]
    fn gate_message_fits_the_limit_of_kubernetes() {
        let long = "ü".repeat(512);
        assert!(describe_one(&freeze(&long)).ends_with(&long));
        let message =
            describe(&vec![freeze(&"\u{1}ü".repeat(341)); 5]).expect("the freezes are described");
        assert!(message.len() < 4_500 && message.ends_with("…; and 3 more"), "{message}");
    }
}
