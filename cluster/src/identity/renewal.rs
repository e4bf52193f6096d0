//! Changes the identity of a running node: renews its certificate, and follows the cluster to new keys.
//!
//! New keys are offered to every node before the cluster store uses them, so no secret ever depends on a key that only
//! one node has. The file `data.keys` keeps them, with the keys that they have replaced.

use std::path::Path;
use std::sync::{Arc, PoisonError};

use skein_model::codec;
use skein_model::facts::Settings;
use skein_model::wire::ClusterKeys;

use super::{Authority, DataKey, IDENTITY_FILE, Identity, IdentityError, Stored, files};

const KEYS_FILE: &str = "data.keys";

#[derive(serde::Serialize, serde::Deserialize)]
struct KnownKeys(Vec<ClusterKeys>);

skein_model::formats! { KnownKeys: "list of data keys", }

impl Identity {
    pub(super) fn load_known_keys(&self, data_dir: &Path) -> Result<(), IdentityError> {
        if let Some(bytes) = files::read(data_dir, KEYS_FILE)? {
            let damaged = |error: codec::CodecError| IdentityError::Damaged {
                file: KEYS_FILE,
                reason: error.to_string(),
            };
            self.set_known_keys(codec::decode::<KnownKeys>(&bytes).map_err(damaged)?.0);
        }
        Ok(())
    }

    fn set_known_keys(&self, known: Vec<ClusterKeys>) {
        self.data_key().replace(self.data_key().expose(), known.iter().map(|keys| keys.data_key).collect());
        self.known_keys.store(Arc::new(known));
    }

    /// The keys that the node uses now.
    pub fn cluster_keys(&self) -> ClusterKeys {
        ClusterKeys { data_key: self.data_key().expose(), authority: self.authority_certificate().to_vec() }
    }

    /// Whether the CA with this certificate vouches for new nodes: it is the current one, or the last one that
    /// was offered, which other nodes may use already.
    pub(crate) fn trusts(&self, authority: &[u8]) -> bool {
        *self.authority_certificate() == *authority
            || self.known_keys.load().last().is_some_and(|keys| keys.authority == authority)
    }

    /// Stores keys that the cluster is about to use. They decrypt at once.
    ///
    /// # Errors
    /// [`IdentityError::Store`]; the node does not have the keys then.
    pub fn accept_keys(&self, data_dir: &Path, offered: ClusterKeys) -> Result<(), IdentityError> {
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let mut known = KnownKeys(self.known_keys.load().to_vec());
        if known.0.is_empty() {
            known.0.push(self.cluster_keys());
        }
        if known.0.contains(&offered) {
            return Ok(());
        }
        known.0.push(offered);
        files::write(data_dir, KEYS_FILE, &codec::encode(&known))?;
        self.set_known_keys(known.0);
        Ok(())
    }

    /// Whether the CA with this certificate was replaced, as far as this node knows.
    pub fn has_replaced(&self, authority: &[u8]) -> bool {
        let known = self.known_keys.load();
        let current = self.authority_certificate();
        let position = |authority: &[u8]| known.iter().position(|keys| keys.authority == authority);
        position(authority).zip(position(&current)).is_some_and(|(other, current)| other < current)
    }

    /// Gets a new certificate from the CA in `settings`, and uses the data key of that CA from now on.
    /// Returns `false` if the node does not have that key.
    ///
    /// # Errors
    /// [`IdentityError`]; nothing has changed then.
    pub fn renew(&self, data_dir: &Path, settings: &Settings) -> Result<bool, IdentityError> {
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let known = self.known_keys.load();
        let current = self.cluster_keys();
        let Some(keys) = known.iter().chain([&current]).find(|keys| keys.authority == settings.authority)
        else {
            return Ok(false);
        };
        let data_key = DataKey::from_bytes(keys.data_key);
        let authority = Authority::open(&settings.authority, &settings.authority_key, &data_key)?;
        let certificate = authority.sign(&self.key.certificate_request()?, self.number())?;
        let certified = self.key.with_chain(&certificate, &settings.authority)?;
        let stored = Stored {
            certificate,
            authority_certificate: settings.authority.clone(),
            data_key,
            sealed_authority_key: None,
            ..self.current()
        };
        files::write(data_dir, IDENTITY_FILE, &codec::encode(&stored))?;
        self.data_key().replace(keys.data_key, self.data_key().all());
        self.certified.store(Arc::new(certified));
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::is_due_for_renewal;
    use skein_clock as clock;

    fn settings(authority: &Authority, data_key: &DataKey) -> Settings {
        let certificate = authority.certificate().to_vec();
        let authority_key = authority.seal(data_key);
        Settings { authority: certificate, authority_key, ..skein_testing::settings() }
    }

    #[test]
    fn offered_keys_apply_once_the_cluster_store_has_them_and_outlast_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let identity = Identity::create_cluster(directory.path(), "iad-1".parse().unwrap()).unwrap();
        let old = identity.cluster_keys();
        let cluster = identity.cluster_id();
        let shared = identity.data_key().clone();
        let sealed_before = shared.seal("secret", b"before");
        let authority = Authority::succeed(&old.authority).unwrap();
        let new_key = DataKey::generate();
        let settings = settings(&authority, &new_key);
        assert_eq!(identity.renew(directory.path(), &settings), Ok(false), "the key was not offered");

        let offered = ClusterKeys { data_key: new_key.expose(), authority: settings.authority.clone() };
        identity.accept_keys(directory.path(), offered.clone()).unwrap();
        assert_eq!(identity.cluster_keys(), old);
        assert_eq!(identity.renew(directory.path(), &settings), Ok(true));

        let sealed_after = shared.seal("secret", b"after");
        assert!(DataKey::from_bytes(old.data_key).open("secret", &sealed_after).is_err());
        for identity in [identity, Identity::load(directory.path()).unwrap().unwrap()] {
            assert_eq!((identity.cluster_keys(), identity.cluster_id()), (offered.clone(), cluster));
            assert_eq!(identity.data_key().open("secret", &sealed_before).unwrap(), b"before");
            assert_eq!(identity.data_key().only_first().expose(), old.data_key);
            assert!(!identity.trusts(&old.authority) && identity.has_replaced(&old.authority));
        }
    }

    #[test]
    fn certificate_is_due_in_the_last_third_of_its_ten_years() {
        let identity =
            Identity::create_cluster(tempfile::tempdir().unwrap().path(), "iad-1".parse().unwrap()).unwrap();
        let is_due = |years: u64| {
            is_due_for_renewal(&identity.certificate(), clock::unix_ms() + years * 365 * 86_400_000)
        };
        assert_eq!([0, 6, 7, 11].map(is_due), [false, false, true, true]);
    }
}
