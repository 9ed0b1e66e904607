//! Keeps the certificates of the listeners up to date, and announces their ends. The files are read again when they change
//! or at SIGHUP. New handshakes use the new ones.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use oarlock_observe::metrics::Metrics;
use oarlock_tls::cert_store::{CertStore, ReloadChanges};
use oarlock_tls::validity::now_s;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Time between two checks of the certificate files. A new certificate is in use after this time.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// The labels of the certificate, the authority and the revocation lists of a listener.
type Labels = [&'static str; 3];
pub(super) const API: Labels = ["api", "api-authority", "api-revocation-list"];
pub(super) const PEERS: Labels = ["peers", "peers-authority", "peers-revocation-list"];

/// The certificate of a listener, and the last warnings about it.
pub(super) struct Watched {
    labels: Labels,
    material: Arc<CertStore>,
    /// Why the newest files cannot be used.
    complaint: String,
    /// The days that were left at the last warning.
    warned_days: Option<i64>,
}

impl Watched {
    pub(super) fn new(labels: Labels, material: &Arc<CertStore>) -> Self {
        Self { labels, material: Arc::clone(material), complaint: String::new(), warned_days: None }
    }

    /// Reads the files, and returns which new ones are in use.
    async fn look(&mut self) -> ReloadChanges {
        let reading = Arc::clone(&self.material);
        let read = tokio::task::spawn_blocking(move || reading.refresh()).await;
        let certificate = self.material.path().display();
        match read {
            Ok(Ok(renewed)) => {
                self.complaint.clear();
                return renewed;
            }
            Ok(Err(error)) if self.complaint != error.0 => {
                tracing::error!(
                    %certificate, %error,
                    "changed certificates cannot be used; those read before stay in use"
                );
                self.complaint = error.0;
            }
            Ok(Err(_)) => {}
            Err(error) => tracing::error!(%error, "reading certificates panicked"),
        }
        ReloadChanges::default()
    }

    fn measure(&self, now_s: i64, metrics: &Metrics) {
        let material = &self.material;
        let all =
            [Some(material.validity()), material.authority_validity(), material.list_validity()];
        for (of, validity) in self.labels.into_iter().zip(all) {
            match validity {
                Some(it) => metrics.certificate(of, it.left_s(now_s), it.left_s(it.from_s)),
                None => metrics.no_certificate(of),
            }
        }
    }

    /// Warns once a day if the certificate is about to expire, has expired or is not valid yet.
    fn judge(&mut self, now_s: i64) {
        let [of, ..] = self.labels;
        let validity = self.material.validity();
        let left_s = validity.left_s(now_s);
        let days = left_s.div_euclid(86_400);
        let is_news = self.warned_days.is_none_or(|warned| days != warned);
        let certificate = self.material.path().display();
        if left_s <= 0 && is_news {
            tracing::error!(
                %certificate, of,
                "this certificate has expired: clients and peers refuse this node; renew it now \
                 (`oarlock pki node`), it is used within seconds"
            );
        } else if validity.from_s > now_s && is_news {
            tracing::error!(
                %certificate, of,
                "this certificate is not valid yet: set the clock of this machine, or renew it"
            );
        } else if validity.is_nearly_over(now_s) && is_news {
            tracing::warn!(
                %certificate, of, days,
                "this certificate runs out soon: renew it (`oarlock pki node`)"
            );
        } else {
            return;
        }
        self.warned_days = Some(days);
    }
}

/// Reads the certificates again every few seconds and at SIGHUP, without end.
pub(super) async fn refresh(mut all: Vec<Watched>, metrics: Arc<Metrics>) {
    let mut hangup = signal(SignalKind::hangup()).ok();
    loop {
        let mut renewed = Vec::new();
        for watched in &mut all {
            renewed.push(watched.look().await);
            watched.measure(now_s(), &metrics);
            watched.judge(now_s());
        }
        if renewed.iter().any(|it| it.certificates) {
            tracing::info!("new certificates are in use");
        }
        if renewed.iter().any(|it| it.list) {
            tracing::info!("a new list of revoked certificates is in use");
        }
        let clients = all.iter().flat_map(|it| it.material.clients.left_s(now_s()));
        metrics.client_certificates(clients.collect());
        let hung_up = hangup.as_mut().map(Signal::recv);
        tokio::select! {
            Some(_) = OptionFuture::from(hung_up) => {}
            () = tokio::time::sleep(LOOK_EVERY) => {}
        }
    }
}
