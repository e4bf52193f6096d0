//! TLS settings of a public port: versions, ALPN protocols and cipher suites.

pub mod limit;

use crate::machine::TlsOptions;
use crate::service::HandlerChain;

/// The allowed cipher suites of TLS 1.3 and 1.2, by their IANA numbers. Those of TLS 1.2 need an ECDSA
/// certificate.
pub const SUITES: [u16; 6] = [
    0x1301, // TLS_AES_128_GCM_SHA256
    0x1302, // TLS_AES_256_GCM_SHA384
    0x1303, // TLS_CHACHA20_POLY1305_SHA256
    0xc02b, // TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256
    0xc02c, // TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384
    0xcca9, // TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256
];

/// The longest name of an ALPN protocol, in bytes (RFC 7301 section 3.1).
const LONGEST_ALPN: usize = 255;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsSettings {
    /// Whether TLS 1.2 is enabled. At least one version is enabled.
    pub tls12: bool,
    /// Whether TLS 1.3 is enabled.
    pub tls13: bool,
    /// ALPN protocols in order of preference. A client that offers only other protocols is rejected; a client
    /// that offers none is accepted. If the list is empty, no protocol is negotiated.
    pub alpn: Vec<String>,
    /// Whether a host name without a certificate gets a self-signed certificate from the edge.
    pub self_signed: bool,
}

/// Why `tls_options` are invalid. The author of the configuration caused the error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTlsOptions {
    /// The TLS version is unknown or too old.
    #[error("TLS version {0:?} is not offered; the versions are \"TLSv1.2\" and \"TLSv1.3\"")]
    Version(String),
    /// The name is not valid in ALPN.
    #[error("{0:?} is not an ALPN protocol name, which has 1 to 255 bytes")]
    Alpn(String),
}

impl TlsSettings {
    /// The settings of a port without `tls_options`. HTTP ports offer HTTP/2 and HTTP/1.1, PostgreSQL ports
    /// offer `postgresql`, and other ports offer no protocol, since only the app knows its protocol.
    pub fn defaults_for(chain: HandlerChain) -> Self {
        let alpn: &[&str] = match chain {
            HandlerChain::Http | HandlerChain::TlsHttp => &["h2", "http/1.1"],
            HandlerChain::PgTls => &["postgresql"],
            HandlerChain::Raw
            | HandlerChain::Tls
            | HandlerChain::ProxyProto
            | HandlerChain::TlsProxyProto => &[],
        };
        let alpn = alpn.iter().map(|name| (*name).to_owned()).collect();
        Self { tls12: true, tls13: true, alpn, self_signed: false }
    }

    /// The settings of a port with `tls_options`. For a missing or empty list, the default of
    /// [`Self::defaults_for`] applies.
    ///
    /// # Errors
    /// [`InvalidTlsOptions`]. Invalid options are rejected, not ignored, since the port could otherwise
    /// accept more than intended.
    pub fn read(chain: HandlerChain, options: Option<&TlsOptions>) -> Result<Self, InvalidTlsOptions> {
        let mut settings = Self::defaults_for(chain);
        let Some(options) = options else { return Ok(settings) };
        let versions = options.versions.as_deref().unwrap_or_default();
        if !versions.is_empty() {
            settings.tls12 = false;
            settings.tls13 = false;
        }
        for version in versions {
            match version.as_str() {
                "TLSv1.2" => settings.tls12 = true,
                "TLSv1.3" => settings.tls13 = true,
                other => return Err(InvalidTlsOptions::Version(other.chars().take(40).collect())),
            }
        }
        let alpn = options.alpn.as_deref().unwrap_or_default();
        if let Some(name) = alpn.iter().find(|name| !(1..=LONGEST_ALPN).contains(&name.len())) {
            return Err(InvalidTlsOptions::Alpn(name.chars().take(40).collect()));
        }
        if !alpn.is_empty() {
            settings.alpn = alpn.to_vec();
        }
        settings.self_signed = options.default_self_signed.unwrap_or(false);
        Ok(settings)
    }
}

/// Which host names the certificate of a port may cover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Coverage {
    Any,
    /// No name of another app.
    OwnNames,
}

