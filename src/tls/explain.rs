//! Translates TLS handshake errors into messages that an operator can act on.

use std::io;

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError, Error};
use time::OffsetDateTime;

/// Describes an error of a TLS connection and how to fix it.
///
/// Unlike the rustls message, the result does not contain the current time. It is the same for
/// every attempt, so callers can use it to suppress duplicate log lines.
pub fn explain(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(Error::InvalidCertificate(problem)) => explain_certificate_error(problem),
        Some(Error::NoCertificatesPresented) => {
            "the remote side presented no certificate, but one is required".to_owned()
        }
        Some(Error::AlertReceived(alert)) => explain_alert(*alert),
        Some(Error::InvalidMessage(_)) => "the remote side does not use TLS".to_owned(),
        Some(other) => other.to_string(),
        None => error.to_string(),
    }
}

/// Describes for an operator why this side rejected the remote certificate.
fn explain_certificate_error(problem: &CertificateError) -> String {
    match problem {
        CertificateError::Expired => "the remote certificate has expired; renew it",
        CertificateError::ExpiredContext { not_after, .. } => {
            let expired_at = format_time(*not_after);
            return format!("the remote certificate has expired ({expired_at}); renew it");
        }
        CertificateError::NotValidYet => {
            "the remote certificate is not valid yet; compare the clocks of both hosts"
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            let valid_from = format_time(*not_before);
            return format!(
                "the remote certificate is not valid yet (valid from {valid_from}); compare the \
                 clocks of both hosts"
            );
        }
        CertificateError::Revoked => {
            "the remote certificate was revoked; issue a new one if access should be allowed"
        }
        CertificateError::UnknownRevocationStatus => {
            "no CRL is configured here for the CA of the remote certificate"
        }
        // `BadSignature` means that the issuer is a different CA with the same name.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "the remote certificate was not signed by the configured CA"
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            return format!("the remote certificate was issued for a different name ({problem})");
        }
        other => return format!("the remote certificate is invalid ({other})"),
    }
    .to_owned()
}

/// Describes for an operator the TLS alert with which the remote side aborted the handshake.
fn explain_alert(alert: AlertDescription) -> String {
    match alert {
        AlertDescription::CertificateExpired => {
            "the remote side rejected our certificate as expired or not yet valid; compare the \
             clocks of both hosts, or renew the certificate"
        }
        AlertDescription::CertificateRevoked => {
            "the remote side rejected our certificate as revoked"
        }
        AlertDescription::UnknownCA => "the remote side does not trust the CA of our certificate",
        AlertDescription::CertificateRequired => {
            "the remote side requires a client certificate, but none is configured"
        }
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
            "the remote side rejected our certificate; see its log for the reason"
        }
        other => {
            return format!(
                "the remote side aborted the handshake with TLS alert {}",
                u8::from(other)
            );
        }
    }
    .to_owned()
}

/// Formats a time such as `2026-12-29 08:05 UTC`. The result is empty if it is out of range.
fn format_time(time: UnixTime) -> String {
    if let Ok(seconds) = i64::try_from(time.as_secs())
        && let Ok(utc) = OffsetDateTime::from_unix_timestamp(seconds)
    {
        return format!("{} {:02}:{:02} UTC", utc.date(), utc.hour(), utc.minute());
    }
    String::new()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn handshake_error_message_is_independent_of_current_time() {
        let at = |s| UnixTime::since_unix_epoch(Duration::from_secs(s));
        let message = |problem| {
            let error = Error::InvalidCertificate(problem);
            explain(&io::Error::new(io::ErrorKind::InvalidData, error))
        };
        let expired =
            |now| message(CertificateError::ExpiredContext { time: at(now), not_after: at(90) });
        assert_eq!(expired(100), expired(101));
        assert!(expired(100).contains("expired (1970-01-01 00:01 UTC)"), "{}", expired(100));
        let early = |now| {
            message(CertificateError::NotValidYetContext { time: at(now), not_before: at(90) })
        };
        assert_eq!(early(10), early(11));
    }
}
