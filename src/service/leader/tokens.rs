//! Creates and revokes credentials on the leader.
//!
//! A revocation overwrites the record before deleting it. Nodes of older releases detect record
//! changes in a snapshot only by their revision, which a deletion does not advance.

use oarlock_core::command::RecordPrecondition;
use oarlock_core::time::LeaseTime;

use crate::auth::credential::{AuthMethod, Credential, Quotas, RECORDS};
use crate::auth::identity::{IdentitySettings, key_of};
use crate::auth::permission::{Action, Permission};
use crate::leader::LeaderService;
use crate::leader::record_gc::{ExpiredRecord, Retention};
use crate::leader::workload_rules::check_workloads;
use crate::replicator::Replicator;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{
    CredentialError, CredentialRequest, CredentialResponse, ResponseBody, RpcResponse,
};

/// Maximum number of credentials. This is half of the record limit, so that member records always
/// fit.
pub(crate) const CREDENTIALS_MAX: usize = 5_000;
/// The feature level from which nodes can decode a credential with the `backup` permission.
const LEVEL_OF_BACKUPS: u16 = 5;

/// The value written to a credential's record just before it is deleted.
const REVOKED: &str = "revoked";

impl<R: Replicator> LeaderService<R> {
    /// Executes a credential request on the leader.
    pub(super) async fn tokens(
        &self,
        call: CredentialRequest,
    ) -> Result<RpcResponse, ServiceError> {
        let reply = match call {
            CredentialRequest::Revoke { id } => self.exclusively(self.revoke(&id)).await?,
            CredentialRequest::Create { .. } | CredentialRequest::CreateForWorkload(_) => {
                self.exclusively(self.create(call)).await?
            }
            CredentialRequest::ChangeIdentities(request) => {
                self.exclusively(self.change_identities(&request)).await?
            }
            CredentialRequest::PutIssuer(request) => self.put_issuer(&request).await?,
            CredentialRequest::RemoveIssuer(name) => {
                self.exclusively(self.remove_issuer(&name)).await?
            }
        };
        Ok(RpcResponse { now: self.replicator.lease_now(), body: ResponseBody::Tokens(reply) })
    }

    /// Runs one change of credentials or issuers at a time, on a state that includes every
    /// acknowledged write. Otherwise two concurrent revocations could remove the last two
    /// administrators.
    pub(super) async fn exclusively<T>(
        &self,
        change: impl Future<Output = Result<T, ServiceError>>,
    ) -> Result<T, ServiceError> {
        let _guard = self.credential_mutex.lock().await;
        self.replicator.read_barrier().await?;
        change.await
    }

    async fn create(&self, call: CredentialRequest) -> Result<CredentialResponse, ServiceError> {
        let is_first = matches!(call, CredentialRequest::Create { first: true, .. });
        if is_first {
            self.access.permit_first_credential()?;
        }
        let now = self.replicator.lease_now();
        let Some(mut credential) = read(call, now) else {
            return Err(ServiceError::unknown(
                "cannot decode a credential from a node of another release",
            ));
        };
        // The first administrator must get all permissions, whatever its name.
        if !is_first && let Err(why) = self.inherit_settings(&mut credential) {
            return Ok(CredentialResponse::Rejected(CredentialError::Invalid(why)));
        }
        let written = std::slice::from_ref(&credential);
        if let Err(why) = check_workloads(&self.access.credentials.latest(), written, &[], &[]) {
            return Ok(CredentialResponse::Rejected(CredentialError::Invalid(why)));
        }
        let is_newer = credential.rights.iter().any(|right| right.verb == Action::Backup);
        if is_newer && !self.replicator.writes_level(LEVEL_OF_BACKUPS) {
            return Ok(CredentialResponse::Rejected(CredentialError::NotUpgraded));
        }
        let limit = CREDENTIALS_MAX;
        let is_full = self.access.credentials.latest().index.len() >= limit;
        if is_full && !self.remove_first(self.expired_credentials(Retention::NONE)).await? {
            let limit = u64::try_from(limit).unwrap_or(u64::MAX);
            return Ok(CredentialResponse::Rejected(CredentialError::TooMany { limit }));
        }
        let text = credential.encode();
        if text.len() > oarlock_core::limits::RECORD_BYTES_MAX {
            return Ok(CredentialResponse::Rejected(CredentialError::TooLarge));
        }
        // The id of a certificate's or workload's credential is derived from its name, so a new
        // credential overwrites an expired one.
        let former = self.access.credentials.credential(&credential.id);
        let replaces = former.is_some_and(|former| former.is_expired(now));
        let expected =
            if replaces { RecordPrecondition::Anything } else { RecordPrecondition::Absent };
        if !self.put(&credential.record(), Some(&text), expected).await? {
            return Ok(CredentialResponse::Rejected(CredentialError::Exists));
        }
        if credential.expires_at.is_some() {
            self.expiry_timer.wake_now();
        }
        tracing::info!(audit = true, id = credential.id, name = credential.name, "token created");
        Ok(CredentialResponse::Created)
    }

