//! Lists of revoked certificates (CRLs): one or more in a PEM file, each signed by the authority
//! whose certificates it lists. Also reads fields of lists and certificates that rustls does not
//! expose.
//!
//! Only the certificate of the other end is looked up, not those of intermediate authorities. A
//! certificate whose authority has no list in the file is rejected, so that a list of the wrong
//! authority does not count as an empty one. An outdated list stays in force: its certificates stay
//! revoked, and rejecting all callers would be worse.
//!
//! ```text
//!  CertificateList { tbs { version?, algorithm, issuer, this update, next update?, … }, … }
//! ```

use std::path::Path;

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};

use crate::pem::{Unusable, items};
use crate::validity::{VERSION, Validity, fields};

const INTEGER: u8 = 0x02;

/// The lists in a PEM text. There is at least one.
pub fn lists(
    path: &Path,
    text: &[u8],
) -> Result<Vec<CertificateRevocationListDer<'static>>, Unusable> {
    items(path, text, "list of revoked certificates (BEGIN X509 CRL)", "list")
}

/// The period in which a list is current, by its own dates. `None` if the bytes are no list or have
/// no end date.
pub fn current(list: &CertificateRevocationListDer<'_>) -> Option<Validity> {
    // Algorithm and issuer come before the dates.
    Validity::between(fields(list, INTEGER)?.skip(2))
}

/// The serial number of a certificate.
pub fn serial(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    fields(certificate, VERSION)?.next().map(|(_, number)| number.to_vec())
}

/// Why a connection has to end because of its certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Over {
    RanOut,
    Revoked,
}

#[cfg(test)]
mod tests {
    use rcgen::{
        CertificateParams, CertificateRevocationListParams, Issuer, KeyIdMethod, KeyPair,
        SerialNumber,
    };

    use super::*;

    #[test]
    fn the_dates_of_a_list_and_the_number_of_a_certificate_are_read() {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new(vec!["a".to_owned()]).expect("a name");
        params.serial_number = Some(SerialNumber::from_slice(&[0x81, 2, 3]));
        let signed = params.self_signed(&key).expect("signed");
        // A leading zero says that the number is not negative.
        assert_eq!(serial(signed.der()), Some(vec![0, 0x81, 2, 3]));
        let list = CertificateRevocationListParams {
            this_update: rcgen::date_time_ymd(2024, 1, 1),
            next_update: rcgen::date_time_ymd(2060, 1, 1),
            crl_number: SerialNumber::from(7_u64),
            issuing_distribution_point: None,
            revoked_certs: Vec::new(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = list.signed_by(&Issuer::new(CertificateParams::default(), key)).expect("signed");
        let dates = current(list.der()).expect("it says");
        assert_eq!((dates.from_s, dates.to_s), (1_704_067_200, 2_840_140_800));
        assert_eq!(current(&CertificateRevocationListDer::from(&list.der()[..40])), None);
        let pem = list.pem().expect("a text");
        assert_eq!(lists(Path::new("a"), pem.as_bytes()).expect("one").len(), 1);
        let none = lists(Path::new("a"), signed.pem().as_bytes()).expect_err("no list");
        assert!(none.0.contains("X509 CRL"), "{none}");
    }
}
