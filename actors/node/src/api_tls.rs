//! Serves the API with TLS, to clients that anyone on the internet can be.
//!
//! The certificate is from the CA for nodes, which clients pin, and names the node's addresses. A client that asks
//! for `api_tls_name` gets the cluster's public certificate for that name.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use axum::extract::ConnectInfo;
use rustls::ServerConfig;
use rustls::server::{Acceptor, ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use skein_clock as clock;
use skein_cluster::certificates::ClusterCertificates;
use skein_cluster::identity::{Authority, DataKey, is_due_for_renewal};
use skein_descriptors::{DescriptorShortage, DescriptorUse};
use skein_http::ServerOptions;
use skein_model::HostName;
use skein_model::facts::Entrance;
use skein_model::tls::Coverage;
use skein_storage::cluster_store::ClusterStore;
use skein_supervise::TaskGroup;
use skein_tls::KeyExchange;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;

use crate::handle::NodeHandle;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may wait for the head of a request. It is longer than clients keep idle connections.
const HEAD_TIMEOUT: Duration = Duration::from_secs(120);
/// The connections of one IPv4 address, or of one IPv6 network of 64 bits.
const MAX_PER_CLIENT: usize = 256;
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

struct Certificates {
    cluster_store: ClusterStore,
    data_key: DataKey,
    public_name: Option<HostName>,
    public: ClusterCertificates,
    /// The addresses and names in the node's own certificate.
    names: Vec<String>,
    own: Mutex<Option<Arc<CertifiedKey>>>,
}

impl std::fmt::Debug for Certificates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Certificates").field(&self.names).finish()
    }
}

impl Certificates {
    fn choose(&self, asked: Option<&str>) -> anyhow::Result<Arc<CertifiedKey>> {
        let facts = self.cluster_store.state();
        if let Some(name) = self.public_name.as_ref().map(HostName::as_str).filter(|name| asked == Some(name))
            && let Some(hostname) = facts.hostname_for(name)
            && let Some(public) = self.public.of(&facts, hostname.app, name, false, Coverage::Any)?
        {
            return Ok(public);
        }
        let settings = facts.settings().context("the node has no cluster store yet")?;
        let mut own = self.own.lock().unwrap_or_else(PoisonError::into_inner);
        let is_current = |own: &&Arc<CertifiedKey>| {
            *own.cert[1] == *settings.authority
                && !is_due_for_renewal(&own.cert[0], clock::unix_ms())
                && has_begun(&own.cert[0])
        };
        if let Some(current) = own.as_ref().filter(is_current) {
            return Ok(Arc::clone(current));
        }
        let authority = Authority::open(&settings.authority, &settings.authority_key, &self.data_key)?;
        Ok(Arc::clone(own.insert(Arc::new(authority.certify_api(self.names.clone())?))))
    }
}

/// A certificate that was made while the clock was ahead ends more than its year from now.
fn has_begun(certificate: &[u8]) -> bool {
    skein_cluster::identity::expires_at_ms(certificate)
        .is_some_and(|end_ms| end_ms < clock::unix_ms() + 366 * 86_400_000)
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let chosen = self.choose(hello.server_name());
        chosen
            .inspect_err(|error| tracing::warn!(error = format!("{error:#}"), "the API has no certificate"))
            .ok()
    }
}

/// Counts the connections of each client. A connection holds its client's `Arc`.
#[derive(Default)]
struct Clients(BTreeMap<IpAddr, Weak<()>>);

impl Clients {
    fn admit(&mut self, ip: IpAddr) -> Option<Arc<()>> {
        let client = match ip.to_canonical() {
            IpAddr::V6(ip) => Ipv6Addr::from(u128::from(ip) >> 64 << 64).into(),
            ip @ IpAddr::V4(_) => ip,
        };
        if self.0.len().is_multiple_of(MAX_PER_CLIENT) {
            self.0.retain(|_, connections| connections.strong_count() > 0);
        }
        let place = self.0.get(&client).and_then(Weak::upgrade).unwrap_or_default();
        self.0.insert(client, Arc::downgrade(&place));
        (Arc::strong_count(&place) <= MAX_PER_CLIENT).then_some(place)
    }
}

