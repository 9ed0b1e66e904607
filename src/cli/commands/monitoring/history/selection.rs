//! Reads the entries of the table of `oarlock history`, and selects those that fit into it.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::UNIX_EPOCH;

use jiff::Timestamp;
use oarlock_client::wire::{History, Metadata, PastGrant, RecentGrants};
use oarlock_client::{Client, ClientError};

use crate::cli::commands::freezes::scope::{blocks, overlaps};
use crate::cli::commands::monitoring::history::table::Entries;
use crate::cli::commands::monitoring::history::waits::OVERRIDE_KEY;
use crate::cli::note;
use crate::cli::output::escape::partial_view_note;
use crate::cli::output::time_format::Clock;

/// The part of the history that the user has requested.
pub(super) struct Selection<'a> {
    /// A lock, or a prefix that ends in a slash.
    pub(super) name: &'a str,
    pub(super) since: Option<Timestamp>,
    /// The maximum number of grants, and separately of overrides, waits and ended freezes. Many
    /// grants thus cannot hide what explains a delay.
    pub(super) limit: u32,
}

impl Selection<'_> {
    pub(super) fn is_prefix(&self) -> bool {
        self.name.ends_with('/')
    }

    /// Reads the recent grants, freezes and waits of the period.
    pub(super) async fn recent(&self, client: &Client) -> Result<RecentGrants, ClientError> {
        let Some(since) = self.since else { return client.recent_grants(self.name).await };
        let since = UNIX_EPOCH + since.duration_since(Timestamp::UNIX_EPOCH).unsigned_abs();
        client.recent_grants_since(self.name, since).await
    }

    /// Reads one page of the history of a lock, without what ended before the period.
    pub(super) async fn page(
        &self,
        client: &Client,
        before: Option<u64>,
    ) -> Result<History, ClientError> {
        let mut page = client.history(self.name, before, self.limit).await?;
        let is_in_period = |until: &str| until.parse().ok() >= self.since;

        // If the page reaches back beyond the period, later pages have nothing of interest.
        let grant_count = page.grants.len();
        page.grants.retain(|grant| grant.until.as_deref().is_none_or(is_in_period));
        if page.grants.len() < grant_count {
            page.next = None;
        }
        page.waits.retain(|wait| is_in_period(&wait.until));
        Ok(page)
    }

    /// Reads the entries of the table. `page` has the grants if the table is about one lock.
    pub(super) async fn entries(
        &self,
        client: &Client,
        page: Option<History>,
    ) -> Result<Entries, ClientError> {
        let recent = self.recent(client).await?;
        let mut active_freezes = client.freezes("").await?.freezes;
        active_freezes.retain(|it| self.is_covered(&it.name, &it.except, &it.metadata));
        Ok(Entries { active_freezes, ..self.select(recent, page) })
    }

    fn select(&self, mut recent: RecentGrants, page: Option<History>) -> Entries {
        let limit = self.limit as usize;
        let mut remarks = self.remarks_on(&recent);

        // A grant that ended during the node's scan is listed twice, and the ended copy wins.
        recent.grants.sort_by_key(|grant| Reverse((grant.token, grant.until.is_some())));
        recent.grants.dedup_by_key(|grant| grant.token);
        let is_override = |grant: &&PastGrant| grant.metadata.contains_key(OVERRIDE_KEY);
        let overrides: Vec<_> =
            recent.grants.iter().filter(is_override).take(limit).cloned().collect();

        let mut grants = if let Some(page) = page {
            remarks.extend(page.next.map(|next| format!("more: --before {next}")));
            page.grants
        } else {
            if recent.grants.len() > limit {
                remarks.push("older grants are omitted: use --limit or a longer prefix".to_owned());
            }
            recent.grants.truncate(limit);
            recent.grants
        };
        let tokens: BTreeSet<u64> = grants.iter().map(|grant| grant.token).collect();
        grants.extend(overrides.into_iter().filter(|grant| !tokens.contains(&grant.token)));

        let mut ended_freezes = recent.freezes;
        ended_freezes.retain(|freeze| {
            let except = recent.except.get(&freeze.token.to_string());
            self.is_covered(&freeze.lock, except.map_or(&[], Vec::as_slice), &freeze.metadata)
        });
        if ended_freezes.len() > limit {
            remarks.push("older freezes are omitted: use --limit".to_owned());
        }
        ended_freezes.truncate(limit);

        let mut waits = recent.waits;
        waits.sort_by_key(|wait| Reverse(wait.waited_ms));
        if waits.len() > limit || recent.more_waits {
            remarks.push("shorter waits are omitted: use --limit or a longer prefix".to_owned());
        }
        waits.truncate(limit);
        Entries { grants, waits, ended_freezes, active_freezes: Vec::new(), remarks }
    }

    /// Says what the cluster no longer has, or does not show to this caller.
    fn remarks_on(&self, recent: &RecentGrants) -> Vec<String> {
        let mut remarks =
            Vec::from_iter(partial_view_note(&recent.only).lines().map(str::to_owned));

        if recent.more {
            remarks.push("older overrides and freezes are missing behind newer grants".to_owned());
        }

        let omitted_count: u64 = recent.waits.iter().map(|wait| wait.omitted).sum();
        if omitted_count > 0 {
            remarks
                .push(format!("further requests that gave up, without details: {omitted_count}"));
        }

        // Grants from before that time come from the archive, which proves that some were evicted.
        if let Some(complete_from) = &recent.complete_from
            && recent.grants.iter().filter_map(|it| it.until.as_ref()).any(|it| it < complete_from)
            && self.since.is_some()
        {
            let time = Clock::local().moment_of(complete_from);
            remarks.push(format!("before {time}, only the last grants of each lock are retained"));
        }
        remarks
    }

    /// Whether a freeze applies to the lock, or to some locks under the prefix.
    fn is_covered(&self, frozen: &str, except: &[String], metadata: &Metadata) -> bool {
        if self.is_prefix() {
            self.name == "/" || overlaps(frozen, self.name)
        } else {
            blocks(frozen, except, metadata, self.name)
        }
    }
}

/// Suggests `deploy/` for a lock `deploy` that has no history, if the locks under it have some.
pub(super) async fn suggest_prefix(client: &Client, name: &str) {
    // The hint is optional, and the caller may lack the permission to read the prefix.
    let prefix = format!("{name}/");
    if let Ok(recent) = client.recent_grants(&prefix).await
        && !(recent.grants.is_empty() && recent.waits.is_empty())
    {
        note(&format!("oarlock: for the locks under {name}, use `oarlock history {prefix}`"));
    }
}
