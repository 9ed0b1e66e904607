//! Checks that all nodes respond to this host, and explains why one does not.

use oarlock_client::Cause;

use super::reports::{NodeReport, cluster_views, member_ids, unless_incomplete};
use super::{Finding, Verdict, fail, pass, warn};
use crate::cli::cluster::diagnosis::{self, NOT_A_NODE_ADVICE, PLAINTEXT_ADVICE, ProbeError};
use crate::cli::cluster::global_args::TOKEN_ADVICE;
use crate::cli::output::error::INSECURE_ADVICE;
use crate::cli::output::rejection::TLS_ADVICE;

pub(super) const START_VOTERS_ADVICE: &str = "a majority of the voters is down or unreachable; \
     start them. If they are lost permanently, see `oarlock restore --help`";

const STARTING_ADVICE: &str = "the log of a starting node shows what it waits for; see \"A node does \
     not start\" in docs/operations/troubleshooting.md";

/// Warns if a node did not return its status, and fails if none did.
pub(super) fn reachable(reports: &[NodeReport]) -> Finding {
    let mut failures = Vec::new();
    for report in reports {
        if let Err(error) = &report.cluster {
            failures.push((report.address.as_str(), error));
        }
    }

    let summary = describe_response_count(reports);
    if failures.is_empty() {
        // Behind a gateway, some members may not have been queried.
        let any_response_suffices = |_: &NodeReport| true;
        let finding = unless_incomplete(pass(&summary), reports, any_response_suffices);
        if finding.verdict == Verdict::Pass {
            return finding;
        }
        let observation = format!("{summary}; {}", finding.found);
        return warn(observation, "pass an endpoint for each node");
    }

    // An error that has a specific remedy takes precedence. A foreign response, which comes from
    // something other than a node, is the exception: it must not hide that other nodes are down.
    // A finding has one piece of advice, so only the last such error is reported.
    let are_all_foreign = failures.iter().all(|(_, error)| error.is_foreign_response());
    let specific_problem = failures
        .iter()
        .rev()
        .filter(|(_, error)| are_all_foreign || !error.is_foreign_response())
        .find_map(|(address, error)| explain_failure(address, error));
    let starting = || Some((diagnosis::describe_starting_nodes(&failures)?, STARTING_ADVICE));
    let (problem, advice) = specific_problem.or_else(starting).unwrap_or_else(|| {
        let addresses: Vec<String> =
            failures.iter().map(|(address, error)| error.label(address)).collect();
        (format!("unreachable: {}", addresses.join(", ")), advice_for_down_nodes(reports))
    });

    let observation = format!("{summary}; {problem}");
    if failures.len() == reports.len() {
        fail(observation, advice)
    } else {
        warn(observation, advice)
    }
}

/// Says how many of the queried nodes respond. A node that rejects the request or the TLS settings
/// has responded.
fn describe_response_count(reports: &[NodeReport]) -> String {
    let mut responding = 0_usize;
    let mut queried = 0_usize;
    for report in reports {
        match &report.cluster {
            // No request was sent, so nothing is known about this node.
            Err(ProbeError::Insecure(_)) => continue,
            Err(
                ProbeError::Unresolved(_)
                | ProbeError::NotListening(..)
                | ProbeError::Unresponsive(_)
                | ProbeError::UnexpectedResponse(_),
            ) => {}
            Ok(_) | Err(_) => responding += 1,
        }
        queried += 1;
    }

    if queried == 0 {
        return "no node was queried".to_owned();
    }
    format!("{responding} of {queried} nodes respond")
}

/// Returns the problem and the advice for a node that did not return its status, or `None` if the
/// error shows only that the node is starting, or may be down.
fn explain_failure(address: &str, error: &ProbeError) -> Option<(String, &'static str)> {
    // A node at its connection limit is classified as `Unresponsive`, so that case goes first.
    let explanation = match error {
        _ if is_at_connection_limit(error) => (
            format!("{address} is running, but rejects new connections at its connection limit"),
            "run `oarlock usage` at another node or at admin_address to find the largest user, and \
             set a quota with `oarlock tokens edit NAME --connections N`, or raise connections_max",
        ),
        ProbeError::NeedsToken(_) => (format!("{address} requires an access token"), TOKEN_ADVICE),
        ProbeError::Rejected(problem) => (
            format!("{address}: {}", problem.detail),
            "use an access token with the `inspect` permission",
        ),
        ProbeError::TlsRequired => (format!("{address} requires TLS"), TLS_ADVICE),
        ProbeError::PlaintextOnly => (format!("{address} does not use TLS"), PLAINTEXT_ADVICE),
        ProbeError::BadCertificate(reason) => (
            format!("{address} is running, but {reason}"),
            "issue that node a certificate from this CA for the name in --endpoint (`oarlock pki \
             node`); no restart is needed",
        ),
        ProbeError::Insecure(cause) => (cause.clone(), INSECURE_ADVICE),
        ProbeError::UnexpectedResponse(reason) => {
            (format!("{address}: unexpected response ({reason})"), NOT_A_NODE_ADVICE)
        }
        ProbeError::Starting(_)
        | ProbeError::Unresolved(_)
        | ProbeError::NotListening(..)
        | ProbeError::Unresponsive(_) => return None,
    };
    Some(explanation)
}

