//! `skein telemetry`: sets the collector of all nodes, and shows whether they reach it.

mod status;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Args, Subcommand};
use skein_api_client::Client;
use skein_api_types::collector::{CollectorJson, DEFAULT_SERVICE_NAME, SetCollector};
use skein_model::OrgSlug;
use skein_model::collector::app_label;
use skein_telemetry::collector_url;

pub(crate) use self::status::CollectorReport;
use crate::ctx::Ctx;
use crate::out;

/// How long a new collector may take for its first answer. This is longer than a node's default timeout.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Subcommand)]
pub(crate) enum TelemetryCommand {
    /// Sends the spans, logs and metrics of all nodes and organizations to a collector, which can be an app of the cluster
    Set(SetArgs),
    /// Stops that. The collectors in a node's own settings stay
    Unset,
    /// Shows the collectors of each node, and whether they get its telemetry
    Status,
}

#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    /// Such as `http://jaeger.internal:4318`. OTLP over HTTP at port 4318 or with the path /v1/traces, otherwise over gRPC
    #[arg(value_parser = collector_url)]
    url: String,
    /// The name of the nodes in a viewer, with {node} and {region}
    #[arg(long, value_name = "NAME", default_value = DEFAULT_SERVICE_NAME)]
    service_name: String,
    /// A header for the collector, such as its key; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    header: Vec<String>,
    /// The organization of the app; needed if it has had a token that can deploy
    #[arg(short, long)]
    org: Option<OrgSlug>,
    /// The name in .internal is a host in the servers' own network, and no app
    #[arg(long, conflicts_with = "org")]
    outside: bool,
}

pub(crate) async fn run(command: TelemetryCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    match command {
        TelemetryCommand::Set(SetArgs { url, service_name, header, org, outside }) => {
            let headers = header.iter().map(|text| parse_header(text)).collect::<anyhow::Result<_>>()?;
            let change =
                SetCollector { url, service_name: Some(service_name), headers, org, is_outside: outside };
            let collector = client.set_collector(&change).await?;
            confirm(&client).await?;
            out::note(&format!("{} gets the telemetry of all nodes", collector.url));
            out::note(
                "a Machine that has started without any collector sends its own spans after `skein apps restart`",
            );
            if ctx.json { out::json(&collector) } else { Ok(()) }
        }
        TelemetryCommand::Unset => {
            client.unset_collector().await?;
            client.barrier().await?;
            out::note("the nodes send only to the collectors of their own settings");
            Ok(())
        }
        TelemetryCommand::Status => print_status(&client, ctx).await,
    }
}

/// Also reads curl's `Name: value`. The error does not quote the text, which may be a secret.
fn parse_header(text: &str) -> anyhow::Result<(String, String)> {
    let (name, value) = text.split_once(['=', ':']).context("--header has the form NAME=VALUE")?;
    Ok((name.trim().to_owned(), value.trim().to_owned()))
}

/// Fails unless the collector of the cluster has answered each node that could be asked.
async fn confirm(client: &Client) -> anyhow::Result<()> {
    client.barrier().await?;
    let report = CollectorReport::settled(client, ANSWER_TIMEOUT, |status| status.is_shared).await?;
    report.warn_of_unknown();
    let failures = report.failures();
    ensure!(
        failures.is_empty(),
        "{}. It is set, and the nodes keep trying; see `skein telemetry status`",
        failures.join("; ")
    );
    ensure!(
        !report.collectors.is_empty(),
        "the collector is set, but no node uses it; is OTEL_SDK_DISABLED set there?"
    );
    Ok(())
}

async fn print_status(client: &Client, ctx: &Ctx) -> anyhow::Result<()> {
    let collector = client.collector().optional().await?;
    let report = CollectorReport::ask(client).await?;
    if ctx.json {
        out::json(&serde_json::json!({ "cluster": collector, "collectors": report.collectors }))?;
    } else if !report.collectors.is_empty() {
        report.table().print()?;
    } else if report.unknown.is_empty() {
        out::note("no node has a collector; name one with `skein telemetry set URL`");
    }
    report.warn_of_unknown();
    report.warn();
    Ok(())
}

/// Parses `--otlp` of `skein server`. Longer names in `.internal` are usual for the hosts of a cloud.
pub(crate) fn outside_url(text: &str) -> Result<String, String> {
    let url = collector_url(text.trim())?;
    let is_of_app =
        |host: &str| app_label(host).is_some() && host.trim_end_matches('.').split('.').count() == 2;
    if url.parse().is_ok_and(|url: http::Uri| url.host().is_some_and(is_of_app)) {
        return Err("this names an app; deploy it, and then run `skein telemetry set`".to_owned());
    }
    Ok(url)
}

/// Sets a collector outside the cluster. If it is set already, it keeps its headers and its service name.
pub(crate) async fn set_outside(client: &Client, url: &str) -> anyhow::Result<()> {
    let former = client.collector().optional().await?;
    if former.as_ref().is_none_or(|former| former.url != url) {
        client
            .set_collector(&SetCollector { url: url.to_owned(), is_outside: true, ..SetCollector::default() })
            .await?;
        let instead = former.map(|former| format!(" instead of {}", former.url)).unwrap_or_default();
        out::note(&format!("all nodes send their telemetry to {url}{instead}"));
    }
    confirm(client).await
}

/// Explains the API's answer `not_found` to a question for traces. Servers keep none, and name their collectors instead.
pub(crate) async fn where_traces_are(client: &Client, not_found: String) -> anyhow::Result<String> {
    if !not_found.contains("needs a cluster of `skein up`") {
        return Ok(not_found);
    }
    let place = if !client.status().await?.operator {
        "ask the operator for the viewer of their collector".to_owned()
    } else if let Some(CollectorJson { app: Some(app), .. }) = client.collector().optional().await? {
        format!(
            "these send them to the app {app}. `skein proxy PORT -a {app}` opens its viewer, which Jaeger has at port 16686"
        )
    } else {
        let report = CollectorReport::ask(client).await?;
        report.warn_of_unknown();
        let origins: BTreeSet<String> =
            report.collectors.into_iter().map(|collector| collector.status.origin).collect();
        if origins.is_empty() {
            "name a collector for them with `skein telemetry set URL`".to_owned()
        } else {
            format!("look in the viewer of {}", Vec::from_iter(origins).join(" or "))
        }
    };
    Ok(format!(
        "this command needs a cluster of `skein up`, since servers keep no traces: {place}. `skein explain` works here too"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_is_read_in_both_usual_forms() {
        for text in ["authorization=Basic YQ==", " authorization: Basic YQ==\r\n"] {
            assert_eq!(parse_header(text).unwrap(), ("authorization".into(), "Basic YQ==".into()));
        }
        assert!(!parse_header("hush").unwrap_err().to_string().contains("hush"));
    }

    #[test]
    fn server_takes_a_host_of_its_cloud_but_no_app() {
        assert!(outside_url("http://otel.ec2.internal:4318").is_ok());
        assert!(outside_url("http://Jaeger.internal:4318").unwrap_err().contains("skein telemetry set"));
    }
}
