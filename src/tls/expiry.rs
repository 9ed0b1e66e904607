//! When the certificates end that a listener depends on, besides its own: the authority, its lists, and those of clients.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};

use crate::crl;
use crate::name::client_in;
use crate::validity::{VERSION, Validity, fields};

const DAY_S: i64 = 86_400;

/// A program renews a certificate of a client that is made for less than this, so its end is no news.
const LASTING_S: i64 = 9 * DAY_S;

/// Maximum number of clients that are remembered. Those whose certificates end first count.
const CLIENTS_MAX: usize = 100;

/// The positions of two names among the fields of a certificate.
const ISSUER: usize = 2;
const SUBJECT: usize = 4;

/// The authority that ends first among those that vouch for this chain. Of the `trusted` ones the newest counts that
/// signed the chain, or else the newest of all: an older one stays in the file while it is replaced.
pub(crate) fn of_authority(
    chain: &[CertificateDer<'_>],
    trusted: &[CertificateDer<'_>],
) -> Option<Validity> {
    let name = |of: &CertificateDer<'_>, at| Some(fields(of, VERSION)?.nth(at)?.1.to_vec());
    let issuer = chain.last().and_then(|last| name(last, ISSUER));
    let ranked =
        trusted.iter().filter_map(|it| Some((name(it, SUBJECT) == issuer, Validity::of(it)?)));
    let root = ranked.max_by_key(|(has_signed, it)| (*has_signed, it.to_s)).map(|(_, it)| it);
    chain.iter().skip(1).filter_map(Validity::of).chain(root).min_by_key(|it| it.to_s)
}

/// The list that has to be renewed first.
pub(crate) fn of_lists(lists: &[CertificateRevocationListDer<'_>]) -> Option<Validity> {
    lists.iter().filter_map(crl::current).min_by_key(|it| it.to_s)
}

type Remembered = BTreeMap<String, (Validity, Vec<CertificateDer<'static>>)>;

/// The newest certificate that each client has shown since this process started.
#[derive(Default)]
pub struct SeenClients(Mutex<Remembered>);

impl SeenClients {
    fn all(&self) -> MutexGuard<'_, Remembered> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a chain that was accepted.
    pub fn note(&self, chain: &[CertificateDer<'static>]) {
        let Some((name, validity)) =
            chain.first().and_then(client_in).zip(Validity::of_chain(chain))
        else {
            return;
        };
        let mut all = self.all();
        if all.get(&name).is_some_and(|(known, _)| known.to_s >= validity.to_s) {
            return;
        }
        all.remove(&name);
        if validity.to_s.saturating_sub(validity.from_s) >= LASTING_S {
            all.insert(name, (validity, chain.to_vec()));
        }
        if all.len() > CLIENTS_MAX {
            let last = all.iter().max_by_key(|(_, (it, _))| it.to_s).map(|(name, _)| name.clone());
            all.retain(|name, _| Some(name) != last.as_ref());
        }
    }

    /// Forgets the clients with such a chain.
    pub(crate) fn forget(&self, is_gone: impl Fn(&[CertificateDer<'_>]) -> bool) {
        self.all().retain(|_, (_, chain)| !is_gone(chain));
    }

    /// Names with the seconds until their certificate ends; negative for a day after that.
    pub fn left_s(&self, now_s: i64) -> Vec<(String, i64)> {
        let mut all = self.all();
        all.retain(|_, (validity, _)| validity.left_s(now_s) > -DAY_S);
        all.iter().map(|(name, (validity, _))| (name.clone(), validity.left_s(now_s))).collect()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, SanType};
    use time::{Duration, OffsetDateTime};

    use super::*;
    use crate::name::of_client;

    /// A certificate that signs itself, valid from 1970 on.
    fn made(name: &str, days: i64) -> CertificateDer<'static> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.subject_alt_names.push(SanType::URI(of_client(name).try_into().expect("a name")));
        params.not_before = OffsetDateTime::UNIX_EPOCH;
        params.not_after = params.not_before + Duration::days(days);
        params.self_signed(&KeyPair::generate().expect("a key")).expect("signed").der().clone()
    }

    #[test]
    fn the_authority_that_signed_counts_while_a_newer_one_is_trusted_as_well() {
        let trusted = [made("old", 10), made("new", 900)];
        let days = |chain: &[_]| of_authority(chain, &trusted).map(|it| it.to_s / DAY_S);
        assert_eq!(days(&[made("old", 5)]), Some(10));
        assert_eq!(days(&[made("new", 5)]), Some(900));
        assert_eq!(days(&[made("public", 5)]), Some(900));
        assert_eq!(days(&[made("leaf", 5), made("new", 7)]), Some(7), "an intermediate one");
    }

    #[test]
    fn the_newest_lasting_certificate_of_each_client_is_remembered() {
        let seen = SeenClients::default();
        for (name, days) in [("ci", 20), ("ci", 90), ("ci", 20), ("job", 1)] {
            seen.note(&[made(name, days)]);
        }
        assert_eq!(seen.left_s(1), [("ci".to_owned(), 90 * DAY_S)]);
        assert_eq!(seen.left_s(92 * DAY_S), []);
        (0..120).for_each(|n| seen.note(&[made(&format!("c{n}"), 200 - n)]));
        let left = seen.left_s(1);
        assert_eq!(
            (left.len(), left.iter().map(|it| it.1).max()),
            (CLIENTS_MAX, Some(180 * DAY_S))
        );
        seen.forget(|_| true);
        assert_eq!(seen.left_s(1), []);
    }
}
