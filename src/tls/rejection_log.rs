//! Logging support for clients whose certificate is rejected during the TLS handshake.
//!
//! An operator needs the client's name to fix the problem, but rustls discards the certificate when
//! the handshake fails. A wrapper around the verifier therefore saves the name in a task-local
//! variable. Rejected clients usually retry, so [`RejectionLog`] limits the rate of log lines.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::name::any_in;

/// Minimum interval between two log lines for the same name and reason.
const LOG_INTERVAL_S: i64 = 60;
/// Maximum number of tracked name-reason pairs. An unauthenticated client can present any number of
/// names, so the table is cleared when it is full.
const ENTRIES_MAX: usize = 256;

tokio::task_local! {
    /// The name in the certificate that the current task's handshake rejected.
    static REJECTED_NAME: RefCell<Option<String>>;
}

/// Awaits a server-side handshake. Returns its result, and the name in the client certificate if
/// that was rejected.
pub async fn with_rejected_name<T>(handshake: impl Future<Output = T>) -> (T, Option<String>) {
    let recording = async {
        let result = handshake.await;
        (result, REJECTED_NAME.with(RefCell::take))
    };
    REJECTED_NAME.scope(RefCell::default(), recording).await
}

/// Wraps a client certificate verifier, and records the name in each certificate that it rejects.
#[derive(Debug)]
pub(super) struct NameRecordingVerifier(pub(super) Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for NameRecordingVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.0.verify_client_cert(leaf, intermediates, now).inspect_err(|_| {
            // The task-local variable is set only within `with_rejected_name`.
            let _ = REJECTED_NAME.try_with(|name| name.replace(any_in(leaf)));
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

/// Rate-limits log lines about rejected TLS clients to one per minute for each name and reason.
#[derive(Default)]
pub struct RejectionLog(Mutex<BTreeMap<(String, String), LogState>>);

/// The time of the last log line for one name and reason, and the number of rejections since.
struct LogState {
    logged_at_s: i64,
    suppressed: u64,
}

impl RejectionLog {
    /// Records a rejection. If it should be logged, returns the number of rejections that were
    /// suppressed since the previous line.
    pub fn note(&self, name: &str, reason: &str, now_s: i64) -> Option<u64> {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (name.to_owned(), reason.to_owned());
        if entries.len() >= ENTRIES_MAX && !entries.contains_key(&key) {
            entries.clear();
        }
        let state = entries.entry(key).or_insert(LogState { logged_at_s: i64::MIN, suppressed: 0 });

        // Check a range rather than a deadline, because the wall clock may be set back.
        let quiet_period = state.logged_at_s..state.logged_at_s.saturating_add(LOG_INTERVAL_S);
        if quiet_period.contains(&now_s) {
            state.suppressed += 1;
            return None;
        }

        state.logged_at_s = now_s;
        Some(std::mem::take(&mut state.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_are_logged_once_per_minute_per_name_and_reason() {
        let rejections = RejectionLog::default();
        let last: Vec<_> =
            (0..130).filter_map(|s| Some((s, rejections.note("ci", "old", s)?))).collect();
        assert_eq!(last, [(0, 0), (60, 59), (120, 59)]);
        assert_eq!(rejections.note("ci", "revoked", 125), Some(0));
        assert_eq!(rejections.note("cd", "old", 125), Some(0));
        assert_eq!(rejections.note("ci", "old", 5), Some(9), "the clock was set back");
    }

    #[test]
    fn rejection_log_is_bounded_with_many_names() {
        let rejections = RejectionLog::default();
        for n in 0..10 * ENTRIES_MAX {
            assert_eq!(rejections.note(&n.to_string(), "unknown", 0), Some(0));
        }
        assert!(rejections.0.lock().expect("no thread panicked").len() <= ENTRIES_MAX);
    }
}
