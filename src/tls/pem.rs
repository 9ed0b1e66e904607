//! Certificates, lists and keys in the PEM text of a file. No error quotes the text, which may hold a key.

use std::fmt;
use std::path::Path;

use oarlock_text::pem;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Why files cannot be used; the text says which, and what is wrong with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unusable(pub String);

impl fmt::Display for Unusable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Unusable {}

impl Unusable {
    pub(super) fn of(path: &Path, why: impl fmt::Display) -> Self {
        Self(format!("{}: {why}", path.display()))
    }
}

/// The certificates in a PEM text. There is at least one.
pub fn certificates(path: &Path, text: &[u8]) -> Result<Vec<CertificateDer<'static>>, Unusable> {
    items(path, text, "certificate (BEGIN CERTIFICATE)", "certificate")
}

/// The items of one kind in a PEM text. There is at least one.
pub(super) fn items<T: PemObject>(
    path: &Path,
    text: &[u8],
    kind: &str,
    name: &str,
) -> Result<Vec<T>, Unusable> {
    let all: Result<Vec<_>, _> = T::pem_slice_iter(&clean(path, text)?).collect();
    match all {
        Ok(all) if all.is_empty() => Err(Unusable::of(path, format!("it holds no {kind}"))),
        Ok(all) => Ok(all),
        // The error of the library may quote the text, and the file may hold a private key as well.
        Err(_) => Err(Unusable::of(path, format!("its {name} is damaged"))),
    }
}

/// The private key in a PEM text. No error says what the text holds.
pub fn private_key(path: &Path, text: &[u8]) -> Result<PrivateKeyDer<'static>, Unusable> {
    let text = clean(path, text)?;
    let key = PrivateKeyDer::from_pem_slice(&text);
    key.map_err(|_| Unusable::of(path, pem::why_no_key(&text)))
}

/// The text of a PEM file as rustls reads it, without what editors add.
fn clean(path: &Path, text: &[u8]) -> Result<Vec<u8>, Unusable> {
    pem::clean(text).map_err(|error| Unusable::of(path, error))
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    #[test]
    fn every_certificate_of_a_file_is_read_also_behind_byte_order_marks() {
        let made = |name: &str| {
            let params = CertificateParams::new(vec![name.to_owned()]).expect("a name");
            params.self_signed(&KeyPair::generate().expect("a key")).expect("signed").pem()
        };
        let joined = format!("\u{feff}{}\u{feff}{}", made("a"), made("b").replace('\n', "\r\n"));
        let read = certificates(Path::new("ca.crt"), joined.as_bytes()).expect("two certificates");
        assert_eq!(read.len(), 2);
    }

    #[test]
    fn no_error_about_a_key_quotes_it() {
        let good = KeyPair::generate().expect("a key").serialize_pem();
        let secret = good.lines().nth(1).expect("its content").to_owned();
        let path = Path::new("node-1.key");
        for saved in [good.replace('\n', "\\n"), good.replace('\n', " "), good.replace('\n', "")] {
            private_key(path, saved.as_bytes()).unwrap_or_else(|error| panic!("{error}: {saved}"));
        }
        let bytes = format!("{:?}", secret.as_bytes()).replace(['[', ']'], "");
        for bad in [
            good.replace("-----END", "----END"),
            good.replace("KEY-----\n", "KEY----\n"),
            good.replacen('\n', "\n?", 1),
            good.replace("PRIVATE", "ENCRYPTED PRIVATE"),
            good.replace("PRIVATE KEY", "CERTIFICATE"),
            secret.clone(),
        ] {
            let told = private_key(path, bad.as_bytes()).expect_err(&bad).to_string();
            assert!(told.starts_with("node-1.key: "), "{told}");
            assert!(!told.contains(&secret) && !told.contains(&bytes), "{told}");
        }
    }
}