impl Coverage {
    /// A browser reuses an HTTP/2 connection for each name of its certificate (RFC 9113 section 9.1.1). With the handler
    /// `http` the edge refuses requests for other apps, and `pg_tls` closes a connection that is not for PostgreSQL.
    /// With the other handlers, the app would get those requests and their cookies.
    pub fn of(chain: HandlerChain, options: Option<&TlsOptions>) -> Self {
        let alpn = options.and_then(|options| options.alpn.as_deref()).unwrap_or_default();
        match chain {
            HandlerChain::Tls | HandlerChain::TlsProxyProto if alpn.iter().any(|name| name == "h2") => {
                Self::OwnNames
            }
            HandlerChain::Tls
            | HandlerChain::TlsProxyProto
            | HandlerChain::TlsHttp
            | HandlerChain::PgTls
            | HandlerChain::Http
            | HandlerChain::Raw
            | HandlerChain::ProxyProto => Self::Any,
        }
    }
}

/// Whether the host names below this base domain resolve only to the local host (RFC 6761 section 6.3), so
/// that the local CA can issue their certificates.
pub fn is_local(base_domain: &str) -> bool {
    base_domain == "localhost" || base_domain.ends_with(".localhost")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CHAIN: HandlerChain = HandlerChain::TlsHttp;

    fn read(json: &str) -> Result<TlsSettings, InvalidTlsOptions> {
        TlsSettings::read(CHAIN, Some(&serde_json::from_str::<TlsOptions>(json).unwrap()))
    }

    #[test]
    fn alpn_protocols_default_to_those_of_the_handler() {
        let alpn = |chain, json: &str| {
            let options = serde_json::from_str::<TlsOptions>(json).unwrap();
            TlsSettings::read(chain, Some(&options)).unwrap().alpn
        };
        assert!(alpn(HandlerChain::Tls, "{}").is_empty());
        assert_eq!(alpn(HandlerChain::PgTls, "{}"), ["postgresql"]);
        assert_eq!(alpn(HandlerChain::Tls, r#"{"alpn":["mqtt"]}"#), ["mqtt"]);
    }

    #[test]
    fn missing_options_have_defaults() {
        let usual = TlsSettings { tls12: true, tls13: true, ..TlsSettings::defaults_for(CHAIN) };
        assert_eq!(usual.alpn, ["h2", "http/1.1"]);
        assert!(!usual.self_signed);
        assert_eq!(TlsSettings::read(CHAIN, None), Ok(usual.clone()));
        for same in ["{}", r#"{"alpn":[],"versions":[]}"#, r#"{"alpn":null,"default_self_signed":null}"#] {
            assert_eq!(read(same), Ok(usual.clone()), "{same}");
        }
        let options = r#"{"alpn":["http/1.1"],"versions":["TLSv1.3"],"default_self_signed":true}"#;
        let alpn = vec!["http/1.1".to_owned()];
        assert_eq!(read(options), Ok(TlsSettings { tls12: false, tls13: true, alpn, self_signed: true }));
        assert_eq!(read(r#"{"versions":["TLSv1.2"]}"#), Ok(TlsSettings { tls13: false, ..usual }));
    }

    #[test]
    fn invalid_options_are_rejected_by_name() {
        for unsupported in ["TLSv1.1", "TLSv1", "SSLv3", "tlsv1.2", "1.3", ""] {
            let refused = read(&format!(r#"{{"versions":["TLSv1.2","{unsupported}"]}}"#));
            assert_eq!(refused, Err(InvalidTlsOptions::Version(unsupported.into())));
        }
        assert_eq!(read(r#"{"alpn":["h2",""]}"#), Err(InvalidTlsOptions::Alpn(String::new())));
        let long = |bytes: usize| read(&format!(r#"{{"alpn":["{}"]}}"#, "a".repeat(bytes)));
        assert!(long(255).is_ok());
        assert!(matches!(long(256), Err(InvalidTlsOptions::Alpn(_))));
    }

    #[test]
    fn only_localhost_and_its_subdomains_are_local() {
        assert!(is_local("localhost") && is_local("dev.localhost"));
        assert!(!is_local("example.com") && !is_local("notlocalhost") && !is_local("localhost.example.com"));
    }

    proptest! {
        #[test]
        fn only_listed_versions_are_enabled(
            versions in proptest::collection::vec("TLSv1\\.[1-3]|.{0,3}", 0..4),
        ) {
            let options = TlsOptions { versions: Some(versions.clone()), ..TlsOptions::default() };
            if let Ok(settings) = TlsSettings::read(CHAIN, Some(&options)) {
                let listed = |name: &str| versions.is_empty() || versions.iter().any(|version| version == name);
                prop_assert!(settings.tls12 || settings.tls13);
                prop_assert_eq!((settings.tls12, settings.tls13), (listed("TLSv1.2"), listed("TLSv1.3")));
            }
        }
    }
}
