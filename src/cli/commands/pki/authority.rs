//! The authority of a cluster: its name and its key, as the files of `oarlock pki init` hold them.
//!
//! A certificate and a list of revoked ones refer to their authority by its name. So the authority that replaces
//! another one of the same cluster has another name: nodes that trust both would use the list of the wrong one.

use std::fs;
use std::path::{Path, PathBuf};

use oarlock_service::auth::credential::hex;
use oarlock_tls::name::issuer_in;
use oarlock_tls::pem::{TlsFileError, certificates, private_key};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};

use super::failed;
use crate::cli::Failure;

/// Bytes of the key in the name of an authority.
const MARK_BYTES: usize = 4;

/// The name of a new authority.
pub(super) fn new_name(cluster_name: &str, key: &KeyPair) -> String {
    let key = key.public_key_raw();
    format!("oarlock {cluster_name} {}", hex(&key[key.len().saturating_sub(MARK_BYTES)..]))
}

/// The parameters of an authority.
pub(super) fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

pub(super) fn cluster_name(dir: &Path) -> Result<String, Failure> {
    let (_, text) = kept(dir, "cluster-name")?;
    Ok(String::from_utf8_lossy(&text).trim().to_owned())
}

/// The authority as it signs: under the name in its own certificate.
pub(super) fn issuer(dir: &Path) -> Result<Issuer<'static, KeyPair>, Failure> {
    let (path, text) = kept(dir, "ca.key")?;
    let key = key_pair(&path, &text)?;
    let (path, text) = kept(dir, "ca.crt")?;
    let all = certificates(&path, &text).map_err(|TlsFileError(why)| Failure::usage(why))?;
    // The file may hold other authorities, which are trusted as well.
    let own = key.public_key_raw();
    let its = all.iter().find(|it| it.windows(own.len()).any(|part| part == own));
    let name = its.and_then(issuer_in).ok_or_else(|| {
        Failure::usage(format!("{} holds no certificate of the key beside it", path.display()))
    })?;
    Ok(Issuer::new(params(&name), key))
}

/// A file that `oarlock pki init` made.
fn kept(dir: &Path, file: &str) -> Result<(PathBuf, Vec<u8>), Failure> {
    let path = dir.join(file);
    let what = format!("{} (made by `oarlock pki init`)", path.display());
    let text = fs::read(&path).map_err(|error| failed(&what, error))?;
    Ok((path, text))
}

/// The key in a PEM text. No error says what the text holds.
pub(super) fn key_pair(path: &Path, text: &[u8]) -> Result<KeyPair, Failure> {
    let key = private_key(path, text).map_err(|TlsFileError(why)| Failure::usage(why))?;
    KeyPair::try_from(&key).map_err(|error| failed(&path.display().to_string(), error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands::pki::{init, node, write};

    /// The name by which the certificate of node 1 refers to its authority.
    fn issuer_of_node(dir: &Path) -> Option<String> {
        let text = fs::read(dir.join("node-1.crt")).expect("a certificate");
        let signed = certificates(Path::new("node-1.crt"), &text).expect("a certificate");
        issuer_in(&signed[0])
    }

    #[test]
    fn two_authorities_of_a_cluster_have_different_names() {
        let dir = tempfile::tempdir().expect("a directory");
        let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
        for authority in [&old, &new] {
            init(authority, "locks", 9).expect("an authority");
            node(authority, 1, &[], 9).expect("signed");
        }
        assert_ne!(issuer_of_node(&old), issuer_of_node(&new));
    }

    #[test]
    fn an_authority_of_an_earlier_release_keeps_its_name() {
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