/// Serves until the node shuts down.
pub(crate) fn serve(
    listener: std::net::TcpListener,
    router: Router,
    node: &NodeHandle,
    entrance: &Entrance,
    handed_over: CancellationToken,
    tasks: &TaskGroup,
) -> anyhow::Result<()> {
    let data_key = node.identity.data_key().clone();
    let public_name = node.config.api_tls_name.clone();
    let addresses = entrance
        .addresses
        .iter()
        .copied()
        .chain(entrance.api.map(|api| api.ip()))
        .chain(node.config.advertise);
    let names =
        addresses.map(|ip| ip.to_string()).chain(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
    let certificates = Certificates {
        cluster_store: node.cluster_store.clone(),
        public: ClusterCertificates::new(data_key.clone()),
        names: names.chain(public_name.as_ref().map(HostName::to_string)).collect(),
        own: Mutex::default(),
        data_key,
        public_name,
    };
    let configs = TlsConfigs::new(Arc::new(certificates))?;
    let listener = TcpListener::from_std(listener)?;
    let group = tasks.clone();
    let shutdown = tasks.shutdown_token().clone();
    tasks.spawn(async move {
        let mut clients = Clients::default();
        while let Some(Some(accepted)) =
            shutdown.run_until_cancelled(handed_over.run_until_cancelled(listener.accept())).await
        {
            match accepted {
                // Anyone can open these connections, so they leave the reserve of descriptors to the local API.
                Ok((stream, _)) if !DescriptorUse::Client.may_keep(&stream) => {
                    DescriptorShortage::log("a connection to the API was closed");
                }
                Ok((stream, from)) => {
                    let Some(place) = clients.admit(from.ip()) else { continue };
                    let serving =
                        serve_connection(configs.clone(), stream, from, router.clone(), shutdown.clone());
                    group.spawn(async move {
                        if let Err(error) = serving.await {
                            tracing::debug!(%from, %error, "a connection to the API has failed");
                        }
                        drop(place);
                    });
                }
                Err(error) => {
                    tracing::debug!(%error, "a connection to the API was not accepted");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    });
    Ok(())
}

/// A configuration for each [`KeyExchange`].
#[derive(Clone)]
struct TlsConfigs {
    usual: Arc<ServerConfig>,
    p384: Arc<ServerConfig>,
}

impl TlsConfigs {
    fn new(certificates: Arc<dyn ResolvesServerCert>) -> Result<Self, rustls::Error> {
        let config = |key_exchange: KeyExchange| {
            let mut config = ServerConfig::builder_with_provider(Arc::new(key_exchange.provider()))
                .with_safe_default_protocol_versions()?
                .with_no_client_auth()
                .with_cert_resolver(Arc::clone(&certificates));
            config.alpn_protocols = vec![b"http/1.1".to_vec()];
            Ok::<_, rustls::Error>(Arc::new(config))
        };
        Ok(Self { usual: config(KeyExchange::Usual)?, p384: config(KeyExchange::P384)? })
    }

    async fn accept(self, stream: TcpStream) -> std::io::Result<TlsStream<TcpStream>> {
        let hello = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let config = match KeyExchange::preferred_by(&hello.client_hello()) {
            KeyExchange::Usual => self.usual,
            KeyExchange::P384 => self.p384,
        };
        hello.into_stream(config).await
    }
}

async fn serve_connection(
    configs: TlsConfigs,
    stream: TcpStream,
    from: SocketAddr,
    router: Router,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    stream.set_nodelay(true)?;
    let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, configs.accept(stream)).await??;
    let identify = move |request: &mut http::Request<_>| {
        request.extensions_mut().insert(ConnectInfo(from));
    };
    let options = ServerOptions { head_timeout: Some(HEAD_TIMEOUT), allows_upgrades: true, shutdown };
    Ok(skein_http::serve_connection(stream, router, identify, options).await?)
}

#[cfg(test)]
mod tests {
    use rustls::crypto::CryptoProvider;
    use rustls::crypto::ring::kx_group::{SECP384R1, X25519};
    use rustls::sign::SingleCertAndKey;
    use rustls::{ClientConfig, HandshakeKind, RootCertStore};
    use tokio_rustls::TlsConnector;

    use super::*;

    #[tokio::test]
    async fn first_key_share_of_a_client_is_taken_without_another_round_trip() {
        let authority = Authority::generate().unwrap();
        let certificate = authority.certify_api(vec!["localhost".to_owned()]).unwrap();
        let configs = TlsConfigs::new(Arc::new(SingleCertAndKey::from(certificate))).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(authority.certificate().into()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();

        for kx_groups in [vec![X25519, SECP384R1], vec![SECP384R1, X25519]] {
            let provider = CryptoProvider { kx_groups: kx_groups.clone(), ..skein_tls::provider() };
            let client = ClientConfig::builder_with_provider(Arc::new(provider))
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_root_certificates(roots.clone())
                .with_no_client_auth();
            let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let connecting =
                TlsConnector::from(Arc::new(client)).connect("localhost".try_into().unwrap(), stream);
            let accepting = configs.clone().accept(listener.accept().await.unwrap().0);

            let (client, _server) = tokio::try_join!(connecting, accepting).unwrap();

            assert_eq!(client.get_ref().1.handshake_kind(), Some(HandshakeKind::Full), "{kx_groups:?}");
        }
    }

    #[test]
    fn one_client_cannot_take_the_connections_of_others() {
        let mut clients = Clients::default();
        let mut admit = |ip: &str| clients.admit(ip.parse().unwrap());
        let mut open: Vec<_> =
            (0..MAX_PER_CLIENT).map(|host| admit(&format!("2001:db8::{host:x}")).unwrap()).collect();
        assert!(admit("2001:db8::ffff").is_none() && admit("2001:db8:1::1").is_some());
        open.pop();
        assert!(admit("2001:db8::ffff").is_some());
    }
}
