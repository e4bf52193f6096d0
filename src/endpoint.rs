//! `skein endpoint`: shows the local addresses that lead to an app's public address.

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use skein_api_client::Client;
use skein_api_types::{EndpointJson, EndpointRequest};
use skein_model::{AppName, NodeName};

use super::app_arg::AppArg;
use super::ctx::Ctx;
use super::out::{self, Table};

/// The arguments of `skein endpoint`.
#[derive(Debug, Args)]
pub(crate) struct EndpointArgs {
    /// The app, as with -a
    #[arg(value_name = "APP", conflicts_with = "app")]
    name: Option<AppName>,
    #[command(flatten)]
    app: AppArg,
    /// The public port
    #[arg(long, default_value_t = 80, value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,
    /// Only the address at this node
    #[arg(long, conflicts_with = "from")]
    node: Option<NodeName>,
    /// The address at the node that anycast would choose for a client in this region
    #[arg(long)]
    from: Option<String>,
    /// The protocol
    #[arg(long, value_enum, default_value_t = Protocol::Tcp)]
    protocol: Protocol,
}

/// A protocol of the transport layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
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
    let endpoints = endpoints(&ctx.client()?, &request).await?;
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

/// Asks the API for the local addresses.
pub(crate) async fn endpoints(
    client: &Client,
    request: &EndpointRequest,
) -> anyhow::Result<Vec<EndpointJson>> {
    let response = client.endpoints(request).await;
    let response = response.map_err(|error| error.about(request.app.as_str()));
    response.with_context(|| format!("find where {} answers", request.app))
}
