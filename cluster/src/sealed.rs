//! The facts with encrypted parts, and the associated data with which each part is encrypted, so that it can't be passed
//! off as another one.

use skein_model::facts::{Fact, KeptCertificate};
use skein_model::{AppId, SecretName, codec};

use crate::certificates::{authority, import};
use crate::identity::{DataKey, OpenError};

/// The context of the store and the key of backups.
pub const BACKUP_CONTEXT: &str = "skein backups";
/// The context of the headers for the cluster's collector.
pub const COLLECTOR_CONTEXT: &str = "skein collector";
/// The size up to which facts go into one proposal.
const BATCH_BYTES: usize = 256 << 10;

/// The context of a secret that becomes an environment variable.
pub fn secret_context(app: AppId, name: &SecretName) -> String {
    format!("secret {app} {name}")
}

pub fn secret_key_context(app: AppId, name: &SecretName) -> String {
    format!("secret key {app} {name}")
}

pub fn acme_account_context(directory: &str) -> String {
    format!("skein acme account {directory}")
}

/// The encrypted part of a fact, with its context. The CA for nodes is left out: it is replaced, and never
/// encrypted again.
#[expect(clippy::wildcard_enum_match_arm, reason = "most facts have no secret")]
fn sealed_part(fact: &mut Fact) -> Option<(String, &mut Vec<u8>)> {
    Some(match fact {
        Fact::Secret(secret) => {
            let context = if secret.key.is_some() { secret_key_context } else { secret_context };
            (context(secret.app, &secret.name), &mut secret.sealed)
        }
        Fact::Certificate(certificate) | Fact::KeptCertificate(KeptCertificate { certificate, .. }) => {
            (import::key_context(&certificate.host), &mut certificate.key)
        }
        Fact::AppAuthority(root) | Fact::PrivateAuthority(root) => {
            (authority::CONTEXT.to_owned(), &mut root.key)
        }
        Fact::AcmeAccount(account) => (acme_account_context(&account.directory), &mut account.credentials),
        Fact::BackupPlan(plan) => (BACKUP_CONTEXT.to_owned(), &mut plan.sealed),
        Fact::Collector(collector) => (COLLECTOR_CONTEXT.to_owned(), &mut collector.sealed_headers),
        _ => return None,
    })
}

/// Encrypts a fact with the current key of `to`. Returns whether that has changed it.
///
/// # Errors
/// When no key of `from` decrypts it.
pub fn reseal(fact: &mut Fact, from: &DataKey, to: &DataKey) -> Result<bool, OpenError> {
    let Some((context, sealed)) = sealed_part(fact) else { return Ok(false) };
    if to.only_current().open(&context, sealed).is_ok() {
        return Ok(false);
    }
    *sealed = to.seal(&context, &from.open(&context, sealed)?);
    Ok(true)
}

/// Divides items into groups that each fit into a proposal.
pub fn batches<T>(items: Vec<T>, fact_of: impl Fn(&T) -> &Fact) -> Vec<Vec<T>> {
    let mut batches = Vec::<Vec<T>>::new();
    let mut room = 0;
    for item in items {
        let size = codec::encode(fact_of(&item)).len();
        match batches.last_mut().filter(|_| size <= room) {
            Some(batch) => batch.push(item),
            None => {
                batches.push(vec![item]);
                room = BATCH_BYTES;
            }
        }
        room = room.saturating_sub(size);
    }
    batches
}
