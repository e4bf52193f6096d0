//! Finds the app of a connection or request, by its dedicated or Flycast address or else by its host name, and
//! the service at the app's port.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use http::HeaderMap;
use http::header::HOST;
use http::uri::{Authority, Uri};
use skein_model::NodeNumber;
use skein_model::cluster_view::{AppView, ClusterView};
use skein_model::facts::Facts;
use skein_model::machine::Port;
use skein_model::service::{HandlerChain, PublicPort};
use skein_routing::replay::client_selection::ClientSelection;

use crate::proxy::reply::Reply;

/// The host of a request in lower case, without port and trailing dot. An absolute target has precedence over
/// `Host` (RFC 9112 section 3.2.2).
///
/// # Errors
/// [`Reply::BadHost`] if the host is missing, repeated or invalid.
pub(crate) fn host<'a>(uri: &'a Uri, headers: &'a HeaderMap) -> Result<Cow<'a, str>, Reply> {
    let mut host_headers = headers.get_all(HOST).iter();
    let header = match (host_headers.next(), host_headers.next()) {
        (Some(_), Some(_)) => return Err(Reply::BadHost),
        (Some(host), None) => Some(host.as_bytes()),
        (None, _) => None,
    };
    if let (None, Some(host)) = (uri.authority(), header.and_then(parse_simple_host)) {
        return Ok(Cow::Borrowed(host));
    }
    if let (Some(host), None) =
        (uri.authority().and_then(|host| parse_simple_host(host.as_str().as_bytes())), header)
    {
        return Ok(Cow::Borrowed(host));
    }
    let header = header.map(Authority::try_from).transpose().map_err(|_| Reply::BadHost)?;
    let authority = uri.authority().cloned().or(header).ok_or(Reply::BadHost)?;
    // Refuse user information instead of removing it: the Machine gets the whole value as `Host`.
    if authority.as_str().contains('@') {
        return Err(Reply::BadHost);
    }
    let port = authority.as_str().strip_prefix(authority.host()).unwrap_or_default();
    if authority.host().is_empty() || (!matches!(port, "" | ":") && authority.port().is_none()) {
        return Err(Reply::BadHost);
    }
    Ok(Cow::Owned(authority.host().trim_end_matches('.').to_ascii_lowercase()))
}

/// A fast path for the `Host` that most clients send: a name in lower case and an optional port.
fn parse_simple_host(value: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(value).ok()?;
    let (host, port) = text.split_once(':').unwrap_or((text, "80"));
    let is_name_byte = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-' || b == b'.';
    let valid = !host.is_empty() && !host.ends_with('.') && host.bytes().all(is_name_byte);
    (valid && port.parse::<u16>().is_ok() && !port.starts_with('+')).then_some(host)
}

/// The app of a request.
///
/// # Errors
/// [`Reply::UnknownHost`], which does not reveal whether such an app exists at another address.
pub(crate) fn app<'s>(
    cluster_view: &'s ClusterView,
    public: IpAddr,
    host: &str,
) -> Result<&'s Arc<AppView>, Reply> {
    let unknown = || Reply::UnknownHost(host.chars().take(253).collect());
    if let Some(app) = cluster_view.cluster_store.app_of_address(public) {
        return cluster_view.apps.get(&app).ok_or_else(unknown);
    }
    let settings = cluster_view.cluster_store.settings().ok_or_else(unknown)?;
    let name = host.strip_suffix(settings.base_domain.as_str()).and_then(|rest| rest.strip_suffix('.'));
    let app = match name {
        Some(name) => cluster_view.app_by_name(name),
        None => cluster_view
            .cluster_store
            .hostname_for(host)
            .and_then(|hostname| cluster_view.apps.get(&hostname.app)),
    };
    let app = app.ok_or_else(unknown)?;
    let has_address =
        cluster_view.cluster_store.is_shared(public) && cluster_view.cluster_store.uses_shared(app.app.id);
    has_address.then_some(app).ok_or_else(unknown)
}

