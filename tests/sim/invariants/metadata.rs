//! Every grant carries the metadata of its request, in events, responses and reads. This holds
//! only for `clients`, whose requests have their label as their owner and in their metadata.

use oarlock_core::outcome::Grant;

use super::{ClientResponse, Entry, Invariant, LABEL_KEY, Observation, noted};

pub(crate) struct Metadata;

fn check(grant: &Grant, label: &str) -> Result<(), String> {
    match noted(grant, LABEL_KEY) {
        Some(noted) if noted == label && grant.owner.as_str() == label => Ok(()),
        noted => Err(format!("{label} has {noted:?} and the owner {}", grant.owner)),
    }
}

impl Invariant for Metadata {
    fn name(&self) -> &'static str {
        "metadata"
    }

    fn applied(&mut self, entry: &Entry<'_>) -> Result<(), String> {
        entry.grants().try_for_each(|grant| check(grant, grant.owner.as_str()))
    }

    fn on_response(&mut self, response: &ClientResponse) -> Result<(), String> {
        match &response.what {
            Observation::Granted { label, grants, .. } => {
                grants.iter().try_for_each(|grant| check(grant, label))
            }
            Observation::Look(view) => {
                let label = |holder: &oarlock_core::outcome::Holder| {
                    let mut entries = holder.metadata.entries();
                    entries.any(|(key, text)| key == LABEL_KEY && text == holder.owner.as_str())
                };
                match view.holders.iter().find(|holder| !label(holder)) {
                    Some(holder) => Err(format!("{} is shown with {holder:?}", view.name)),
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}
