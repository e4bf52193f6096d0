//! Decides which services are web services, and at which ports the others reach an app.
//!
//! A Machine gets connections only when it listens on all its ports, so a port that may be idle is left out.

use std::collections::BTreeSet;

use super::model::Service;
use crate::app::{App, Role};
use crate::known::{DATA_PORTS, WEB_PORTS};
use crate::notes::{NoteKind, Notes};

/// The port of a URL with `http://` that names none.
pub(super) const HTTP: u16 = 80;
/// Ports of debuggers and of live reloading.
const DEBUG_PORTS: [u16; 9] = [1234, 2345, 5005, 5678, 5858, 9003, 9229, 9230, 35729];
/// Further ports that do not serve plain HTTP: SSH, DNS, TLS and gRPC.
const OTHER_PORTS: [u16; 5] = [22, 53, 443, 8443, 50051];
/// The most ports of an app. A larger range is one from which a server picks as it needs.
const MAX_PORTS: usize = 8;

/// How other services use a service.
pub(super) struct Called {
    /// The ports that their variables, commands and files name.
    pub(super) ports: BTreeSet<u16>,
    /// Whether one of them names it in a URL with `http://`.
    pub(super) by_http: bool,
    pub(super) is_dependency: bool,
    /// Whether the project has more than one service that is no known server.
    pub(super) has_other_callers: bool,
}

pub(super) fn assign(app: &mut App, service: &Service, called: &Called, notes: &mut Notes) {
    let tcp = service.ports.iter().filter(|port| port.protocol.as_deref().is_none_or(|name| name == "tcp"));
    let published: Vec<u16> = tcp.map(|port| port.target).collect();
    let exposed = service.expose.iter().filter_map(|port| port.trim_end_matches("/tcp").parse().ok());
    let declared: BTreeSet<u16> = published.iter().copied().chain(exposed).collect();

    let mut ports = BTreeSet::from_iter(app.fastcgi_port);
    if app.role == Role::Once || app.restart == Some("never") {
        ports.clear();
    } else if let Some(known) = app.known {
        ports.insert(configured_port(app, service).unwrap_or(known.port));
        if known.layout.is_none() {
            ports.extend(&called.ports);
        }
    } else if let Some(port) = web_port(&published, &ports) {
        app.role = Role::Web;
        app.http_port = Some(port);
        notes.add(
            NoteKind::Guessed,
            &app.name,
            format!("is a web service, because it publishes port {port}"),
        );
        if called.has_other_callers || called.is_dependency || called.by_http || called.ports.contains(&port)
        {
            ports.insert(port);
        }
        for other in
            called.ports.iter().filter(|other| ![port, 80, 443].contains(other) && declared.contains(other))
        {
            ports.insert(*other);
            notes.add(
                NoteKind::Guessed,
                &app.name,
                format!("port {other}, which a service calls, is public too"),
            );
        }
        if !app.volumes.is_empty() {
            notes.add(NoteKind::Guessed, &app.name, "each of its Machines has volumes of its own");
        }
    } else {
        ports.extend(&called.ports);
        ports.extend(declared.iter().filter(|port| !DEBUG_PORTS.contains(port)));
        // A URL without a port is a weak hint: in nginx, it can name an upstream that has its own port.
        if ports.is_empty() && called.by_http {
            ports.insert(HTTP);
        }
        if ports.is_empty() && called.is_dependency {
            let text =
                "declares no port. If it listens only on IPv4, others reach it once `expose` names the port";
            notes.add(NoteKind::Guessed, &app.name, text);
        }
    }
    app.private_ports = ports.into_iter().filter(|port| *port != 0).take(MAX_PORTS).collect();

    let is_unused = |port: &&u16| app.http_port != Some(**port) && !app.private_ports.contains(port);
    let unused = declared.iter().filter(is_unused).map(u16::to_string);
    let other_protocols = service.ports.iter().filter_map(|port| {
        Some(format!("{}/{}", port.target, port.protocol.as_deref().filter(|name| *name != "tcp")?))
    });
    let ranges = service.expose.iter().filter(|port| port.trim_end_matches("/tcp").parse::<u16>().is_err());
    let left_out: Vec<String> = unused.chain(other_protocols).chain(ranges.cloned()).collect();
    if !left_out.is_empty() {
        let shown = left_out[..left_out.len().min(MAX_PORTS)].join(", ");
        let more = if left_out.len() > MAX_PORTS { " and more" } else { "" };
        let text = format!("port {shown}{more}; others reach it only over IPv6, at {}.internal", app.name);
        notes.add(NoteKind::LeftOut, &app.name, text);
    }
}

fn web_port(published: &[u16], not_http: &BTreeSet<u16>) -> Option<u16> {
    let is_other =
        |port: &u16| not_http.contains(port) || DEBUG_PORTS.contains(port) || OTHER_PORTS.contains(port);
    let usual = WEB_PORTS.into_iter().find(|port| published.contains(port));
    // Beside the port of a mail server or a queue, an unusual one is that of its console.
    if usual.is_none() && published.iter().any(|port| DATA_PORTS.contains(port)) {
        return None;
    }
    usual.or_else(|| published.iter().copied().find(|port| *port != 0 && !is_other(port)))
}

/// The port to which a database's command or variables move it.
fn configured_port(app: &App, service: &Service) -> Option<u16> {
    let words: Vec<&str> = service.command.iter().flatten().flat_map(|word| word.split([' ', '='])).collect();
    let of_command =
        words.windows(2).find(|pair| ["-p", "--port", "port"].contains(&pair[0])).map(|pair| pair[1]);
    let variable = match app.known?.product {
        "postgres" => app.variable("PGPORT"),
        "mysql" => app.variable("MYSQL_TCP_PORT"),
        _ => None,
    };
    of_command.or(variable)?.parse().ok()
}