/// Adds the preferred region of a Flycast address to a selection, unless the client selected Machines itself.
pub(crate) fn with_address_region(
    selection: ClientSelection,
    cluster_view: &ClusterView,
    public: IpAddr,
) -> ClientSelection {
    let region = cluster_view.cluster_store.flycast_at(public).and_then(|address| address.region);
    match region {
        Some(region) if selection == ClientSelection::default() => {
            ClientSelection { prefer: vec![region.to_string()], ..selection }
        }
        Some(_) | None => selection,
    }
}

/// Whether `name` is the app's default name at a public or Flycast address, as [`default_name`] returns it. At an
/// address that only the app has, `localhost` is one too if that is the base domain.
pub(crate) fn is_default_name(cluster_view: &ClusterView, app: &AppView, public: IpAddr, name: &str) -> bool {
    let rest = name.strip_prefix(app.app.name.as_str()).and_then(|rest| rest.strip_prefix('.'));
    let is_bare = name == "localhost" && cluster_view.cluster_store.app_of_address(public).is_some();
    let rest = rest.or(is_bare.then_some(name));
    rest.is_some() && rest == default_domain(cluster_view, public)
}

/// The app's default name: `<app>.flycast` at a Flycast address, else `<app>.<base domain>`.
pub(crate) fn default_name(cluster_view: &ClusterView, app: &AppView, public: IpAddr) -> Option<String> {
    Some(format!("{}.{}", app.app.name, default_domain(cluster_view, public)?))
}

fn default_domain(cluster_view: &ClusterView, public: IpAddr) -> Option<&str> {
    if cluster_view.cluster_store.flycast_at(public).is_some() {
        return Some("flycast");
    }
    cluster_view.cluster_store.settings().map(|settings| settings.base_domain.as_str())
}

/// The handlers and settings of an app's port, from the first Machine that has the port.
pub(crate) fn service(app: &AppView, port: u16) -> Option<(HandlerChain, &Port)> {
    app.machines.values().find_map(|machine| {
        let (_, _, settings) = machine.last_config()?.tcp_service(port)?;
        Some((HandlerChain::parse(&settings.handlers).ok()?, settings))
    })
}

/// The address that a client has dialled to reach `local` on this node. An address that neither a pool nor the node
/// lists is treated as a shared one, for example behind a router that translates addresses. `None` before the cluster
/// is initialized.
pub(crate) fn public_address(facts: &Facts, node: NodeNumber, local: SocketAddr) -> Option<SocketAddr> {
    let mut ip = local.ip().to_canonical();
    if !facts.is_shared(ip) && !facts.pools()?.networks().any(|pool| pool.contains(&ip)) {
        ip = facts
            .shared_addresses_at(node)
            .into_iter()
            .min_by_key(|shared| shared.is_ipv4() != ip.is_ipv4())?;
    }
    Some(SocketAddr::new(ip, local.port()))
}

/// How connections to a public address and port are served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortHandlers {
    /// The address or the port belongs to one app, whose port has these handlers.
    Dedicated(HandlerChain),
    /// Several apps share the address, and the host name selects the app. The fields tell whether there are
    /// apps for plain HTTP (`Host`), and for TLS and PostgreSQL (SNI).
    Shared { http: bool, tls: bool, postgres: bool },
}

