//! `skein endpoint`: shows the local addresses that lead to an app's public address.

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use skein_api_client::{CallError, Client};
use skein_api_types::{EndpointJson, EndpointRequest};
use skein_model::machine::Service;
use skein_model::{AppName, NodeName};

use super::app_arg::AppArg;
use super::ctx::Ctx;
use super::machines;
use super::out::{self, Table};

/// The arguments of `skein endpoint`.
#[derive(Debug, Args)]
pub(crate) struct EndpointArgs {
    /// The app, as with -a
    #[arg(value_name = "APP", conflicts_with = "app")]
    name: Option<AppName>,
    #[command(flatten)]
    app: AppArg,
    /// The public port [default: 80, or the app's lowest port if it has no port 80]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Only the address at this node
    #[arg(long, conflicts_with = "from")]
    node: Option<NodeName>,
    /// The address at the node that anycast would choose for a client in this region
    #[arg(long)]
    from: Option<String>,
    /// The protocol [default: tcp, or udp for an app that has only UDP ports]
    #[arg(long, value_enum)]
    protocol: Option<Protocol>,
}

/// A protocol of the transport layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Protocol {
    /// TCP
    Tcp,
    /// UDP
    Udp,
}

pub(crate) async fn run(args: EndpointArgs, ctx: &Ctx) -> anyhow::Result<()> {
    let EndpointArgs { name, app, port, node, from, protocol } = args;
    let app = match name {
        Some(name) => name,
        None => app.name()?,
    };
    let client = ctx.client()?;
    let (protocol, port) = match (protocol, port) {
        (Some(protocol), Some(port)) => (protocol, port),
        _ => {
            let machines = match machines::listing(&client, &app).await {
                // The call below has the message about an app that does not exist.
                Err(CallError::Refused { status: 404, .. }) => Vec::new(),
                listing => listing?.machines,
            };
            choose_port(machines.iter().flat_map(|machine| &machine.config.services), protocol, port)
        }
    };
    let protocol = match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
    };
    let request = EndpointRequest {
        app,
        port,
        node,
        from,
        protocol: Some(protocol.to_owned()),
        with_proxy_header: false,
    };
    let endpoints = endpoints(&client, &request).await?;
    if ctx.json {
        return out::json(&endpoints);
    }
    let mut table = Table::new(&["NODE", "REGION", "PUBLIC", "PORT", "CONNECT"]);
    for EndpointJson { node, region, public, port, connect, .. } in endpoints {
        table.row([
            node.to_string(),
            region.to_string(),
            public.to_string(),
            port.to_string(),
            connect.to_string(),
        ]);
    }
    table.print()
}

/// Completes the user's choice with a port of the services: TCP before UDP, and port 80 before the lowest one.
fn choose_port<'a>(
    services: impl Iterator<Item = &'a Service>,
    protocol: Option<Protocol>,
    port: Option<u16>,
) -> (Protocol, u16) {
    let wanted = port.unwrap_or(80);
    let offered = services.flat_map(|service| {
        let own = if service.is_udp() { Protocol::Udp } else { Protocol::Tcp };
        let ranges = service.ports.iter().map(|port| port.range());
        ranges.map(move |range| (own, if range.contains(&wanted) { wanted } else { *range.start() }))
    });
    offered
        .filter(|(own, number)| {
            protocol.is_none_or(|named| named == *own) && port.is_none_or(|named| named == *number)
        })
        .min_by_key(|(own, number)| (*own, *number != wanted, *number))
        .unwrap_or((protocol.unwrap_or(Protocol::Tcp), wanted))
}

/// Asks the API for the local addresses.
pub(crate) async fn endpoints(
    client: &Client,
    request: &EndpointRequest,
) -> anyhow::Result<Vec<EndpointJson>> {
    let response = client.endpoints(request).await;
    let response = response.map_err(|error| error.about(request.app.as_str()));
    response.with_context(|| format!("find where {} answers", request.app))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::Protocol::{Tcp, Udp};
    use super::*;

    #[test]
    fn default_port_is_one_that_the_app_has() {
        let service = |protocol: &str, port: u16| {
            serde_json::from_value::<Service>(json!({"protocol": protocol, "ports": [{"port": port}]}))
                .unwrap()
        };
        let all = [service("udp", 53), service("tcp", 5432), service("tcp", 22), service("tcp", 80)];
        assert_eq!(choose_port(all.iter(), None, None), (Tcp, 80));
        assert_eq!(choose_port(all[..3].iter(), None, None), (Tcp, 22));
        assert_eq!(choose_port(all[..1].iter(), None, None), (Udp, 53));
        assert_eq!(choose_port(all.iter(), Some(Udp), None), (Udp, 53));
        assert_eq!(choose_port(all.iter(), None, Some(53)), (Udp, 53));
        assert_eq!(choose_port(all.iter(), None, Some(443)), (Tcp, 443));
    }
}