    /// Gives a new credential the stored permissions and quotas of its identity.
    fn inherit_settings(&self, credential: &mut Credential) -> Result<(), String> {
        let record = self.record(&key_of(&credential.name));
        let settings = record.and_then(|it| IdentitySettings::decode(it.value.as_bytes()));
        let inherited = settings.unwrap_or_default().inherit(credential);
        let name = &credential.name;
        match inherited {
            Err(setting) => Err(format!(
                "the identity `{name}` has a different setting for {setting}, which all its tokens \
                 share; omit it to use that setting, change the identity, or use another name"
            )),
            Ok(()) if credential.rights.is_empty() => Err(format!(
                "the identity `{name}` has no stored permissions; list the permissions of the token"
            )),
            Ok(()) => Ok(()),
        }
    }

    async fn revoke(&self, id: &str) -> Result<CredentialResponse, ServiceError> {
        let key = format!("{RECORDS}{id}");
        if self.record(&key).is_none() {
            return Ok(CredentialResponse::Revoked { existed: false });
        }
        let now = self.replicator.lease_now();
        let has_admin = |besides| self.access.credentials.latest().index.has_admin(now, besides);
        if !has_admin(Some(id)) && has_admin(None) {
            return Ok(CredentialResponse::Rejected(CredentialError::LastAdmin));
        }
        self.delete_credential(id).await?;
        Ok(CredentialResponse::Revoked { existed: true })
    }

    pub(super) async fn delete_credential(&self, id: &str) -> Result<(), ServiceError> {
        let key = format!("{RECORDS}{id}");
        self.put(&key, Some(REVOKED), RecordPrecondition::Anything).await?;
        tracing::info!(audit = true, id, "token revoked");
        self.put(&key, None, RecordPrecondition::Anything).await.map(drop)
    }

    /// Returns the expired credentials that may be deleted.
    ///
    /// If there is no valid administrator, the credential that expired last is retained. Deleting
    /// every credential would disable authentication.
    pub(super) fn expired_credentials(&self, kept: Retention) -> Vec<ExpiredRecord> {
        let now = self.replicator.lease_now();
        let credentials = self.access.credentials.latest();
        let expired = credentials.expiries.iter().take_while(|(at, _)| *at <= now);
        let count = expired.clone().count();
        let mut ids = kept.surplus(expired.map(|(at, id)| (*at, id)), count, now);
        if !ids.is_empty() && ids.len() == count && !credentials.index.has_admin(now, None) {
            ids.pop();
        }
        let ended = |id| {
            let key = format!("{RECORDS}{id}");
            let record = self.record(&key)?;
            // The record may be newer than the cache.
            let credential = Credential::decode(&key, record.value.as_bytes())?;
            credential.is_expired(now).then_some(ExpiredRecord { key, revision: record.revision })
        };
        ids.into_iter().filter_map(ended).collect()
    }
}

/// Builds the credential for a create request. Returns `None` if this binary cannot parse one of
/// its permissions.
fn read(call: CredentialRequest, now: LeaseTime) -> Option<Credential> {
    let parse = |rights: &[String]| -> Option<Vec<Permission>> {
        rights.iter().map(|text| text.parse().ok()).collect()
    };
    if let CredentialRequest::CreateForWorkload(it) = call {
        let mut credential = Credential::for_workload(&it.name, it.conditions);
        credential.rights = parse(&it.rights)?;
        credential.expires_at = it.ttl_ms.map(|ms| now.plus_ms(ms));
        for (resource, quota) in it.quotas {
            *credential.quotas.field(resource)? = Some(quota);
        }
        return Some(credential);
    }
    let CredentialRequest::Create {
        id,
        name,
        hash,
        rights,
        ttl_ms,
        waiting,
        streams,
        requests_per_second,
        locks,
        sessions,
        first: _,
    } = call
    else {
        return None;
    };
    let quotas =
        Quotas { requests_per_second, waiting, streams, locks, sessions, ..Quotas::default() };
    let proof = hash.map_or(AuthMethod::Certificate, AuthMethod::Token);
    let expires_at = ttl_ms.map(|ms| now.plus_ms(ms));
    Some(Credential { id, name, proof, rights: parse(&rights)?, expires_at, quotas })
}
