//! The identity of a node: its key and certificate, the certificate of the cluster's certificate authority ("the
//! CA"), and the data key, which all nodes share to encrypt the secrets in the cluster store.
//!
//! A certificate proves a node's number: the CA signed the name `n<number>.skein` together
//! with the node's public key. The private key never leaves the node.

mod authority;
mod data_key;
mod files;
mod renewal;

use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
pub use authority::{
    Authority, AuthorityError, NodeKey, PeerIdentity, UnreadableCertificate, cluster_id, expires_at_ms,
    is_due_for_renewal,
};
pub use data_key::{DataKey, OpenError};
pub use files::IdentityFileError;
use ring::digest;
use rustls::sign::CertifiedKey;
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use skein_model::wire::{ClusterKeys, JoinReply};
use skein_model::{NodeName, NodeNumber, codec};

const KEY_FILE: &str = "node.key";
const IDENTITY_FILE: &str = "identity";

/// The associated data (AAD) with which the CA's private key is encrypted, so that no other encrypted
/// secret can be passed off as that key.
const AUTHORITY_CONTEXT: &str = "skein authority key";

/// Returns the SHA-256 of `bytes`.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest::digest(&digest::SHA256, bytes).as_ref());
    hash
}

/// Returns the name in the certificate of node `number`. Its peers verify this name.
pub fn certificate_name(number: NodeNumber) -> String {
    format!("n{}.skein", number.0)
}

/// Encodes a certificate as PEM (RFC 7468).
pub fn certificate_pem(certificate: &[u8]) -> String {
    files::pem("CERTIFICATE", certificate)
}

/// Decodes the first certificate of a PEM text.
pub fn certificate_from_pem(pem: &str) -> Option<CertificateDer<'static>> {
    rustls_pki_types::pem::PemObject::from_pem_slice(pem.as_bytes()).ok()
}

/// Why a node has no usable identity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// A file in the data directory could not be read or written.
    #[error("the node's identity cannot be read or stored")]
    Store(#[from] IdentityFileError),
    /// A file in the data directory is damaged or missing.
    #[error(
        "{file} in the data directory is damaged: {reason}; put a copy of the file back, or run \
         `skein node remove NODE` at another node and then let this node join again with an empty data directory"
    )]
    Damaged { file: &'static str, reason: String },
    /// An operation of the CA failed.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    /// The node that answered the join request sent a reply that is malformed, or that does not match this node's key
    /// or the CA named in the join token.
    #[error("the certificate received does not prove this node's identity: {0}")]
    Mismatch(String),
}

/// The content of the identity file. The node's key is in a file of its own.
#[derive(Clone, Serialize, Deserialize)]
struct Stored {
    number: NodeNumber,
    name: NodeName,
    certificate: Vec<u8>,
    #[serde(rename = "authority")]
    authority_certificate: Vec<u8>,
    data_key: DataKey,
    /// Present only on the node that created the cluster.
    sealed_authority_key: Option<Vec<u8>>,
}

// Lets `codec` encode and decode `Stored`. The string names the format in error messages.
skein_model::formats! { Stored: "identity", }

/// A node's identity, shared by all tasks that authenticate as the node. Its number, name and key never change. Its
/// certificate, its CA and the data key change in `renewal.rs`.
pub struct Identity {
    /// As it was at the start. `certified` has the current certificates.
    stored: Stored,
    key: NodeKey,
    certified: ArcSwap<CertifiedKey>,
    /// The keys that the node had first and those that it was offered since, or none.
    known_keys: ArcSwap<Vec<ClusterKeys>>,
    /// Held while the files change.
    writing: std::sync::Mutex<()>,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity")
            .field("number", &self.stored.number)
            .field("name", &self.stored.name)
            .finish_non_exhaustive()
    }
}

impl Identity {
    /// Loads the identity from `data_dir`; `None` if the node has never created or joined a cluster.
    ///
    /// # Errors
    /// [`IdentityError`] if a file cannot be read or is damaged.
    pub fn load(data_dir: &Path) -> Result<Option<Self>, IdentityError> {
        let Some(bytes) = files::read(data_dir, IDENTITY_FILE)? else { return Ok(None) };
        let stored: Stored = codec::decode(&bytes)
            .map_err(|error| IdentityError::Damaged { file: IDENTITY_FILE, reason: error.to_string() })?;
        let key = NodeKey::load(data_dir)?.ok_or_else(|| IdentityError::Damaged {
            file: KEY_FILE,
            reason: "it is missing, but the node has an identity".into(),
        })?;
        let identity = Self::new(stored, key)
            .map_err(|reason| IdentityError::Damaged { file: IDENTITY_FILE, reason })?;
        identity.load_known_keys(data_dir)?;
        Ok(Some(identity))
    }

    /// Checks that the certificate belongs to the node, its key and its CA.
    fn new(stored: Stored, key: NodeKey) -> Result<Self, String> {
        let Stored { certificate, authority_certificate, number, .. } = &stored;
        let peer =
            PeerIdentity::verify(certificate, authority_certificate).map_err(|error| error.to_string())?;
        if peer.number != *number {
            return Err(format!("it names node {}, not {number}", peer.number));
        }
        if peer.key_hash != key.hash() {
            return Err("it is for another key".into());
        }
        let certified =
            key.with_chain(certificate, authority_certificate).map_err(|error| error.to_string())?;
        let certified = ArcSwap::from_pointee(certified);
        Ok(Self { stored, key, certified, known_keys: ArcSwap::default(), writing: Default::default() })
    }

