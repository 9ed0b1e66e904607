//! Checks the nodes' metrics for upcoming expiries, for open JWT credentials and, through `capacity`,
//! for nearly exhausted limits. The thresholds match `cluster/alerts.yml`.

use std::collections::BTreeMap;

use oarlock_client::wire::Usage;

use super::capacity::{rejections, utilization};
use super::certificates::span;
use super::metrics::{NodePage, labelled, number, series};
use super::{Check, Finding, NAMED_MAX, fail, pass, warn};

const DAY_S: i64 = 86_400;
const WARN_S: i64 = 14 * DAY_S;
/// A certificate with a shorter lifetime is assumed to be renewed automatically, and is reported
/// only in the last third of its lifetime.
const SHORT_LIFE_S: i64 = 9 * DAY_S;

pub(super) fn examine(pages: &[NodePage<'_>], usage: &Usage) -> Vec<Check> {
    if pages.iter().all(|(_, page)| series(page, "oarlock_limit_max").next().is_none()) {
        let unknown = warn(
            "no node reports its limits, or the expiry of access tokens and certificates",
            "use admin_address as the endpoint and an access token with the `inspect` permission, \
             or upgrade the nodes",
        );
        return vec![unknown.named("limits")];
    }
    let of_nodes = certificates(pages).map(|it| it.named("certificates"));
    [utilization(pages, usage).named("limits")]
        .into_iter()
        .chain(rejections(usage).map(|it| it.named("quotas")))
        .chain([tokens(pages).named("tokens")])
        .chain(issuers(pages).map(|it| it.named("issuers")))
        .chain(open_credentials(pages).map(|finding| finding.named("credentials")))
        .chain(of_nodes)
        .chain(clients(pages).map(|it| it.named("client certs")))
        .collect()
}

/// Collects a metric by label, merging the values of different nodes with
/// `choose`.
fn by_name(
    pages: &[NodePage<'_>],
    metric: &str,
    choose: fn(i64, i64) -> i64,
) -> Vec<(i64, String)> {
    let mut all = BTreeMap::new();
    for (name, left_s) in pages.iter().flat_map(|(_, page)| series(page, metric)) {
        all.entry(name).and_modify(|known| *known = choose(*known, left_s)).or_insert(left_s);
    }
    all.into_iter().map(|(name, left_s)| (left_s, format!("`{name}`"))).collect()
}

/// Warns about the items that expire soon, or otherwise reports the earliest expiry. Returns `None`
/// for an empty list.
fn earliest_expiries(mut all: Vec<(i64, String)>, advice: &'static str) -> Option<Finding> {
    all.sort_unstable();
    let sentence = |(left_s, name): &(i64, String)| match left_s {
        ..=0 => format!("{name} expired {} ago", span(-left_s)),
        _ => format!("{name} expires in {}", span(*left_s)),
    };
    let soon = all.partition_point(|(left_s, _)| *left_s < WARN_S);
    if soon == 0 {
        return all.first().map(|first| pass(format!("next expiry: {}", sentence(first))));
    }
    let mut named: Vec<String> = all.iter().take(soon.min(NAMED_MAX)).map(sentence).collect();
    named.extend((soon > NAMED_MAX).then(|| format!("and {} more", soon - NAMED_MAX)));
    Some(warn(named.join("; "), advice))
}

fn tokens(pages: &[NodePage<'_>]) -> Finding {
    // A follower's clock advances only with log entries, so the minimum is the most current value.
    let mut finding = earliest_expiries(
        by_name(pages, "oarlock_token_left_seconds", i64::min),
        "create an access token with the same name and deploy it to its clients (`oarlock tokens \
         create`), or revoke the token if it is no longer needed",
    )
    .unwrap_or_else(|| pass("no long-lived access tokens expire"));
    let counts = pages.iter().filter_map(|(_, page)| number(page, "oarlock_tokens_short_lived"));
    if let Some(count @ 1..) = counts.min() {
        finding.found = format!(
            "{}; short-lived access tokens that expire within a day: {count}",
            finding.found
        );
    }
    finding
}

/// Reports the JWT issuers whose keys cannot be refreshed. Returns `None` if no keys are fetched.
fn issuers(pages: &[NodePage<'_>]) -> Option<Finding> {
    let ages = by_name(pages, "oarlock_issuer_keys_age_seconds", i64::min);
    let states = by_name(pages, "oarlock_issuer_fetch_failing", i64::max);
    let failing: Vec<String> = ages
        .iter()
        .filter(|(_, name)| states.iter().any(|(state, other)| other == name && *state > 0))
        .take(NAMED_MAX)
        .map(|(age_s, name)| {
            format!("the keys of {name} cannot be refreshed, and are {} old", span(*age_s))
        })
        .collect();
    if failing.is_empty() {
        return (!ages.is_empty()).then(|| pass("the keys of all JWT issuers are up to date"));
    }
    Some(warn(
        failing.join("; "),
        "`oarlock issuers list` shows the error. The stored keys stay in use, but JWTs are rejected \
         once the issuer signs with a new key",
    ))
}

/// Reports the JWT credentials that strangers can use. Returns `None` if there are none.
fn open_credentials(pages: &[NodePage<'_>]) -> Option<Finding> {
    let open = by_name(pages, "oarlock_credential_open", i64::max);
    if open.is_empty() {
        return None;
    }
    let mut names: Vec<String> =
        open.iter().take(NAMED_MAX).map(|(_, name)| name.clone()).collect();
    names.extend((open.len() > NAMED_MAX).then(|| format!("and {} more", open.len() - NAMED_MAX)));
    Some(fail(
        format!("any user of github.com or gitlab.com can authenticate as {}", names.join(", ")),
        "add the claim `repository_id` or `project_id` in the access file, or revoke the credential \
         and create it with that claim; `oarlock tokens list` shows the conditions",
    ))
}

fn clients(pages: &[NodePage<'_>]) -> Option<Finding> {
    // Use the maximum: the certificate has been renewed if any node has seen the new one.
    earliest_expiries(
        by_name(pages, "oarlock_client_certificate_left_seconds", i64::max),
        "renew it with `oarlock pki client NAME` and deploy it to the client, or revoke it if it \
         is no longer needed",
    )
}

fn certificates(pages: &[NodePage<'_>]) -> Option<Finding> {
    const ADVICE: &str = "renew a certificate with `oarlock pki node ID`, or a CRL with `oarlock pki revoke`, and \
         copy the file to the node; no restart is needed. For a CA, see \"Replace the CA\" in \
         docs/operations/security.md";
    let mut all = Vec::new();
    let mut has_expired = false;
    for (node, page) in pages {
        for (of, left_s) in series(page, "oarlock_certificate_left_seconds") {
            let life_s = labelled(page, "oarlock_certificate_life_seconds", of).unwrap_or(i64::MAX);
            let is_own = matches!(of, "api" | "peers");
            has_expired |= is_own && left_s <= 0;
            if life_s >= SHORT_LIFE_S || left_s <= life_s / 3 {
                let kind = if is_own { "certificate for " } else { "" };
                all.push((left_s, format!("the {kind}{of} of node {node}")));
            }
        }
    }
    earliest_expiries(all, ADVICE).map(|it| if has_expired { fail(it.found, ADVICE) } else { it })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands::cluster_admin::doctor::Verdict;

    fn line(metric: &str, label: &str, value: i64) -> String {
        format!("oarlock_{metric}{{a=\"{label}\"}} {value}\n")
    }

    #[test]
    fn missing_metrics_cause_warning() {
        assert_eq!(examine(&[(1, "")], &Usage::default())[0].finding.verdict, Verdict::Warn);
    }

    #[test]
    fn token_expiry_uses_minimum_and_client_cert_uses_maximum() {
        let page = |days| {
            line("token_left_seconds", "ci", days * DAY_S)
                + &line("client_certificate_left_seconds", "cd", days * DAY_S)
        };
        let (early, late) = (page(13), page(15));
        let pages = [(1, early.as_str()), (2, late.as_str())];
        assert_eq!(tokens(&pages).found, "`ci` expires in 13 days");
        assert_eq!(
            (tokens(&pages).verdict, tokens(&pages[1..]).verdict),
            (Verdict::Warn, Verdict::Pass)
        );
        assert_eq!(clients(&pages).map(|it| it.verdict), Some(Verdict::Pass));
        assert_eq!(clients(&pages[..1]).map(|it| it.verdict), Some(Verdict::Warn));
    }

    #[test]
    fn recent_fetch_failure_shows_age_of_keys_in_minutes() {
        let page =
            line("issuer_keys_age_seconds", "ci", 200) + &line("issuer_fetch_failing", "ci", 1);
        let finding = issuers(&[(1, &page)]).expect("an issuer");
        assert_eq!(finding.found, "the keys of `ci` cannot be refreshed, and are 3 min old");
    }

    #[test]
    fn auto_renewed_certificate_warns_in_last_third() {
        let checked = |of, life_h: i64, left_h: i64| {
            let page = line("certificate_left_seconds", of, left_h * 3_600)
                + &line("certificate_life_seconds", of, life_h * 3_600);
            certificates(&[(1, &page)]).map(|it| it.verdict)
        };
        assert_eq!((checked("api", 24, 20), checked("api", 24, 7)), (None, Some(Verdict::Warn)));
        assert_eq!(checked("peers-authority", 9_000, 300), Some(Verdict::Warn));
        assert_eq!(checked("peers", 9_000, 400), Some(Verdict::Pass));
        assert_eq!(checked("peers", 9_000, -1), Some(Verdict::Fail));
        assert_eq!(
            checked("api-revocation-list", 9_000, -1),
            Some(Verdict::Warn),
            "it stays in force"
        );
    }
}
