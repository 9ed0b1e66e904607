//! The flags of `acquire` and `run` that coordinate deployments.

use std::time::Duration;

use clap::Args;
use oarlock_client::wire::{Metadata, Terms};
use oarlock_core::limits;

use crate::cli::flags::checks::lease_id;
use crate::cli::flags::time::{self, ms};

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Deployments")]
pub(crate) struct OfTerms {
    /// Why you take the lock; clients that are refused or wait see it
    #[arg(long, value_name = "TEXT")]
    pub(crate) reason: Option<String>,
    /// Number of this build, such as `$GITHUB_RUN_NUMBER`: it replaces older builds that wait, and no older one follows
    /// it
    #[arg(long, value_name = "N")]
    pub(crate) build: Option<u64>,
    /// Let this request be served before those with a smaller number; 0 to 9
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(..=i64::from(limits::PRIORITY_MAX)))]
    priority: Option<u8>,
    /// Take one of the locks, the first that is free
    #[arg(long)]
    any: bool,
    /// Lose the lock after this long, however often it is renewed
    #[arg(long, value_name = "TIME", value_parser = time::between(limits::MAX_HOLD_MS_MIN, limits::MAX_HOLD_MS_MAX))]
    pub(crate) max_hold: Option<Duration>,
    /// Keep the lock, the permits or the shared hold taken for this long after the grant, even if you release it before
    #[arg(long, value_name = "TIME", value_parser = time::between(0, limits::MIN_HOLD_MS_MAX))]
    pub(crate) min_hold: Option<Duration>,
    /// Pass the freeze with this lease id, which `oarlock freeze` printed
    #[arg(long, value_name = "LEASE", value_parser = lease_id, conflicts_with = "overrides")]
    under: Option<String>,
    /// Pass all freezes and newer builds for this reason; needs the right `force`
    #[arg(long = "override", value_name = "REASON")]
    overrides: Option<String>,
}

impl OfTerms {
    /// The terms. The reason goes into the metadata, where nodes of earlier releases show it as well.
    pub(crate) fn into_terms(self, metadata: &mut Metadata) -> Terms {
        metadata.extend(self.reason.map(|reason| ("reason".to_owned(), reason)));
        let mut terms = Terms::default();
        terms.max_hold_ms = self.max_hold.map(ms);
        terms.min_hold_ms = self.min_hold.map(ms);
        terms.build = self.build;
        terms.priority = self.priority;
        terms.any = self.any.then_some(true);
        terms.under = self.under;
        terms.overrides = self.overrides;
        terms
    }
}
