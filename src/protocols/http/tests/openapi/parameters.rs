//! The descriptions of the query parameters.

/// Stands for every operation that has no row of its own for the parameter.
const ANY: &str = "";

/// The ID of an operation, the name of a parameter, and its description.
#[rustfmt::skip]
const DESCRIPTIONS: &[(&str, &str, &str)] = &[
    ("force-release", "token",
        "Ends the grant with this fencing token. Nothing happens if another client has acquired \
         the lock meanwhile."),
    ("force-release", "all",
        "Ends all current grants instead. A retry or a late copy of the request can end the next \
         holder's grant."),
    ("force-release", "waiter",
        "Removes this waiter instead. The ID is from `waiter_ids` of the lock, and stays the same \
         while the request moves in the queue."),
    ("force-release", "reason",
        "Recorded in the audit log and the history. The former holder gets it with its next \
         renewal or release."),
    ("force-release", "lock_delay_ms",
        "How long nobody gets the lock. [The default](../reference/locks.md#lock-delay) allows \
         for a former holder that is still working."),
    ("list", "cursor",
        "The `cursor` of the previous response, to get the next page."),
    ("overview", "find",
        "Up to 8 words, compared case-insensitively. Each must occur in the lock's name, or in \
         the owner, `as`, `reason`, `job`, `url`, `pipeline` or `build` of one of its clients."),
    ("overview", "state",
        "Only the locks in this state. `failed` means that the result of the last run is \
         `failed`, `stopped`, `expired` or `forced`."),
    ("overview", "sort",
        "`name`, `age`, `queue` or `last-run`. A leading `-` reverses the order."),
    ("overview", "runs",
        "Adds `last_run` to each lock, and also lists free locks from the history. `state=failed` \
         and `sort=last-run` imply it."),
    ("overview", "skip",
        "The number of matching locks to leave out."),
    ("freezes", "prefix",
        "Only the freezes under this prefix."),
    ("freezes", "lock",
        "Only the freezes that cover this lock."),
    ("watch", "from_revision",
        "The revision of the first event. By default, the stream starts with the next event."),
    ("hold", "owner",
        "Human-readable owner; required without `as`."),
    ("hold", "request_id",
        "A reconnect with the same ID within `grace_ms` continues the hold, at any node. Required \
         for a stream of events."),
    ("hold", "grace_ms",
        "How long the lock stays held after the connection ends; 10,000 by default."),
    ("hold", "wait_ms",
        "Maximum time to wait in the queue."),
    ("hold", "mode",
        "The lock mode; `exclusive` by default."),
    ("hold", "permits",
        "With mode `permits`: the number of permits to acquire."),
    ("hold", "limit",
        "With mode `permits`: the total number of permits."),
    ("hold", "as",
        "Requests a command-scoped lease of this named holder."),
    ("hold", "held",
        "With `as`: fails with `not-held` unless the holder already holds the lock."),
    ("release-kept", "request_id",
        "Makes a retry return the first response, instead of releasing a lock that a later \
         failure has kept."),
    ("look-at-holder", "as",
        "The name of the holder."),
    ("history", "before",
        "The `next` of the previous response, to get the next page."),
    ("history", "as",
        "Only the grants and waits of this named holder of your identity."),
    ("grant", "token",
        "The fencing token of the grant to find."),
    ("grant", "lock",
        "Lists the recent grants of this lock."),
    ("grant", "prefix",
        "Lists the recent grants of the locks whose names start with this text."),
    ("grant", "after",
        "The `next` of the previous response, to poll. The results may overlap."),
    ("grant", "since_ms",
        "Omits what ended before this time, in milliseconds since 1970."),
    ("remove-member", "force",
        "Removes a voter even if fewer than three would remain, or too few of them respond. The \
         last voter cannot be removed."),
    (ANY, "consistency",
        "`stale` makes the node respond from its own state, also without a quorum."),
    (ANY, "prefix",
        "Only the locks whose names start with this text."),
    (ANY, "limit",
        "The page size."),
];

pub(super) fn description(operation_id: &str, name: &str) -> &'static str {
    let find = |id: &str| DESCRIPTIONS.iter().find(|row| row.0 == id && row.1 == name);
    let found = find(operation_id).or_else(|| find(ANY));
    found.unwrap_or_else(|| panic!("the parameter {name} of {operation_id} has no description")).2
}
