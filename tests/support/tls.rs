//! A minimal HTTPS client.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned};

use super::Cluster;
use super::cluster::json_string;

/// Returns a client configuration that trusts the certificate in a PEM file.
pub(crate) fn client_trusting(file: &Path) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(file).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(skein_tls::provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    Arc::new(config)
}

/// Returns the address that is mapped to a port of the shared address at a node.
#[track_caller]
pub(crate) fn shared_endpoint(cluster: &Cluster, app: &str, port: &str, node: &str) -> SocketAddr {
    let list = cluster.skein_json(&["endpoint", app, "--port", port, "--node", node, "--json"]);
    json_string(&list[0]["connect"]).parse().unwrap()
}

/// Connects with `name` as SNI and sends `head`, which lacks its final empty line.
pub(crate) fn send_over_tls(
    edge: SocketAddr,
    name: &str,
    head: &str,
    config: &Arc<ClientConfig>,
) -> std::io::Result<(String, HandshakeKind)> {
    let client = ClientConnection::new(Arc::clone(config), ServerName::try_from(name.to_owned()).unwrap());
    let mut stream = StreamOwned::new(client.unwrap(), TcpStream::connect(edge).unwrap());
    write!(stream, "{head}connection: close\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok((answer, stream.conn.handshake_kind().unwrap()))
}
