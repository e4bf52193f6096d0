//! TLS session tickets. A ticket contains the encrypted session, so edges store and exchange nothing.
//!
//! Every edge of the cluster can decrypt a ticket of TLS 1.3: its key is derived from the data key and a period of six
//! hours. That opens no recorded traffic, because each resumption has a fresh key exchange. A ticket of TLS 1.2
//! contains the session's own secret and travels in the clear, so its key is random, exists only in the memory of one
//! edge, and is replaced every six hours.
//!
//! A ticket is valid only for the app that it was issued for: a resumed session presents no certificate, so an attacker
//! who can redirect a client's connection could otherwise redirect it to another app.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use rustls::KeyLog;
use rustls::crypto::ring::Ticketer;
use rustls::server::ProducesTickets;
use skein_clock as clock;
use skein_cluster::identity::DataKey;
use skein_entropy as entropy;
use skein_model::AppId;

/// How long a key encrypts new tickets, in milliseconds: six hours. It decrypts them for another six hours.
const EPOCH_MS: u64 = 6 * 3600 * 1000;

/// The keys of tickets. `Debug` does not reveal them.
#[derive(Clone)]
pub struct TicketSecret {
    data_key: DataKey,
    of_tls12: Arc<dyn ProducesTickets>,
}

impl std::fmt::Debug for TicketSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TicketSecret(…)")
    }
}

impl TicketSecret {
    /// The keys for TLS 1.3 are derived from the data key, and change with it.
    pub fn new(data_key: DataKey) -> Self {
        Self { data_key, of_tls12: Ticketer::new().expect("invariant: the system has random numbers") }
    }

    fn key(&self, epoch: u32) -> LessSafeKey {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &self.data_key.derive("skein TLS 1.3 tickets"));
        let key = hmac::sign(&secret, &epoch.to_be_bytes());
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key.as_ref()).expect("invariant: 32 bytes"))
    }

    fn seal(&self, app: AppId, plain: &[u8], now_ms: u64) -> Option<Vec<u8>> {
        let epoch = epoch(now_ms);
        // Random nonces are safe here: an epoch sees far fewer than 2³² tickets.
        let nonce: [u8; NONCE_LEN] = entropy::secret();
        let mut sealed = plain.to_vec();
        self.key(epoch)
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(context(app)),
                &mut sealed,
            )
            .ok()?;
        Some([&epoch.to_be_bytes()[..], &nonce, &sealed].concat())
    }

    fn open(&self, app: AppId, ticket: &[u8], now_ms: u64) -> Option<Vec<u8>> {
        let (ticket_epoch, rest) = ticket.split_first_chunk()?;
        let (nonce, sealed) = rest.split_first_chunk()?;
        let ticket_epoch = u32::from_be_bytes(*ticket_epoch);
        let current_epoch = epoch(now_ms);
        // Accept the next epoch as well: the clock of the edge that issued the ticket may be ahead.
        if ticket_epoch.abs_diff(current_epoch) > 1 {
            return None;
        }
        let mut bytes = sealed.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let plain =
            self.key(ticket_epoch).open_in_place(nonce, Aad::from(context(app)), &mut bytes).ok()?.len();
        bytes.truncate(plain);
        Some(bytes)
    }
}

fn epoch(now_ms: u64) -> u32 {
    u32::try_from(now_ms / EPOCH_MS).unwrap_or(u32::MAX)
}

fn context(app: AppId) -> [u8; 16] {
    app.0.to_bytes()
}

/// Issues and decrypts the tickets of one handshake. It also has to be the [`KeyLog`] of that handshake.
#[derive(Debug)]
pub(crate) struct Tickets {
    secret: TicketSecret,
    app: AppId,
    is_tls13: AtomicBool,
}

impl Tickets {
    pub(crate) fn new(secret: TicketSecret, app: AppId) -> Self {
        Self { secret, app, is_tls13: AtomicBool::new(false) }
    }
}

/// rustls does not tell a ticketer the version, but the names of the secrets show it. No secret is kept.
impl KeyLog for Tickets {
    fn will_log(&self, label: &str) -> bool {
        label == "SERVER_HANDSHAKE_TRAFFIC_SECRET"
    }

    fn log(&self, label: &str, _client_random: &[u8], _secret: &[u8]) {
        self.is_tls13.fetch_or(self.will_log(label), Ordering::Relaxed);
    }
}

impl ProducesTickets for Tickets {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        // A ticket from the end of an epoch is valid until the end of the next epoch, which is this long.
        (EPOCH_MS / 1000) as u32
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        if self.is_tls13.load(Ordering::Relaxed) {
            return self.secret.seal(self.app, plain, clock::unix_ms());
        }
        self.secret.of_tls12.encrypt(&[&context(self.app), plain].concat())
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let of_tls12 =
            || Some(self.secret.of_tls12.decrypt(ticket)?.strip_prefix(&context(self.app))?.to_vec());
        self.secret.open(self.app, ticket, clock::unix_ms()).or_else(of_tls12)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use ulid::Ulid;

    use super::*;

    const NOW: u64 = 1_000 * EPOCH_MS;

    fn secret(byte: u8) -> TicketSecret {
        TicketSecret::new([byte; 32].into())
    }

    fn app(id: u128) -> AppId {
        AppId(Ulid(id))
    }

    #[test]
    fn ticket_is_valid_for_one_app_until_the_end_of_the_next_epoch() {
        let ticket = secret(1).seal(app(1), b"session", NOW + EPOCH_MS - 1).unwrap();
        let open = |byte, id, now| secret(byte).open(app(id), &ticket, now);
        for (now, opens) in [
            (NOW - EPOCH_MS - 1, false),
            (NOW - 1, true),
            (NOW + EPOCH_MS - 1, true),
            (NOW + EPOCH_MS, true),
            (NOW + 2 * EPOCH_MS - 1, true),
            (NOW + 2 * EPOCH_MS, false),
        ] {
            assert_eq!(open(1, 1, now), opens.then(|| b"session".to_vec()), "{now}");
        }
        assert_eq!(open(2, 1, NOW), None, "another cluster");
        assert_eq!(open(1, 2, NOW), None, "another app");
        assert_ne!(ticket, secret(1).seal(app(1), b"session", NOW).unwrap());
    }

    proptest! {
        #[test]
        fn forged_or_damaged_ticket_is_rejected(
            bytes in proptest::collection::vec(any::<u8>(), 0..80), at in any::<prop::sample::Index>(), bit in 0u8..8,
        ) {
            prop_assert_eq!(secret(1).open(app(1), &bytes, NOW), None);
            let mut ticket = secret(1).seal(app(1), b"session", NOW).unwrap();
            let at = at.index(ticket.len());
            ticket[at] ^= 1 << bit;
            prop_assert_eq!(secret(1).open(app(1), &ticket, NOW), None);
            prop_assert_eq!(secret(1).open(app(1), &ticket[..at], NOW), None);
        }
    }
}
