//! Creates and revokes credentials, as leader.
//!
//! A revocation overwrites the record before it deletes it: a node of an earlier release that receives the records
//! with a snapshot notices changes only by their revision, and a deletion leaves none.

use oarlock_core::command::RecordPrecondition;
use oarlock_core::time::LeaseTime;

use crate::auth::credential::{AuthMethod, Credential, Quotas, RECORDS};
use crate::auth::permission::{Action, Permission};
use crate::leader::LeaderService;
use crate::leader::record_gc::{ExpiredRecord, Retention};
use crate::replicator::Replicator;
use crate::rpc::error::ServiceError;
use crate::rpc::messages::{
    CredentialError, CredentialRequest, CredentialResponse, ResponseBody, RpcResponse,
};

/// Maximum number of credentials in a cluster: half of all records, so that records of members always fit.
pub(crate) const CREDENTIALS_MAX: usize = 5_000;
/// Nodes that do not know this level cannot read a credential with the right to take backups.
const LEVEL_OF_BACKUPS: u16 = 5;

/// Content of a record just before its deletion.
const REVOKED: &str = "revoked";

impl<R: Replicator> LeaderService<R> {
    /// Answers a call about credentials, as leader.
    pub(super) async fn tokens(
        &self,
        call: CredentialRequest,
    ) -> Result<RpcResponse, ServiceError> {
        // One change at a time: two concurrent revocations could remove the last two
        // administrators.
        let _guard = self.credential_mutex.lock().await;
        // The decision must consider every change that was acknowledged before.
        self.replicator.read_barrier().await?;
        let reply = match call {
            CredentialRequest::Revoke { id } => self.revoke(&id).await?,
            create @ CredentialRequest::Create { .. } => self.create(create).await?,
        };
        Ok(RpcResponse { now: self.replicator.lease_now(), body: ResponseBody::Tokens(reply) })
    }

    async fn create(&self, call: CredentialRequest) -> Result<CredentialResponse, ServiceError> {
        if matches!(call, CredentialRequest::Create { first: true, .. }) {
            self.access.permit_first_credential()?;
        }
        let now = self.replicator.lease_now();
        let Some(credential) = read(call, now) else {
            return Err(ServiceError::unknown(
                "a credential cannot be kept: a node of another version asks for it",
            ));
        };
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
        // A certificate gets new rights under the id of those that expired.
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
        self.put(&key, Some(REVOKED), RecordPrecondition::Anything).await?;
        tracing::info!(audit = true, id, "token revoked");
        self.put(&key, None, RecordPrecondition::Anything).await?;
        Ok(CredentialResponse::Revoked { existed: true })
    }

    /// The records of expired credentials that may be removed.
    ///
    /// Without a valid administrator the one that expired last stays: a cluster without any credential answers every caller.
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

/// The credential that a call creates; `None` for rights that this version does not know.
fn read(call: CredentialRequest, now: LeaseTime) -> Option<Credential> {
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
    let quotas = Quotas { requests_per_second, waiting, streams, locks, sessions };
    let rights =
        rights.iter().map(|text| text.parse().ok()).collect::<Option<Vec<Permission>>>()?;
    let proof = hash.map_or(AuthMethod::Certificate, AuthMethod::Token);
    let expires_at = ttl_ms.map(|ms| now.plus_ms(ms));
    Some(Credential { id, name, proof, rights, expires_at, quotas })
}
