//! Loads the CA's name and key from the files that `oarlock pki init` wrote.
//!
//! Certificates and CRLs refer to their issuer by name. A CA that replaces another one must
//! therefore have a different name, or nodes that trust both during the rotation would apply the
//! wrong CRL.

use std::fs;
use std::path::{Path, PathBuf};

use oarlock_crypto::hex;
use oarlock_tls::name::issuer_in;
use oarlock_tls::pem::{certificates, private_key};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};

use super::{error_with_context, tls_file_error};
use crate::cli::CliError;

/// Number of public key bytes that make a CA's name unique.
const NAME_SUFFIX_BYTES: usize = 4;

/// Returns the common name for a new CA.
pub(super) fn new_name(cluster_name: &str, key: &KeyPair) -> String {
    let public_key = key.public_key_raw();
    let suffix = &public_key[public_key.len().saturating_sub(NAME_SUFFIX_BYTES)..];
    format!("oarlock {cluster_name} {}", hex(suffix))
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
    let (_, bytes) = read_ca_file(dir, "cluster-name")?;
    Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
}

/// Loads the CA for signing, with the name from its own certificate.
pub(super) fn issuer(dir: &Path) -> Result<Issuer<'static, KeyPair>, CliError> {
    let (key_path, key_pem) = read_ca_file(dir, "ca.key")?;
    let key = key_pair(&key_path, &key_pem)?;
    let (bundle_path, bundle_pem) = read_ca_file(dir, "ca.crt")?;
    let bundle = certificates(&bundle_path, &bundle_pem).map_err(tls_file_error)?;

    // The file may also contain other trusted CAs, so select the certificate by public key.
    let public_key = key.public_key_raw();
    let own_certificate = bundle
        .iter()
        .find(|certificate| certificate.windows(public_key.len()).any(|bytes| bytes == public_key));

    // The certificate is self-signed, so its issuer is the CA itself.
    let Some(name) = own_certificate.and_then(issuer_in) else {
        return Err(CliError::usage(format!(
            "{} contains no certificate that matches ca.key",
            bundle_path.display()
        )));
    };
    Ok(Issuer::new(params(&name), key))
}

/// Reads a file that `oarlock pki init` created. Returns its path and its content.
fn read_ca_file(dir: &Path, file_name: &str) -> Result<(PathBuf, Vec<u8>), CliError> {
    let path = dir.join(file_name);
    let context = format!("cannot read {} (created by `oarlock pki init`)", path.display());
    let bytes = fs::read(&path).map_err(|error| error_with_context(&context, error))?;
    Ok((path, bytes))
}

/// Parses a PEM private key. Errors never quote the contents.
pub(super) fn key_pair(path: &Path, pem: &[u8]) -> Result<KeyPair, CliError> {
    let key = private_key(path, pem).map_err(tls_file_error)?;
    KeyPair::try_from(&key).map_err(|error| error_with_context(&path.display().to_string(), error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands::access::pki::{init, node, write_file};

    /// Returns the issuer name in the certificate of node 1.
    fn issuer_of_node(dir: &Path) -> Option<String> {
        let text = fs::read(dir.join("node-1.crt")).expect("the file is readable");
        let signed = certificates(Path::new("node-1.crt"), &text).expect("the certificates parse");
        issuer_in(&signed[0])
    }

    #[test]
    fn two_cas_of_one_cluster_have_different_names() {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
        for authority in [&old, &new] {
            init(authority, "locks", 9).expect("the CA is created");
            node(authority, 1, &[], 9).expect("the certificate is issued");
        }
        assert_ne!(issuer_of_node(&old), issuer_of_node(&new));
    }

    #[test]
    fn ca_from_earlier_release_keeps_its_name() {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        let dir = dir.path();
        init(dir, "locks", 9).expect("the CA is created");
        let (_, text) = read_ca_file(dir, "ca.key").expect("the CA key is readable");
        let key = key_pair(Path::new("ca.key"), &text).expect("the key parses");
        let earlier = params("oarlock locks").self_signed(&key).expect("the certificate is signed");
        write_file(&dir.join("ca.crt"), &earlier.pem(), 0o644).expect("the file is written");
        node(dir, 1, &[], 9).expect("the certificate is issued");
        assert_eq!(issuer_of_node(dir).as_deref(), Some("oarlock locks"));
        fs::remove_file(dir.join("ca.crt")).expect("the file is removed");
        issuer(dir).expect_err("the CA's name is unknown without its certificate");
    }
}
