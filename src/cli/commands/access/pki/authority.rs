//! Loads the CA's name and key from the files that `oarlock pki init` wrote.
//!
//! Certificates and CRLs refer to their issuer by name. A CA that replaces another one must
//! therefore have a different name, or nodes that trust both during the rotation would apply the
//! wrong CRL.

use std::fs;
use std::path::{Path, PathBuf};

use oarlock_service::auth::credential::hex;
use oarlock_tls::name::issuer_in;
use oarlock_tls::pem::{TlsFileError, certificates, private_key};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};

use super::failed;
use crate::cli::CliError;

/// Number of public key bytes that make a CA's name unique.
const MARK_BYTES: usize = 4;

/// Returns the common name for a new CA.
pub(super) fn new_name(cluster_name: &str, key: &KeyPair) -> String {
    let key = key.public_key_raw();
    format!("oarlock {cluster_name} {}", hex(&key[key.len().saturating_sub(MARK_BYTES)..]))
}

/// Returns the certificate parameters of a CA.
pub(super) fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

pub(super) fn cluster_name(dir: &Path) -> Result<String, CliError> {
    let (_, text) = kept(dir, "cluster-name")?;
    Ok(String::from_utf8_lossy(&text).trim().to_owned())
}

/// Loads the CA for signing, with the name from its own certificate.
pub(super) fn issuer(dir: &Path) -> Result<Issuer<'static, KeyPair>, CliError> {
    let (path, text) = kept(dir, "ca.key")?;
    let key = key_pair(&path, &text)?;
    let (path, text) = kept(dir, "ca.crt")?;
    let all = certificates(&path, &text).map_err(|TlsFileError(why)| CliError::usage(why))?;
    // The file may also contain other trusted CAs, so select the certificate by public key.
    let own = key.public_key_raw();
    let its = all.iter().find(|it| it.windows(own.len()).any(|part| part == own));
    let name = its.and_then(issuer_in).ok_or_else(|| {
        CliError::usage(format!("{} contains no certificate that matches ca.key", path.display()))
    })?;
    Ok(Issuer::new(params(&name), key))
}

/// Reads a file that `oarlock pki init` created.
fn kept(dir: &Path, file: &str) -> Result<(PathBuf, Vec<u8>), CliError> {
    let path = dir.join(file);
    let what = format!("cannot read {} (created by `oarlock pki init`)", path.display());
    let text = fs::read(&path).map_err(|error| failed(&what, error))?;
    Ok((path, text))
}

/// Parses a PEM private key. Errors never quote the contents.
pub(super) fn key_pair(path: &Path, text: &[u8]) -> Result<KeyPair, CliError> {
    let key = private_key(path, text).map_err(|TlsFileError(why)| CliError::usage(why))?;
    KeyPair::try_from(&key).map_err(|error| failed(&path.display().to_string(), error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands::access::pki::{init, node, write};

    /// Returns the issuer name in the certificate of node 1.
    fn issuer_of_node(dir: &Path) -> Option<String> {
        let text = fs::read(dir.join("node-1.crt")).expect("a certificate");
        let signed = certificates(Path::new("node-1.crt"), &text).expect("a certificate");
        issuer_in(&signed[0])
    }

    #[test]
    fn two_cas_of_one_cluster_have_different_names() {
        let dir = tempfile::tempdir().expect("a directory");
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
        for authority in [&old, &new] {
            init(authority, "locks", 9).expect("an authority");
            node(authority, 1, &[], 9).expect("signed");
        }
        assert_ne!(issuer_of_node(&old), issuer_of_node(&new));
    }

    #[test]
    fn ca_from_earlier_release_keeps_its_name() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path();
        init(dir, "locks", 9).expect("an authority");
        let (_, text) = kept(dir, "ca.key").expect("a key");
        let key = key_pair(Path::new("ca.key"), &text).expect("a key");
        let earlier = params("oarlock locks").self_signed(&key).expect("a certificate");
        write(&dir.join("ca.crt"), &earlier.pem(), 0o644).expect("written");
        node(dir, 1, &[], 9).expect("signed");
        assert_eq!(issuer_of_node(dir).as_deref(), Some("oarlock locks"));
        fs::remove_file(dir.join("ca.crt")).expect("removed");
        issuer(dir).expect_err("its name is unknown");
    }
}
