//! Reloads the listeners' certificates, and warns before they expire.
//!
//! The files are reloaded when they change and on SIGHUP. New handshakes use the new certificates.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use oarlock_observe::metrics::Metrics;
use oarlock_tls::cert_store::{CertStore, ReloadChanges};
use oarlock_tls::validity::now_s;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Interval between two checks of the certificate files.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The metric labels of a listener's certificate, CA and CRLs.
type Labels = [&'static str; 3];
pub(super) const API: Labels = ["api", "api-authority", "api-revocation-list"];
pub(super) const PEERS: Labels = ["peers", "peers-authority", "peers-revocation-list"];

/// The reloadable certificates of one listener, and the state that suppresses duplicate warnings.
pub(super) struct WatchedCert {
    labels: Labels,
    cert_store: Arc<CertStore>,
    /// The latest reload error that was logged.
    last_error: String,
    /// Days of validity that remained at the latest warning.
    warned_days: Option<i64>,
}

impl WatchedCert {
    pub(super) fn new(labels: Labels, cert_store: &Arc<CertStore>) -> Self {
        Self {
            labels,
            cert_store: Arc::clone(cert_store),
            last_error: String::new(),
            warned_days: None,
        }
    }

    /// Reloads the files, and returns which of them changed.
    async fn reload(&mut self) -> ReloadChanges {
        let cert_store = Arc::clone(&self.cert_store);
        let result = tokio::task::spawn_blocking(move || cert_store.refresh()).await;

        let certificate = self.cert_store.path().display();
        match result {
            Ok(Ok(changes)) => {
                self.last_error.clear();
                return changes;
            }
            // Invalid files fail at every poll, so each error is logged only once.
            Ok(Err(error)) if self.last_error == error.0 => {}
            Ok(Err(error)) => {
                tracing::error!(
                    %certificate, %error,
                    "cannot load the changed certificate files; the previous certificates stay in \
                     use"
                );
                self.last_error = error.0;
            }
            Err(error) => tracing::error!(%error, "reading certificates panicked"),
        }
        ReloadChanges::default()
    }

    fn update_metrics(&self, now_s: i64, metrics: &Metrics) {
        // The order is that of `Labels`.
        let validities = [
            Some(self.cert_store.validity()),
            self.cert_store.authority_validity(),
            self.cert_store.list_validity(),
        ];
        for (label, validity) in self.labels.into_iter().zip(validities) {
            match validity {
                Some(validity) => {
                    let lifetime_s = validity.left_s(validity.from_s);
                    metrics.certificate(label, validity.left_s(now_s), lifetime_s);
                }
                None => metrics.no_certificate(label),
            }
        }
    }

    /// Warns once a day if the certificate is about to expire, has expired or is not valid yet.
    fn warn_of_expiry(&mut self, now_s: i64) {
        let validity = self.cert_store.validity();
        let left_s = validity.left_s(now_s);
        let days = left_s.div_euclid(86_400);
        // The number of days left changes once a day, which limits how often the warning repeats.
        if self.warned_days == Some(days) {
            return;
        }

        let [listener, ..] = self.labels;
        let certificate = self.cert_store.path().display();
        if left_s <= 0 {
            tracing::error!(
                %certificate, of = listener,
                "this certificate has expired, so clients and peers reject this node; renew it \
                 with `oarlock pki node` (no restart needed)"
            );
        } else if validity.from_s > now_s {
            tracing::error!(
                %certificate, of = listener,
                "this certificate is not valid yet; correct the clock of this host, or renew the \
                 certificate"
            );
        } else if validity.is_nearly_over(now_s) {
            tracing::warn!(
                %certificate, of = listener, days,
                "this certificate expires soon; renew it with `oarlock pki node`"
            );
        } else {
            return;
        }
        self.warned_days = Some(days);
    }
}

/// Reloads the certificates periodically and on SIGHUP, and updates their metrics. Never returns.
pub(super) async fn refresh(mut certs: Vec<WatchedCert>, metrics: Arc<Metrics>) {
    // Without a signal handler, the polling still detects changed files.
    let mut hangup = signal(SignalKind::hangup()).ok();
    loop {
        let mut any_changes = ReloadChanges::default();
        for cert in &mut certs {
            let changes = cert.reload().await;
            any_changes.certificates |= changes.certificates;
            any_changes.list |= changes.list;
            cert.update_metrics(now_s(), &metrics);
            cert.warn_of_expiry(now_s());
        }
        if any_changes.certificates {
            tracing::info!("reloaded the certificates");
        }
        if any_changes.list {
            tracing::info!("reloaded the certificate revocation list");
        }

        let clients = certs.iter().flat_map(|cert| cert.cert_store.clients.left_s(now_s()));
        metrics.client_certificates(clients.collect());

        let next_hangup = hangup.as_mut().map(Signal::recv);
        tokio::select! {
            Some(_) = OptionFuture::from(next_hangup) => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}
