//! Checks whether an app's public addresses work for its ports. On a shared address, a connection must
//! identify its app, by the HTTP host or the TLS server name.

use std::fmt;
use std::ops::RangeInclusive;

use skein_model::facts::AddressKind;
use skein_model::machine::MachineConfig;
use skein_model::service::HandlerChain;

/// Public ports, formatted for display: `5432`, `udp 53`, `5000-5009`. Each entry holds whether the ports are TCP
/// ports, and their range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ports(Vec<(bool, RangeInclusive<u16>)>);

impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (tcp, range)) in self.0.iter().enumerate() {
            let comma = if index == 0 { "" } else { ", " };
            let udp = if *tcp { "" } else { "udp " };
            write!(f, "{comma}{udp}{}", range.start())?;
            if range.start() != range.end() {
                write!(f, "-{}", range.end())?;
            }
        }
        Ok(())
    }
}

/// Why an app's addresses do not work for its ports. The caller who configured the app or requested the
/// address caused the error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AddressMismatch {
    /// The app has a shared address, but none of its ports works with it.
    #[error(
        "a shared IPv4 address leads to no port of this app: it is routed by the host of HTTP or the TLS server name, and \
         the connections of port {0} name no app. Give the port the handler `http` or `tls`, or use addresses of the \
         app's own (`skein ips allocate-v6 -a APP`, `skein ips allocate-v4 -a APP`) and none that is shared \
         (`skein ips release IP -a APP`)"
    )]
    Shared(Ports),
    /// The app has only a shared address, but some ports need a dedicated address.
    #[error(
        "port {0} cannot be reached: the app has only a shared IPv4 address, which is routed by the HTTP host or \
         the TLS server name, and these connections do not name an app. Allocate a dedicated address with \
         `skein ips allocate-v6 -a APP` or `skein ips allocate-v4 -a APP`, or give the port the handler `http` or `tls`"
    )]
    OnlyShared(Ports),
    /// The app has only UDP ports, which Flycast addresses do not serve.
    #[error(
        "a Flycast address leads to no port of this app: it serves TCP, and the app has only port {0}. Machines of the \
         same network reach the app directly, at <app>.internal"
    )]
    Flycast(Ports),
}

/// Checks that a Flycast address works for at least one port of an app with these configurations: the proxy
/// serves only TCP there. An app without ports passes.
pub fn check_ports_for_flycast_address<'a>(
    configs: impl IntoIterator<Item = &'a MachineConfig>,
) -> Result<(), AddressMismatch> {
    let services = configs.into_iter().flat_map(|config| &config.services);
    let ports =
        services.flat_map(|service| service.ports.iter().map(|port| (service.is_tcp(), port.range())));
    let ports: Vec<_> = ports.collect();
    let is_served = ports.is_empty() || ports.iter().any(|(is_tcp, _)| *is_tcp);
    if is_served { Ok(()) } else { Err(AddressMismatch::Flycast(Ports(ports))) }
}

/// The ports of an app whose connections do not identify the app, or `None` if there are none.
pub fn unidentified_ports<'a>(configs: impl IntoIterator<Item = &'a MachineConfig>) -> Option<Ports> {
    classify_ports(configs).1
}

/// Returns whether at least one port identifies the app, and the ports that do not.
fn classify_ports<'a>(configs: impl IntoIterator<Item = &'a MachineConfig>) -> (bool, Option<Ports>) {
    let mut identified = false;
    let mut unidentified = Vec::new();
    for service in configs.into_iter().flat_map(|config| &config.services) {
        for port in service.ports.iter().filter(|port| !port.range().is_empty()) {
            let identified_by =
                HandlerChain::parse(&port.handlers).ok().and_then(HandlerChain::identified_by);
            let entry = (service.is_tcp(), port.range());
            if service.is_tcp() && identified_by.is_some() {
                identified = true;
            } else if !unidentified.contains(&entry) {
                unidentified.push(entry);
            }
        }
    }
    (identified, (!unidentified.is_empty()).then_some(Ports(unidentified)))
}

