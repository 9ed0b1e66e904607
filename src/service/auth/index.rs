//! Looks up credentials by access token, certificate name or audience.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use oarlock_core::time::LeaseTime;

use crate::auth::access_token::{AccessToken, same};
use crate::auth::credential::{AuthMethod, CERTIFICATE, Credential, RECORDS};
use crate::auth::permission::{Action, Scope};

/// All credentials of the cluster, indexed by ID. Authentication uses it to look up an access token,
/// a certificate name or the audience of a JWT.
#[derive(Debug, Clone, Default)]
pub struct CredentialIndex {
    by_id: BTreeMap<String, Arc<Credential>>,
    /// Pairs of audience and id. An audience is unique, except while it moves between credentials.
    audiences: BTreeSet<(String, String)>,
    /// Ids of records that this binary cannot decode. They authenticate nobody, but still count as
    /// credentials, so that a record from a newer release cannot disable authentication.
    unreadable: BTreeSet<String>,
}

impl CredentialIndex {
    /// Builds the index from the keys and values of credential records.
    pub fn read<'a>(records: impl Iterator<Item = (&'a str, &'a [u8])>) -> Self {
        let mut index = Self::default();
        for (key, text) in records {
            index.set(key, Some(text));
        }
        index
    }

    /// Inserts, replaces or (with `None`) deletes one record. Returns the decoded credential.
    pub(crate) fn set(&mut self, key: &str, text: Option<&[u8]>) -> Option<Arc<Credential>> {
        let id = key.strip_prefix(RECORDS)?;
        let audience_of = |credential: &Credential| {
            credential.jwt_conditions().map(|it| (it.audience.clone(), id.to_owned()))
        };
        if let Some(former) = self.by_id.remove(id).as_deref().and_then(audience_of) {
            self.audiences.remove(&former);
        }
        self.unreadable.remove(id);
        let Some(credential) = Credential::decode(key, text?).map(Arc::new) else {
            self.unreadable.insert(id.to_owned());
            return None;
        };
        self.audiences.extend(audience_of(&credential));
        self.by_id.insert(id.to_owned(), Arc::clone(&credential));
        Some(credential)
    }

    /// Whether there is no credential, not even an expired or unreadable one.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty() && self.unreadable.is_empty()
    }

    /// Returns the number of credentials, including undecodable ones.
    pub fn len(&self) -> usize {
        self.by_id.len() + self.unreadable.len()
    }

    /// Iterates over the decodable credentials in id order.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Credential>> {
        self.by_id.values()
    }

    /// Returns the credential that this token authenticates. The hash is compared even if the id is
    /// unknown, so that timing does not reveal which ids exist.
    pub fn find_by_token(&self, key: &AccessToken) -> Option<&Arc<Credential>> {
        let found = self.by_id.get(&key.id);
        let kept = match found.map(|it| &it.proof) {
            Some(AuthMethod::Token(hash)) => *hash,
            Some(AuthMethod::Certificate | AuthMethod::Jwt(_)) | None => [0; 32],
        };
        let proves = same(&kept, &key.hash());
        found.filter(|it| proves && matches!(it.proof, AuthMethod::Token(_)))
    }

    /// The credential of the client certificate with this name.
    pub fn find_by_certificate(&self, name: &str) -> Option<&Arc<Credential>> {
        let found = self.by_id.get(&format!("{CERTIFICATE}{name}"));
        found.filter(|it| it.proof == AuthMethod::Certificate)
    }

    /// The credential that accepts JWTs with this audience.
    pub fn find_by_audience(&self, audience: &str) -> Option<&Arc<Credential>> {
        let (found, id) = self.audiences.range((audience.to_owned(), String::new())..).next()?;
        if found == audience { self.by_id.get(id) } else { None }
    }

    /// Whether an unexpired credential other than `besides` has the `admin` permission.
    pub fn has_admin(&self, now: LeaseTime, besides: Option<&str>) -> bool {
        let others = self.all().filter(|it| besides != Some(it.id.as_str()));
        others.filter(|it| !it.is_expired(now)).any(|it| it.may(Action::Admin, Scope::Any))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::credential::tests::credential;

    fn index(credentials: &[Credential]) -> CredentialIndex {
        let records: Vec<_> = credentials.iter().map(|it| (it.record(), it.encode())).collect();
        CredentialIndex::read(records.iter().map(|(key, text)| (key.as_str(), text.as_bytes())))
    }

    #[test]
    fn token_lookup_requires_id_and_secret() {
        let (key, other) = (AccessToken::new(1, 2), AccessToken::new(1, 3));
        let ours = credential(&key, "ci", &["admin"]);
        let index = index(std::slice::from_ref(&ours));
        assert_eq!(index.find_by_token(&key).map(|it| it.name.as_str()), Some("ci"));
        assert!(index.find_by_token(&other).is_none(), "the id alone proves nothing");
        assert!(index.find_by_token(&AccessToken::new(9, 2)).is_none(), "nor does the secret");
        assert!(index.find_by_certificate("ci").is_none(), "a key is not a certificate");
        assert!(index.has_admin(LeaseTime(4), None) && !index.has_admin(LeaseTime(5), None));
        assert!(!index.has_admin(LeaseTime(4), Some(&ours.id)));
    }

    #[test]
    fn certificate_credential_does_not_match_token() {
        let key = AccessToken::new(1, 2);
        let id = format!("{CERTIFICATE}ci");
        let ours = Credential { id, proof: AuthMethod::Certificate, ..credential(&key, "ci", &[]) };
        let index = index(&[ours]);
        assert!(
            index.find_by_certificate("ci").is_some() && index.find_by_certificate("cj").is_none()
        );
        assert!(index.find_by_token(&key).is_none());
    }

    #[test]
    fn undecodable_record_counts_as_credential() {
        let index = CredentialIndex::read([("auth/1", &b"version 9"[..])].into_iter());
        assert!(!index.is_empty() && index.len() == 1);
    }
}
