//! Sends a change of issuers and identities.
//!
//! All identities go into one request, so that the leader checks every rule that spans them. Each
//! issuer needs a request of its own before that. Everything is therefore sent as a dry run first,
//! and an invalid identity leaves the issuers unchanged too.

use oarlock_client::wire::{IdentitiesChanged, IdentitiesRequest, IssuerChanged, IssuerRequest};
use oarlock_client::{Client, ClientError, Options};
use oarlock_service::rpc::messages::identities_write_time;

use crate::cli::CliError;

/// The size of a request that any proxy can be expected to accept.
const PORTABLE_BYTES_MAX: usize = 64 * 1024;

/// The changes that the cluster has made or would make, ordered by name.
#[derive(Default)]
pub(crate) struct AccessChanges {
    pub(super) issuers: Vec<IssuerChanged>,
    pub(super) identities: IdentitiesChanged,
}

/// Applies the issuers and then the request, or only checks them.
pub(crate) async fn submit(
    mut options: Options,
    mut issuers: Vec<IssuerRequest>,
    mut request: IdentitiesRequest,
    dry_run: bool,
) -> Result<AccessChanges, CliError> {
    // Even a real run starts with a dry run, so that an invalid request changes nothing.
    let only_check = true;
    let planned_changes =
        send(&Client::new(options.clone()), &mut issuers, &mut request, only_check)
            .await
            .map_err(|error| dry_run_error(error, &request))?;
    if dry_run {
        return Ok(planned_changes);
    }

    // The node extends its own deadline by the same time, because it writes each identity
    // separately. `prune` may remove any number of them, and gets the longest time.
    let identity_count = request.identities.len() + request.remove.len();
    let write_time = identities_write_time(identity_count, request.prune);
    options.deadline = options.deadline.saturating_add(write_time);

    // The writes are not atomic, but repeating them is harmless.
    send(&Client::new(options), &mut issuers, &mut request, false).await.map_err(|error| {
        with_advice(error, "some identities may have been changed, so run the command again")
    })
}

/// Sends one request for each issuer, and then one for all identities, which may refer to them.
/// Sets `dry_run` and `planned_issuers` in place, so that the caller can reuse the requests.
async fn send(
    client: &Client,
    issuers: &mut [IssuerRequest],
    request: &mut IdentitiesRequest,
    dry_run: bool,
) -> Result<AccessChanges, ClientError> {
    let mut changes = AccessChanges::default();
    for issuer in issuers {
        issuer.dry_run = dry_run;
        let mut change = client.put_issuer(issuer).await?;
        changes.identities.warnings.append(&mut change.warnings);
        // The action `none` means that the issuer is already stored with these settings.
        if change.action != "none" {
            changes.issuers.push(change);
        }
    }

    let has_identities = !request.identities.is_empty() || !request.remove.is_empty();
    if !has_identities {
        return Ok(changes);
    }

    // A dry run has not stored the new issuers, so the node has to be told that they will exist.
    request.dry_run = dry_run;
    request.planned_issuers = changes.issuers.iter().map(|issuer| issuer.name.clone()).collect();
    let response = client.change_identities(request).await?;

    changes.identities.changes = response.changes;
    changes.identities.changes.sort_by(|one, other| one.name.cmp(&other.name));
    changes.identities.warnings.extend(response.warnings);
    Ok(changes)
}

/// Converts the error of a dry run, and adds advice if the size of the request may be its cause.
fn dry_run_error(error: ClientError, request: &IdentitiesRequest) -> CliError {
    let request_bytes = serde_json::to_vec(request).map_or(0, |json| json.len());
    let may_be_too_large = match &error {
        ClientError::Refused(problem) => problem.kind == "body-too-large",
        // A node closes the connection if a request is far too large, so its response can be lost.
        ClientError::Unknown(_) | ClientError::Protocol(_) => true,
        _ => false,
    };
    if !may_be_too_large || request_bytes <= PORTABLE_BYTES_MAX {
        return error.into();
    }

    let advice = format!(
        "nothing was changed. The identities need a request of {} KiB. Nodes accept 10 MiB; \
         check the limit of any proxy",
        request_bytes.div_ceil(1024)
    );
    with_advice(error, &advice)
}

fn with_advice(error: ClientError, advice: &str) -> CliError {
    // The usual advice for an unknown outcome applies only to locks.
    if matches!(error, ClientError::Unknown(_)) {
        return CliError::unknown(format!("{error}; {advice}"));
    }

    CliError::from(error).with_advice(advice)
}

#[cfg(test)]
mod tests {
    use oarlock_client::wire::Problem;

    use super::*;

    #[test]
    fn failed_check_of_large_request_names_the_limit() {
        let small = IdentitiesRequest::default();
        let mut large = IdentitiesRequest::default();
        large.remove = vec!["x".repeat(64); 1_000];
        let rejected =
            |kind| ClientError::Refused(Problem::new(kind, "", 400, String::new()).into());
        let lost = || ClientError::Unknown("broken pipe".into());
        let suggests = |error, request| dry_run_error(error, request).message.contains("10 MiB");
        assert!(suggests(rejected("body-too-large"), &large) && suggests(lost(), &large));
        assert!(!suggests(rejected("bad-request"), &large));
        assert!(!suggests(lost(), &small));
    }

    #[test]
    fn unknown_outcome_gets_no_advice_about_locks() {
        let failure = with_advice(ClientError::Unknown("broken pipe".into()), "run it again");
        assert!(failure.message.ends_with("run it again"), "{}", failure.message);
        assert!(!failure.message.contains("oarlock inspect"), "{}", failure.message);
    }
}
