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
            "it showed no certificate, and one is needed here".to_owned()
        }
        Some(Error::AlertReceived(alert)) => explain_alert(*alert),
        Some(Error::InvalidMessage(_)) => "what it says is not TLS".to_owned(),
        Some(other) => other.to_string(),
        None => error.to_string(),
    }
}

fn explain_certificate_error(problem: &CertificateError) -> String {
    match problem {
        CertificateError::Expired => "its certificate has expired: give it a new one",
        CertificateError::ExpiredContext { not_after, .. } => {
            let expired_at = format_time(*not_after);
            return format!("its certificate has expired ({expired_at}): give it a new one");
        }
        CertificateError::NotValidYet => {
            "its certificate is not valid yet: compare the clocks of both machines"
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            let valid_from = format_time(*not_before);
            return format!(
                "its certificate is not valid yet, but from {valid_from} on: compare the clocks of both machines"
            );
        }
        CertificateError::Revoked => {
            "its certificate was revoked: if it should be let in, give it a new one"
        }
        CertificateError::UnknownRevocationStatus => {
            "its authority has no list among the revoked certificates that are configured here"
        }
        // `BadSignature` means that the issuer is a different CA with the same name.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "its certificate is of another authority than the one configured here"
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            return format!("its certificate is for another name ({problem})");
        }
        other => return format!("its certificate cannot be used ({other})"),
    }
    .to_owned()
}

fn explain_alert(alert: AlertDescription) -> String {
    match alert {
        AlertDescription::CertificateExpired => {
            "it says that our certificate is not valid now: compare the clocks of both machines, or renew it"
        }
        AlertDescription::CertificateRevoked => "it says that our certificate was revoked",
        AlertDescription::UnknownCA => "it says that our certificate is of another authority",
        AlertDescription::CertificateRequired => "it asks for a certificate, and we have none",
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
            "it does not accept our certificate; its log says why"
        }
        other => return format!("it ended the handshake ({other:?})"),
    }
    .to_owned()
}

fn format_time(at: UnixTime) -> String {
    let seconds = i64::try_from(at.as_secs()).ok();
    let at = seconds.and_then(|seconds| OffsetDateTime::from_unix_timestamp(seconds).ok());
    at.map(|at| format!("{} {:02}:{:02} UTC", at.date(), at.hour(), at.minute()))
        .unwrap_or_default()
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