    /// Creates a cluster: generates the CA, the data key and the identity of node 1, and
    /// stores them in `data_dir`. The identity file also holds the CA's encrypted key, because the
    /// cluster store does not hold that key yet.
    ///
    /// # Errors
    /// [`IdentityError`] if a key cannot be generated or a file cannot be written.
    pub fn create_cluster(data_dir: &Path, name: NodeName) -> Result<Self, IdentityError> {
        let authority = Authority::generate()?;
        let data_key = DataKey::generate();
        let key = NodeKey::load_or_create(data_dir)?;
        let number = NodeNumber(1);
        let certificate = authority.sign(&key.certificate_request()?, number)?;
        let stored = Stored {
            number,
            name,
            certificate,
            authority_certificate: authority.certificate().to_vec(),
            sealed_authority_key: Some(authority.seal(&data_key)),
            data_key,
        };
        let identity = Self::new(stored, key).map_err(IdentityError::Mismatch)?;
        identity.save(data_dir)?;
        Ok(identity)
    }

    /// Makes the identity from a join reply for the node with this key. Writes no file.
    ///
    /// # Errors
    /// [`IdentityError::Mismatch`] if the reply is malformed or does not match the key.
    pub fn from_reply(key: NodeKey, reply: &JoinReply) -> Result<Self, IdentityError> {
        let data_key = <[u8; 32]>::try_from(reply.data_key.as_slice())
            .map_err(|_| IdentityError::Mismatch(format!("a data key of {} bytes", reply.data_key.len())))?;
        let stored = Stored {
            number: reply.number,
            name: reply.name.clone(),
            certificate: reply.certificate.clone(),
            authority_certificate: reply.authority.clone(),
            data_key: DataKey::from_bytes(data_key),
            sealed_authority_key: None,
        };
        Self::new(stored, key).map_err(IdentityError::Mismatch)
    }

    /// Issues an identity without a join and without a data directory, for tests and tools that
    /// hold the CA.
    pub fn issue(
        authority: &Authority,
        data_key: &DataKey,
        number: NodeNumber,
        name: NodeName,
    ) -> Result<Self, IdentityError> {
        let key = NodeKey::generate()?;
        let certificate = authority.sign(&key.certificate_request()?, number)?;
        let stored = Stored {
            number,
            name,
            certificate,
            authority_certificate: authority.certificate().to_vec(),
            data_key: data_key.only_current(),
            sealed_authority_key: None,
        };
        Self::new(stored, key).map_err(IdentityError::Mismatch)
    }

    /// Writes the identity into `data_dir`, readable only by its owner.
    pub fn save(&self, data_dir: &Path) -> Result<(), IdentityError> {
        self.key.save(data_dir)?;
        Ok(files::write(data_dir, IDENTITY_FILE, &codec::encode(&self.current()))?)
    }

    fn current(&self) -> Stored {
        let certified = self.certified_key();
        let [certificate, authority_certificate] = [0, 1].map(|index| certified.cert[index].to_vec());
        Stored { certificate, authority_certificate, ..self.stored.clone() }
    }

    pub fn number(&self) -> NodeNumber {
        self.stored.number
    }

    pub fn name(&self) -> &NodeName {
        &self.stored.name
    }

    /// Returns the SHA-256 of the node's public key (`SubjectPublicKeyInfo`, DER). The cluster store stores this hash as
    /// `facts::Node::key`.
    pub fn key_hash(&self) -> [u8; 32] {
        self.key.hash()
    }

    pub fn certificate(&self) -> CertificateDer<'static> {
        self.certified.load().cert[0].clone()
    }

    pub fn authority_certificate(&self) -> CertificateDer<'static> {
        self.certified.load().cert[1].clone()
    }

    pub(crate) fn certified_key(&self) -> Arc<CertifiedKey> {
        self.certified.load_full()
    }

    /// The id of the cluster in gossip. It stays when the CA is replaced.
    pub fn cluster_id(&self) -> ulid::Ulid {
        cluster_id(&self.authority_certificate())
    }

    /// Returns the SHA-256 of the CA's certificate. Join tokens contain it.
    pub fn authority_sha256(&self) -> [u8; 32] {
        sha256(&self.authority_certificate())
    }

    /// Returns the key that encrypts the secrets in the cluster store.
    pub fn data_key(&self) -> &DataKey {
        &self.stored.data_key
    }

    /// Returns the CA's private key, encrypted with the data key. Only the node that created the cluster has
    /// this copy, which it writes to the cluster store as `facts::Settings::authority_key`.
    pub fn sealed_authority_key(&self) -> Option<&[u8]> {
        self.stored.sealed_authority_key.as_deref()
    }

    /// Returns the node's WireGuard private key. It is derived from the node's key, so it stays the
    /// same after a restart.
    pub fn wireguard_secret(&self) -> [u8; 32] {
        self.key.derive("skein wireguard")
    }

    /// Proves to the node that a caller can read its key.
    pub fn local_secret(&self) -> [u8; 32] {
        self.key.derive("skein local callers")
    }

    pub(crate) fn key(&self) -> &NodeKey {
        &self.key
    }
}

#[cfg(test)]
mod tests;
