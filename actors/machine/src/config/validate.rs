//! Validates the configuration of a new or updated Machine. Features that this version does not support are refused
//! here, so that no Machine runs with half of its configuration.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::Path;

use crate::config::plan::Plan;
use crate::config::privileged::Privileged;
use http::{HeaderName, HeaderValue};
use serde_json::Value;
use skein_model::machine::{COMMAND_IMAGE, Check, MachineConfig, MachineMount, Port, READINESS, Service};
use skein_model::proxy_header::Version;
use skein_model::service::{HandlerChain, check_udp_ports};
use skein_model::tls::TlsSettings;

use self::contents::RESERVED_TREES;
pub use self::error::InvalidConfig;
use self::error::invalid;

mod contents;
mod error;
mod unsupported;

/// The image name of a Machine that represents a server outside of Skein.
const EXTERNAL_IMAGE: &str = "skein/external";
/// The values of `concurrency.type`: what the limits of a service count. Empty means connections.
const CONCURRENCY_TYPES: [&str; 3] = ["", "connections", "requests"];

/// Checks whether the API would accept a Machine with this configuration.
pub fn check_config(config: &MachineConfig) -> Result<(), InvalidConfig> {
    check_and_set_defaults(&mut config.clone())
}

/// Checks a configuration, and sets the defaults that depend on other fields: the image, and `autostart` of
/// each service.
pub fn check_and_set_defaults(config: &mut MachineConfig) -> Result<(), InvalidConfig> {
    // A client may send back the image that an earlier call has chosen.
    config.pin_image(None);
    unsupported::check(config)?;
    contents::check(config)?;
    set_default_image(config)?;
    // `disable_machine_autostart` is the older setting for all services.
    if config.rest.get("disable_machine_autostart") == Some(&true.into()) {
        for service in &mut config.services {
            service.autostart.get_or_insert(false);
        }
    }
    let mut used_ports = Vec::new();
    for (index, service) in config.services.iter().enumerate() {
        check_service(service, &format!("services[{index}]"), &mut used_ports)?;
    }
    for (index, mount) in config.mounts.iter().enumerate() {
        check_mount(mount, &format!("mounts[{index}]"))?;
    }
    for (name, check) in &config.checks {
        check_health_check(check, &format!("checks.{name}"))?;
    }
    Ok(())
}

/// Sets the image name of a command if the author left it out, and always that of a server outside of Skein.
fn set_default_image(config: &mut MachineConfig) -> Result<(), InvalidConfig> {
    let privileged = Privileged::named_in(config);
    if config.names_image() && privileged.external.is_none() {
        return Ok(());
    }
    match Plan::of(config, &privileged)? {
        Plan::External(_) => config.image = EXTERNAL_IMAGE.to_owned(),
        Plan::Process { .. } if config.image.is_empty() => config.image = COMMAND_IMAGE.to_owned(),
        Plan::Process { .. } | Plan::Image(_) => {}
    }
    Ok(())
}

/// Checks a service and adds its public ports to `used_ports`, each with whether it is for TCP. Services can't share a
/// port.
fn check_service(
    service: &Service,
    at: &str,
    used_ports: &mut Vec<(bool, RangeInclusive<u16>)>,
) -> Result<(), InvalidConfig> {
    let tcp = service.is_tcp();
    if !tcp && !service.protocol.eq_ignore_ascii_case("udp") {
        let problem = format!("{:?} is neither \"tcp\" nor \"udp\"", service.protocol);
        return Err(invalid(format!("{at}.protocol"), problem));
    }
    if service.internal_port == 0 {
        return Err(invalid(format!("{at}.internal_port"), "a port from 1 to 65535 is needed"));
    }
    if let Some(limits) = &service.concurrency
        && !CONCURRENCY_TYPES.contains(&limits.kind.as_str())
    {
        let problem = format!("{:?} is neither \"connections\" nor \"requests\"", limits.kind);
        return Err(invalid(format!("{at}.concurrency.type"), problem));
    }
    for (index, port) in service.ports.iter().enumerate() {
        let at = format!("{at}.ports[{index}]");
        check_port(port, &at)?;
        let range = port.range();
        if !tcp {
            check_udp_port(service, port, &at)?;
        }
        let overlaps = |(other_tcp, other): &&(bool, RangeInclusive<u16>)| {
            *other_tcp == tcp && other.start() <= range.end() && range.start() <= other.end()
        };
        if let Some((_, other)) = used_ports.iter().find(overlaps) {
            let problem =
                format!("port {} is used twice for the same protocol", other.start().max(range.start()));
            return Err(invalid(at, problem));
        }
        used_ports.push((tcp, range));
    }
    for (index, check) in service.checks.iter().enumerate() {
        check_health_check(check, &format!("{at}.checks[{index}]"))?;
    }
    Ok(())
}