/// How a public address and port is served; `None` if no service has it.
pub(crate) fn port_handlers(cluster_view: &ClusterView, public: SocketAddr) -> Option<PortHandlers> {
    let facts = &cluster_view.cluster_store;
    let port = PublicPort::Tcp(public.port());
    let chain = |app: &AppView| service(app, public.port()).map(|(chain, _)| chain);
    let mut chains = BTreeSet::new();
    if let Some(app) = facts.app_at(public.ip(), port) {
        if let Some(chain) = cluster_view.apps.get(&app).and_then(|app| chain(app)) {
            return Some(PortHandlers::Dedicated(chain));
        }
    } else if facts.is_shared(public.ip()) {
        for (id, app) in &cluster_view.apps {
            chains.extend(chain(app).filter(|chain| facts.check_shared_port(*id, port, *chain).is_ok()));
        }
    }
    // A certificate authority connects to these ports also for an app that has only others.
    let is_validating = facts.challenges().next().is_some();
    let http = chains.remove(&HandlerChain::Http) || (is_validating && public.port() == 80);
    let postgres = chains.remove(&HandlerChain::PgTls);
    let tls = !chains.is_empty() || (is_validating && public.port() == 443);
    (http || tls || postgres).then_some(PortHandlers::Shared { http, tls, postgres })
}

/// Whether a public address leads to a port of an app that [`app`] has found there.
pub(crate) fn is_open(facts: &Facts, app: &AppView, public: SocketAddr, chain: HandlerChain) -> bool {
    facts.app_of_address(public.ip()).is_some()
        || facts.check_shared_port(app.app.id, PublicPort::Tcp(public.port()), chain).is_ok()
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;
    use skein_testing as testing;

    use super::*;

    fn host_of(uri: &str, hosts: &[&'static str]) -> Result<String, Reply> {
        let mut headers = HeaderMap::new();
        for host in hosts {
            headers.append(HOST, HeaderValue::from_static(host));
        }
        host(&uri.parse().unwrap(), &headers).map(Cow::into_owned)
    }

    #[test]
    fn address_outside_the_pools_means_the_shared_address() {
        let facts = testing::state([]);
        let pools = facts.pools().unwrap();
        let shared = IpAddr::V4(testing::settings().shared_v4);
        let v4 = pools.v4[0].hosts().nth(4).unwrap();
        let v6 = pools.v6.hosts().nth(4).unwrap();
        let address = |ip: &str| ip.parse::<IpAddr>().unwrap();
        for (local, expected) in [
            (v6.into(), v6.into()),
            (v4.into(), v4.into()),
            (v4.to_ipv6_mapped().into(), v4.into()),
            (address("10.0.0.5"), shared),
            (address("::1"), shared),
        ] {
            assert_eq!(
                public_address(&facts, NodeNumber(1), (local, 80).into()),
                Some((expected, 80).into()),
                "{local}"
            );
        }
        assert_eq!(
            public_address(&Facts::default(), NodeNumber(1), (shared, 80).into()),
            None,
            "not initialized"
        );
    }

    #[test]
    fn host_is_normalized_and_must_be_unique() {
        assert_eq!(host_of("/", &["Hello.LocalHost.:8080"]).unwrap(), "hello.localhost");
        assert_eq!(host_of("http://a.localhost/x", &["b.localhost"]).unwrap(), "a.localhost");
        assert_eq!(host_of("/", &["hello.localhost:8080"]).unwrap(), "hello.localhost");
        for bad in [&[][..], &["a", "a"], &["a b"], &["u@a"], &[""], &["a:x"], &["a:99999999"], &[":80"]] {
            assert_eq!(host_of("/", bad), Err(Reply::BadHost), "{bad:?}");
        }
        assert_eq!(host_of("http://u@a.localhost/", &["a.localhost"]), Err(Reply::BadHost));
    }

    #[test]
    fn server_behind_nat_knows_the_address_that_the_client_has_dialled() {
        let facts = testing::with_server(&testing::state([]), 1, &["192.0.2.1"]);
        let facts = testing::with_server(&facts, 2, &["192.0.2.2", "2001:db8:2::2"]);
        for (local, public) in [("10.0.0.5:80", "192.0.2.2:80"), ("[fd00::5]:80", "[2001:db8:2::2]:80")] {
            assert_eq!(public_address(&facts, NodeNumber(2), local.parse().unwrap()), public.parse().ok());
        }
    }
}
