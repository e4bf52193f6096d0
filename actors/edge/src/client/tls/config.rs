//! Builds the rustls configuration for one handshake.

use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert, ResolvesServerCertUsingSni};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls::{ServerConfig, SupportedProtocolVersion};
use skein_cluster::certificates::{ACME_ALPN, challenge_certificate};
use skein_model::AppId;
use skein_model::facts::Challenge;
use skein_model::tls::{SUITES, TlsSettings};
use skein_tls::KeyExchange;
use ulid::Ulid;

use crate::shared::tickets::{TicketSecret, Tickets};

/// The crypto provider, limited to [`SUITES`].
fn provider(key_exchange: KeyExchange) -> CryptoProvider {
    let all = key_exchange.provider();
    let suite =
        |number: &u16| all.cipher_suites.iter().find(|suite| u16::from(suite.suite()) == *number).copied();
    let cipher_suites = SUITES.iter().filter_map(suite).collect();
    CryptoProvider { cipher_suites, ..all }
}

/// The base configurations for TLS 1.3, TLS 1.2 and both. They are cloned for each handshake: a new
/// configuration would allocate a session cache, which costs more than all settings of a port.
fn base_configs(key_exchange: KeyExchange) -> &'static [ServerConfig; 3] {
    fn make(key_exchange: KeyExchange) -> [ServerConfig; 3] {
        [&[&TLS13][..], &[&TLS12], &[&TLS13, &TLS12]].map(|versions| base_config(key_exchange, versions))
    }
    static USUAL: LazyLock<[ServerConfig; 3]> = LazyLock::new(|| make(KeyExchange::Usual));
    static P384: LazyLock<[ServerConfig; 3]> = LazyLock::new(|| make(KeyExchange::P384));

    match key_exchange {
        KeyExchange::Usual => &USUAL,
        KeyExchange::P384 => &P384,
    }
}

fn base_config(key_exchange: KeyExchange, versions: &[&'static SupportedProtocolVersion]) -> ServerConfig {
    let mut config = ServerConfig::builder_with_provider(Arc::new(provider(key_exchange)))
        .with_protocol_versions(versions)
        .expect("invariant: there are suites of both versions")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));
    // Sessions are resumed only with tickets, which the clients store.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config
}

/// The ALPN protocol id of HTTP/1.0.
pub(super) const HTTP_10: &[u8] = b"http/1.0";

/// The configuration for a port of the app, with the selected certificate.
pub(super) fn config(
    app: AppId,
    settings: &TlsSettings,
    key: Arc<CertifiedKey>,
    tickets: Option<&TicketSecret>,
    key_exchange: KeyExchange,
) -> ServerConfig {
    let [tls13, tls12, both] = base_configs(key_exchange);
    let mut config = match (settings.tls13, settings.tls12) {
        (true, true) => both.clone(),
        (true, false) => tls13.clone(),
        (false, _) => tls12.clone(),
    };
    config.cert_resolver = Arc::new(FixedCertificate(key));
    config.alpn_protocols = settings.alpn.iter().map(|name| name.clone().into_bytes()).collect();
    if settings.alpn.iter().any(|name| name == "http/1.1") {
        // An HTTP/1.1 server also serves HTTP/1.0.
        config.alpn_protocols.push(HTTP_10.to_vec());
    }
    match tickets {
        Some(secret) => {
            let tickets = Arc::new(Tickets::new(secret.clone(), app));
            config.key_log = Arc::clone(&tickets) as Arc<_>;
            config.ticketer = tickets;
        }
        None => config.send_tls13_tickets = 0,
    }
    config
}

/// The configuration for a TLS-ALPN-01 challenge (RFC 8737).
pub(super) fn challenge_config(
    challenge: &Challenge,
    key_exchange: KeyExchange,
) -> Result<ServerConfig, String> {
    let key = challenge_certificate(&challenge.host, &challenge.answer).map_err(|error| error.to_string())?;
    let settings =
        TlsSettings { tls12: true, tls13: true, alpn: vec![ACME_ALPN.to_owned()], self_signed: false };
    // The app id only matters for tickets, which are disabled here.
    Ok(config(AppId(Ulid(0)), &settings, key, None, key_exchange))
}

#[derive(Debug)]
struct FixedCertificate(Arc<CertifiedKey>);

impl ResolvesServerCert for FixedCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn provider_offers_exactly_the_listed_suites() {
        let offered: Vec<u16> =
            provider(KeyExchange::Usual).cipher_suites.iter().map(|suite| suite.suite().into()).collect();
        assert_eq!(offered, SUITES);
    }
}
