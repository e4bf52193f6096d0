//! The certificate files of Machines with a network of their own, next to the socket `/.fly/api`. Programs that read
//! the usual environment variables thereby trust the certificates of the cluster's CAs, such as that of
//! `<app>.flycast`.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use skein_cluster::certificates::root_pem;
use skein_model::facts::Facts;

/// The directory of the socket and the certificates, as Machines see it.
const DIRECTORY_IN_MACHINE: &str = "/.fly/node";
/// The roots of the cluster's CAs.
const OWN_ROOTS: &str = "ca.pem";
/// The roots that this host trusts, and those of the cluster.
const ALL_ROOTS: &str = "ca-bundle.pem";

/// Creates the certificate files.
#[derive(Debug, Clone)]
pub(super) struct TrustedRoots {
    /// The directory of the files that Machines share by hard links.
    directory: PathBuf,
    /// The certificates that this host trusts, as PEM; empty if it has no such file.
    system: Vec<u8>,
}

impl TrustedRoots {
    /// Reads the certificates of this host. `directory` has to exist when [`Self::link`] is called.
    pub(super) fn new(directory: PathBuf) -> Self {
        let file = openssl_probe::probe().cert_file;
        let system = file.as_ref().and_then(|file| {
            let read = std::fs::read(file);
            read.inspect_err(|error| tracing::warn!(file = %file.display(), %error, "the trusted certificates of this host can't be read")).ok()
        });
        Self { directory, system: system.unwrap_or_default() }
    }

    /// Puts the files into a Machine's directory, and returns the environment variables that name them.
    pub(super) fn link(&self, facts: &Facts, machine: &Path) -> io::Result<BTreeMap<String, String>> {
        let authorities = [facts.app_authority(), facts.private_authority()];
        let own: String = authorities.into_iter().flatten().map(|authority| root_pem(authority)).collect();
        let all = [self.system.as_slice(), own.as_bytes()].concat();
        let mut variables = BTreeMap::new();
        for (name, pem, variable_names) in [
            // Node.js adds these certificates to those that it contains.
            (OWN_ROOTS, own.as_bytes(), &["NODE_EXTRA_CA_CERTS"][..]),
            // OpenSSL with curl and Python's `ssl`, and Python's `requests`, replace their certificates by these.
            (ALL_ROOTS, &all, &["SSL_CERT_FILE", "REQUESTS_CA_BUNDLE"]),
        ] {
            let shared = self.directory.join(name);
            let link = machine.join(name);
            if std::fs::read(&shared).is_ok_and(|current| current == pem) {
                remove(&link)?;
            } else {
                // A new file, because running Machines read the old one.
                remove(&shared)?;
                remove(&link)?;
                std::fs::write(&shared, pem)?;
                std::fs::set_permissions(&shared, std::fs::Permissions::from_mode(0o644))?;
            }
            std::fs::hard_link(&shared, &link)?;
            // Without the certificates of this host, programs could verify no public server.
            if name == OWN_ROOTS || !self.system.is_empty() {
                for variable in variable_names {
                    variables.insert((*variable).to_owned(), format!("{DIRECTORY_IN_MACHINE}/{name}"));
                }
            }
        }
        Ok(variables)
    }
}

fn remove(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machines_share_the_files_until_the_roots_change() {
        let dir = tempfile::tempdir().unwrap();
        let machine = |name: &str| {
            let directory = dir.path().join(name);
            std::fs::create_dir(&directory).unwrap();
            directory
        };
        let mut roots = TrustedRoots { directory: dir.path().to_owned(), system: b"system\n".to_vec() };
        let first = machine("1");
        let second = machine("2");
        let third = machine("3");
        let variables = roots.link(&Facts::default(), &first).unwrap();
        assert_eq!(variables["SSL_CERT_FILE"], "/.fly/node/ca-bundle.pem");
        assert_eq!(variables["NODE_EXTRA_CA_CERTS"], "/.fly/node/ca.pem");
        roots.link(&Facts::default(), &second).unwrap();
        roots.link(&Facts::default(), &second).unwrap();
        let read = |directory: &Path| std::fs::read_to_string(directory.join(ALL_ROOTS)).unwrap();
        roots.system = Vec::new();
        let variables = roots.link(&Facts::default(), &third).unwrap();
        assert!(!variables.contains_key("SSL_CERT_FILE"), "it would hide the program's own roots");
        assert_eq!(
            (read(&first), read(&second), read(&third)),
            ("system\n".into(), "system\n".into(), String::new())
        );
    }
}
