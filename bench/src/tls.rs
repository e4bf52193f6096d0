//! TLS clients that make as many handshakes, or transfer as many bytes, as possible. All programs get the
//! same offer: TLS 1.3, X25519 and `TLS_AES_128_GCM_SHA256`. The clients do not verify certificates, which
//! would only cost their own processor time.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::version::TLS13;
use rustls::{ClientConfig, DigitallySignedStruct, Error, HandshakeKind, SignatureScheme};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::app::BULK;
use crate::load::{Client, sum};

/// The host name of the app and of its certificate.
pub(crate) const HOST: &str = "bench.localhost";

#[derive(Debug, Clone, Copy)]
pub(crate) struct Clients {
    pub(crate) address: SocketAddr,
    pub(crate) count: usize,
}

impl Clients {
    /// Prepares the clients. The returned future makes handshakes without requests, each client one after another,
    /// and returns their number. Each handshake must be of this kind.
    pub(crate) async fn handshakes(
        self,
        kind: HandshakeKind,
        time: Duration,
    ) -> anyhow::Result<impl Future<Output = anyhow::Result<u64>>> {
        let mut configs = Vec::with_capacity(self.count);
        for _ in 0..self.count {
            // Each client has its own configuration, and with it its own session or none.
            let config = config(kind == HandshakeKind::Resumed)?;
            self.handshake(&config).await?;
            configs.push(config);
        }
        Ok(self.repeat_handshakes(configs, kind, time))
    }

    async fn repeat_handshakes(
        self,
        configs: Vec<Arc<ClientConfig>>,
        kind: HandshakeKind,
        time: Duration,
    ) -> anyhow::Result<u64> {
        let end = Instant::now() + time;
        let mut tasks = JoinSet::new();
        for config in configs {
            tasks.spawn(async move {
                let mut count = 0;
                while Instant::now() < end {
                    let actual = self.handshake(&config).await?;
                    anyhow::ensure!(actual == kind, "a handshake was {actual:?}, not {kind:?}");
                    count += 1;
                }
                anyhow::Ok(count)
            });
        }
        sum(tasks).await
    }

    /// Transfers large bodies, one after another on each connection, and returns the number of bytes.
    pub(crate) async fn bulk(self, time: Duration) -> anyhow::Result<u64> {
        let config = config(false)?;
        let end = Instant::now() + time;
        let mut tasks = JoinSet::new();
        for _ in 0..self.count {
            tasks.spawn(Client::new(self.connect(&config).await?, BULK).fetch_bulk_until(end));
        }
        sum(tasks).await
    }

    /// Sends each request on a new connection with a full handshake, and returns their number.
    pub(crate) async fn requests(self, time: Duration) -> anyhow::Result<u64> {
        let config = config(false)?;
        let end = Instant::now() + time;
        let mut tasks = JoinSet::new();
        for config in std::iter::repeat_n(config, self.count) {
            tasks.spawn(async move {
                let mut count = 0;
                while Instant::now() < end {
                    let mut stream = self.connect(&config).await?;
                    Client::new(&mut stream, "/").send_request().await?;
                    stream.shutdown().await?;
                    count += 1;
                }
                anyhow::Ok(count)
            });
        }
        sum(tasks).await
    }

    async fn connect(self, config: &Arc<ClientConfig>) -> anyhow::Result<TlsStream<TcpStream>> {
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        let handshake = TlsConnector::from(Arc::clone(config)).connect(ServerName::try_from(HOST)?, stream);
        handshake.await.context("a handshake failed")
    }

    /// Opens and closes a connection. The server sends only session tickets, which are not application data.
    async fn handshake(self, config: &Arc<ClientConfig>) -> anyhow::Result<HandshakeKind> {
        let mut stream = self.connect(config).await?;
        stream.shutdown().await?;
        match stream.read(&mut [0; 64]).await {
            Ok(0) => {}
            Ok(_) => anyhow::bail!("the server sent data without a request"),
            // The server may close the connection without `close_notify`.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {}
            Err(error) => return Err(error.into()),
        }
        stream.get_ref().1.handshake_kind().context("no handshake")
    }
}

/// Opens a connection that offers this protocol by ALPN.
pub(crate) async fn connect(address: SocketAddr, protocol: &[u8]) -> anyhow::Result<TlsStream<TcpStream>> {
    let mut config = config(false)?;
    Arc::make_mut(&mut config).alpn_protocols = vec![protocol.to_vec()];
    Clients { address, count: 1 }.connect(&config).await
}

fn config(resumes: bool) -> anyhow::Result<Arc<ClientConfig>> {
    let provider = CryptoProvider {
        cipher_suites: vec![ring::cipher_suite::TLS13_AES_128_GCM_SHA256],
        kx_groups: vec![ring::kx_group::X25519],
        ..skein_tls::provider()
    };
    let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate))
        .with_no_client_auth();
    config.resumption = if resumes { Resumption::in_memory_sessions(1) } else { Resumption::disabled() };
    Ok(Arc::new(config))
}

#[derive(Debug)]
struct AcceptAnyCertificate;

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}