/// Returns the advice for nodes that did not respond, based on what the other nodes report.
fn advice_for_down_nodes(reports: &[NodeReport]) -> &'static str {
    // Nodes that this host cannot resolve may be running.
    let mut errors = reports.iter().filter_map(|report| report.cluster.as_ref().err());
    if errors.all(ProbeError::is_unresolved) {
        return diagnosis::DNS_ADVICE;
    }

    if cluster_views(reports).next().is_none() {
        return "check --endpoint, and that the nodes are running";
    }

    if are_missing_members_running(reports) {
        return "the other nodes are in contact with them, so they are running; check the firewalls \
                between this host and their API addresses, and the firewalls of those nodes";
    }

    // Replacing a node needs a quorum.
    if !cluster_views(reports).any(|view| view.ready) {
        return START_VOTERS_ADVICE;
    }
    "start those nodes. To replace a lost node, join a new one (`oarlock members add`) and run \
     `oarlock members replace OLD NEW`. Delete removed nodes from --endpoint and OARLOCK_ENDPOINTS"
}

/// Whether some members do not respond to this host, although other nodes have contact with each.
fn are_missing_members_running(reports: &[NodeReport]) -> bool {
    let mut missing = member_ids(reports);
    missing.retain(|id| cluster_views(reports).all(|view| view.node_id != *id));

    let is_running = |id: &u64| {
        let all_diagnostics = reports.iter().filter_map(|report| report.diagnostics.as_ref());
        let mut links = all_diagnostics.flat_map(|diagnostics| &diagnostics.links);
        links.any(|link| link.node_id == *id && link.has_contact)
    };
    !missing.is_empty() && missing.iter().all(is_running)
}

/// Whether a node responded only that it is overloaded. It serves its status from memory, so the
/// connection limit is the only possible cause.
fn is_at_connection_limit(error: &ProbeError) -> bool {
    error.detail(Cause::Overloaded).is_some()
}

#[cfg(test)]
mod tests {
    use super::super::reports::tests::{failed_with, node, unresponsive};
    use super::*;

    #[test]
    fn each_failure_has_its_own_advice() {
        assert_eq!(reachable(&[unresponsive()]).verdict, Verdict::Fail);
        assert_eq!(reachable(&[node(1, |_| ()), unresponsive()]).verdict, Verdict::Warn);
        for (reason, advice) in [
            (ProbeError::NeedsToken(String::new()), "--token-file"),
            (ProbeError::TlsRequired, "--ca"),
            (ProbeError::BadCertificate("its certificate has expired".to_owned()), "pki node"),
        ] {
            let finding = reachable(&[unresponsive(), failed_with(reason)]);
            assert!(
                finding.advice.as_ref().is_some_and(|text| text.contains(advice)),
                "{finding:?}"
            );
        }
    }

    #[test]
    fn members_that_were_not_queried_cause_a_warning() {
        let finding = reachable(&[node(1, |_| ())]);
        let expected = "1 of 1 nodes respond; not checked on node 2, 3";
        assert_eq!((finding.verdict, finding.found.as_str()), (Verdict::Warn, expected));
    }

    #[test]
    fn node_that_requires_tls_counts_as_responding() {
        let found = reachable(&[failed_with(ProbeError::TlsRequired), unresponsive()]).found;
        assert_eq!(found, "1 of 2 nodes respond; gone:7400 requires TLS");
    }

    #[test]
    fn advice_for_unresponsive_node_depends_on_quorum() {
        let advice =
            |ready| reachable(&[node(1, |status| status.ready = ready), unresponsive()]).advice;
        assert!(advice(true).is_some_and(|advice| advice.contains("members replace")));
        assert!(
            advice(false)
                .is_some_and(|advice| advice.contains("restore") && !advice.contains("members"))
        );
    }

    #[test]
    fn node_at_connection_limit_is_not_reported_as_unreachable() {
        let why = "this node has too many open connections";
        let cluster =
            Err(ProbeError::Unresponsive(oarlock_client::Reason::new(Cause::Overloaded, why)));
        let found = reachable(&[NodeReport { cluster, ..node(1, |_| ()) }]).found;
        assert!(found.contains("n1:7400 is running, but rejects new connections"), "{found}");
    }
}
