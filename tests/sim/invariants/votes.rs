//! A vote is durable before the node sends it: after any crash the node comes back with that vote
//! or a later one.

use std::collections::BTreeMap;

use oarlock_storage::types::Vote;

use super::Invariant;

#[derive(Default)]
pub(super) struct Votes {
    given: BTreeMap<u64, Vote>,
}

impl Invariant for Votes {
    fn name(&self) -> &'static str {
        "votes"
    }

    fn voted(&mut self, node: u64, vote: Vote) -> Result<(), String> {
        // Responses may be sent in a different order than the votes were cast.
        let given = self.given.entry(node).or_insert(vote);
        if *given < vote {
            *given = vote;
        }
        Ok(())
    }

    fn restarted(&mut self, node: u64, vote: Option<Vote>) -> Result<(), String> {
        match (self.given.get(&node), vote) {
            (Some(given), Some(vote)) if *given <= vote => Ok(()),
            (Some(given), vote) => {
                Err(format!("node {node} granted {given} and came back with {vote:?}"))
            }
            (None, _) => Ok(()),
        }
    }
}