fn check_port(port: &Port, at: &str) -> Result<(), InvalidConfig> {
    if port.port == Some(0) || port.range().is_empty() {
        return Err(invalid(at, "give port, or start_port and end_port in this order"));
    }
    let chain = HandlerChain::parse(&port.handlers)
        .map_err(|cause| InvalidConfig::Handlers { at: format!("{at}.handlers"), cause })?;
    let handlers: BTreeSet<&str> = port.handlers.iter().map(String::as_str).collect();
    if port.force_https && !handlers.contains("http") {
        return Err(invalid(format!("{at}.force_https"), "it needs the http handler on the same port"));
    }
    TlsSettings::read(chain, port.tls_options.as_deref())
        .map_err(|error| invalid(format!("{at}.tls_options"), error.to_string()))?;
    Version::read(port.proxy_proto_options.as_deref())
        .map_err(|error| invalid(format!("{at}.proxy_proto_options.version"), error.to_string()))?;
    check_response_headers(port, &format!("{at}.http_options.response.headers"))
}

fn check_response_headers(port: &Port, at: &str) -> Result<(), InvalidConfig> {
    let response = port.http_options.as_ref().and_then(|options| options.response.as_ref());
    for (name, change) in response.into_iter().flat_map(|response| &response.headers) {
        if HeaderName::from_bytes(name.as_bytes()).is_err() {
            return Err(invalid(at, format!("{name:?} can't be the name of a header")));
        }
        let values: &[Value] = match change.as_array() {
            Some(values) => values,
            None if *change == Value::Bool(false) => &[],
            None => std::slice::from_ref(change),
        };
        let is_valid = |value: &Value| value.as_str().is_some_and(|text| HeaderValue::from_str(text).is_ok());
        if !values.iter().all(is_valid) {
            let problem =
                "use a string without control characters, a list of them, or false to remove the header";
            return Err(invalid(format!("{at}.{name}"), problem));
        }
    }
    Ok(())
}

/// Checks a port of a UDP service. Its datagrams reach the Machine at the same port.
fn check_udp_port(service: &Service, port: &Port, at: &str) -> Result<(), InvalidConfig> {
    if !port.handlers.is_empty() {
        return Err(invalid(format!("{at}.handlers"), "handlers are for TCP; leave them out for UDP"));
    }
    check_udp_ports(&port.range(), service.internal_port).map_err(|error| invalid(at, error.to_string()))
}

/// Directories of a Machine on which no volume can be mounted.
const RESERVED_DIRECTORIES: [&str; 2] = ["/", "/dev"];

fn check_mount(mount: &MachineMount, at: &str) -> Result<(), InvalidConfig> {
    if mount.volume.is_empty() {
        return Err(invalid(
            format!("{at}.volume"),
            "the id of a volume is needed; `skein volumes list -a APP` shows them",
        ));
    }
    let is_normalized = |path: &str| path.split('/').skip(1).all(|part| !matches!(part, "" | "." | ".."));
    let path = mount.path.trim_end_matches('/');
    if !path.starts_with('/')
        || !is_normalized(path)
        || RESERVED_DIRECTORIES.contains(&path)
        || RESERVED_TREES.iter().any(|tree| Path::new(path).starts_with(tree))
        || path.contains('\0')
    {
        let problem =
            format!("{:?} can't be the path of a volume; use an absolute path such as \"/data\"", mount.path);
        return Err(invalid(format!("{at}.path"), problem));
    }
    Ok(())
}

fn check_health_check(check: &Check, at: &str) -> Result<(), InvalidConfig> {
    if let Some(role) = check.role.as_deref().filter(|role| !["", "informational", READINESS].contains(role))
    {
        let problem = format!("{role:?} is neither \"informational\" nor \"readiness\"");
        return Err(invalid(format!("{at}.kind"), problem));
    }
    match check.kind.as_str() {
        "http" | "tcp" => Ok(()),
        other => Err(invalid(format!("{at}.type"), format!("{other:?} is neither \"http\" nor \"tcp\""))),
    }
}

#[cfg(test)]
mod tests;