/// Checks that a shared address works for at least one port of an app with these configurations. An app without
/// ports passes, since its ports may be configured later.
pub fn check_ports_for_shared_address<'a>(
    configs: impl IntoIterator<Item = &'a MachineConfig>,
) -> Result<(), AddressMismatch> {
    match classify_ports(configs) {
        (false, Some(ports)) => Err(AddressMismatch::Shared(ports)),
        (true, _) | (false, None) => Ok(()),
    }
}

/// Checks that every port of an app can be reached at an address of these kinds, and that a shared address among
/// them works for at least one port. An app without addresses passes.
pub fn check<'a>(
    kinds: &[AddressKind],
    configs: impl IntoIterator<Item = &'a MachineConfig> + Clone,
) -> Result<(), AddressMismatch> {
    if !kinds.contains(&AddressKind::SharedV4) {
        return Ok(());
    }
    check_ports_for_shared_address(configs.clone())?;
    match unidentified_ports(configs) {
        Some(ports) if kinds.iter().all(|kind| *kind == AddressKind::SharedV4) => {
            Err(AddressMismatch::OnlyShared(ports))
        }
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use AddressKind::{SharedV4, V4, V6};

    use super::*;

    fn config(services: &str) -> MachineConfig {
        serde_json::from_str(&format!(r#"{{"services":[{services}]}}"#)).unwrap()
    }

    fn tcp(ports: &str) -> MachineConfig {
        config(&format!(r#"{{"internal_port":1,"ports":[{ports}]}}"#))
    }

    #[test]
    fn shared_address_needs_a_port_that_identifies_the_app() {
        for handlers in [r#""http""#, r#""tls","http""#, r#""tls""#, r#""tls","proxy_proto""#, r#""pg_tls""#]
        {
            let identified = tcp(&format!(r#"{{"port":9000,"handlers":[{handlers}]}}"#));
            assert_eq!(check_ports_for_shared_address([&identified]), Ok(()), "{handlers}");
            assert_eq!(check(&[SharedV4], [&identified]), Ok(()), "{handlers}");
        }
        for handlers in ["", r#""proxy_proto""#] {
            let unidentified =
                tcp(&format!(r#"{{"start_port":5000,"end_port":5009,"handlers":[{handlers}]}}"#));
            let mismatch = check_ports_for_shared_address([&unidentified, &unidentified]).unwrap_err();
            assert!(mismatch.to_string().contains("port 5000-5009 name no app"), "{mismatch}");
            assert_eq!(
                check(&[V6, SharedV4], [&unidentified]),
                Err(mismatch),
                "a dedicated address does not make the shared address work"
            );
            assert_eq!(check(&[V6], [&unidentified]), Ok(()));
            assert_eq!(check(&[], [&unidentified]), Ok(()));
        }
        let udp = config(r#"{"protocol":"udp","internal_port":1,"ports":[{"port":53,"handlers":["http"]}]}"#);
        assert!(check_ports_for_shared_address([&udp]).unwrap_err().to_string().contains("port udp 53 name"));
        assert_eq!(check_ports_for_shared_address([&config("")]), Ok(()), "an app without ports passes");
        let refused = check_ports_for_flycast_address([&udp]).unwrap_err().to_string();
        assert!(refused.contains("only port udp 53"), "{refused}");
        assert_eq!(check_ports_for_flycast_address([&udp, &tcp(r#"{"port":53}"#)]), Ok(()));
        assert_eq!(check_ports_for_flycast_address([&config("")]), Ok(()));
    }

    #[test]
    fn port_that_does_not_identify_the_app_needs_its_own_address() {
        let both = tcp(r#"{"port":80,"handlers":["http"]},{"port":5432}"#);
        assert_eq!(check_ports_for_shared_address([&both]), Ok(()), "port 80 identifies the app");
        let mismatch = check(&[SharedV4], [&both]).unwrap_err();
        assert!(mismatch.to_string().starts_with("port 5432 cannot be reached"), "{mismatch}");
        for own in [V4, V6] {
            assert_eq!(check(&[SharedV4, own], [&both]), Ok(()));
        }
        assert_eq!(unidentified_ports([&both]).unwrap().to_string(), "5432");
    }
}
