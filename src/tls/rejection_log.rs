//! Clients that are refused at the TLS handshake: the names in their certificates, and how often a
//! log mentions them.
//!
//! rustls drops a certificate with the connection that it refuses, so the verifier notes the name.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::name::any_in;

/// A client that tries again and again gets one line in this time for each reason.
const LINE_EVERY_S: i64 = 60;
/// Maximum number of refusals that are remembered. Strangers choose their names, so that there may be
/// more.
const REMEMBERED_MAX: usize = 256;

tokio::task_local! {
    /// The name in the certificate that this task's handshake refused.
    static NAME: RefCell<Option<String>>;
}

/// Awaits a handshake. Also returns the name in the certificate that it refused, if there is one.
pub async fn named<T>(handshake: impl Future<Output = T>) -> (T, Option<String>) {
    let noting = async {
        let done = handshake.await;
        (done, NAME.with(RefCell::take))
    };
    NAME.scope(RefCell::default(), noting).await
}

/// Notes the name in each certificate that another verifier refuses.
#[derive(Debug)]
pub(super) struct Naming(pub(super) Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for Naming {
    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.0.verify_client_cert(leaf, between, now).inspect_err(|_| {
            // The variable exists only during a handshake.
            let _ = NAME.try_with(|name| name.replace(any_in(leaf)));
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

/// The refusals of the last minute, by name and reason.
#[derive(Default)]
pub struct Refusals(Mutex<BTreeMap<(String, String), LastLine>>);

/// The last line about a refusal, and what came after it.
struct LastLine {
    at_s: i64,
    since: u64,
}

impl Refusals {
    /// Notes a refusal. If a line is due, returns how many refusals there were since the last one.
    pub fn note(&self, name: &str, why: &str, now_s: i64) -> Option<u64> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (name.to_owned(), why.to_owned());
        if all.len() >= REMEMBERED_MAX && !all.contains_key(&key) {
            all.clear();
        }
        let last = all.entry(key).or_insert(LastLine { at_s: i64::MIN, since: 0 });
        // A wall clock may go back.
        if (last.at_s..last.at_s.saturating_add(LINE_EVERY_S)).contains(&now_s) {
            last.since += 1;
            return None;
        }
        Some(std::mem::replace(last, LastLine { at_s: now_s, since: 0 }).since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_one_line_a_minute_for_each_reason() {
        let refusals = Refusals::default();
        let last: Vec<_> =
            (0..130).filter_map(|s| Some((s, refusals.note("ci", "old", s)?))).collect();
        assert_eq!(last, [(0, 0), (60, 59), (120, 59)]);
        assert_eq!(refusals.note("ci", "revoked", 125), Some(0));
        assert_eq!(refusals.note("cd", "old", 125), Some(0));
        assert_eq!(refusals.note("ci", "old", 5), Some(9), "the clock was set back");
    }

    #[test]
    fn strangers_that_change_their_names_take_no_memory() {
        let refusals = Refusals::default();
        for n in 0..10 * REMEMBERED_MAX {
            assert_eq!(refusals.note(&n.to_string(), "unknown", 0), Some(0));
        }
        assert!(refusals.0.lock().expect("lock").len() <= REMEMBERED_MAX);
    }
}
