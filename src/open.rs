//! `skein open` and `skein dashboard`: open a page in the browser. Other commands use this module to show an app's URL.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::bail;
use clap::Args;
use skein_api_client::Client;
use skein_api_types::{EndpointJson, EndpointRequest, StatusJson};
use skein_model::AppName;

use super::app_arg::AppArg;
use super::ctx::Ctx;
use super::{endpoint, machines, out};

/// The arguments of `skein open`.
#[derive(Debug, Args)]
pub(crate) struct OpenArgs {
    #[command(flatten)]
    app: AppArg,
    /// The path to open, such as /admin
    #[arg(default_value = "/")]
    path: String,
}

pub(crate) async fn run(args: OpenArgs, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    let app = args.app.name()?;
    let Some(web) = Web::of(&client, &app).await? else {
        bail!("app {app} serves no HTTP on port 80; `skein status -a {app}` shows what there is");
    };
    let Some(first) = web.endpoints.first() else {
        bail!("no node serves app {app} now; see `skein status`")
    };
    let url = format!("{}{}", web.url(first).trim_end_matches('/'), absolute(&args.path));
    out::data(&url)?;
    if let Some(ca) = ctx.testbed().ok().and_then(|testbed| testbed.ca).filter(|_| web.is_secure) {
        out::note(&certificate_hint(&ca));
    }
    start_browser(&url);
    Ok(())
}

pub(crate) fn dashboard(ctx: &Ctx) -> anyhow::Result<()> {
    let target = ctx.target()?;
    let url = format!(
        "{}{}#token={}",
        target.url.trim().trim_end_matches('/'),
        skein_dashboard::PATH,
        target.token
    );
    if ctx.json {
        return out::json(&serde_json::json!({ "url": url }));
    }
    out::data(&url)?;
    start_browser(&url);
    Ok(())
}

fn start_browser(url: &str) {
    let opener = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let opened = Command::new(opener).arg(url).stdout(Stdio::null()).stderr(Stdio::null()).status();
    if !opened.is_ok_and(|status| status.success()) {
        out::note("no browser could be started; open the address yourself");
    }
}

fn absolute(path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("/{path}") }
}

/// The hint about the certificate authority that browsers must trust for a testbed's apps.
pub(crate) fn certificate_hint(ca: &Path) -> String {
    format!(
        "browsers trust the app's certificate after `skein certs trust`; other programs take {}, as curl does with --cacert",
        ca.display()
    )
}

/// The URLs of an app on this host.
#[derive(Debug)]
pub(crate) struct Web {
    /// The app's host name below the base domain.
    pub(crate) host: String,
    /// Whether the URL uses HTTPS, because the app redirects all HTTP requests there.
    pub(crate) is_secure: bool,
    /// The addresses at the nodes that serve the app. Those with a public port come first.
    pub(crate) endpoints: Vec<EndpointJson>,
}

impl Web {
    /// Finds the addresses of an app; `None` when it does not serve HTTP on port 80.
    pub(crate) async fn of(client: &Client, app: &AppName) -> anyhow::Result<Option<Self>> {
        let machines = machines::list(client, app).await?;
        let force_https = |machine: &skein_model::machine::MachineJson| {
            machine.config.tcp_service(80).map(|(_, _, port)| port.force_https)
        };
        let Some(is_secure) = machines.iter().find_map(force_https) else { return Ok(None) };
        let request = EndpointRequest {
            app: app.clone(),
            port: if is_secure { 443 } else { 80 },
            node: None,
            from: None,
            protocol: None,
            with_proxy_header: false,
        };
        let mut endpoints = endpoint::endpoints(client, &request).await?;
        // Public ports come first, because they stay the same. The sort keeps the order of the others.
        endpoints.sort_by_key(|endpoint| endpoint.public_bind.is_none());
        let StatusJson { base_domain, .. } = client.status().await?;
        Ok(Some(Self { host: format!("{app}.{base_domain}"), is_secure, endpoints }))
    }

    /// Whether the host name only resolves to this host, as all names below `.localhost` do.
    pub(crate) fn is_local(&self) -> bool {
        self.host.ends_with(".localhost")
    }

    /// Whether the app's host name leads to the public port of the node.
    fn has_public_port(&self, endpoint: &EndpointJson) -> bool {
        let accepts_local = |bind: SocketAddr| bind.ip().is_unspecified() || bind.ip().is_loopback();
        endpoint.public_bind.is_some_and(|bind| !self.is_local() || accepts_local(bind))
    }

    pub(crate) fn url(&self, endpoint: &EndpointJson) -> String {
        let scheme = if self.is_secure { "https" } else { "http" };
        if self.has_public_port(endpoint) {
            // The public port is 80 or 443, the default of the scheme.
            return format!("{scheme}://{}/", self.host);
        }
        let host = if self.is_local() { self.host.clone() } else { endpoint.connect.ip().to_string() };
        format!("{scheme}://{host}:{}/", endpoint.connect.port())
    }

    pub(crate) fn curl(&self, endpoint: &EndpointJson, options: &str, ca: Option<&PathBuf>) -> String {
        let ca = ca.filter(|_| self.is_secure).map(|ca| format!("--cacert {} ", ca.display()));
        let needs_host_header = !self.is_local() && !self.has_public_port(endpoint);
        let host = if needs_host_header { format!("-H 'Host: {}' ", self.host) } else { String::new() };
        format!("curl {options}{}{host}{}", ca.unwrap_or_default(), self.url(endpoint))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_can_be_opened_in_a_browser_without_changes() {
        let endpoint = |connect: &str| EndpointJson {
            node: "iad-1".parse().unwrap(),
            region: "iad".parse().unwrap(),
            public: "2001:db8::1".parse().unwrap(),
            port: 80,
            connect: connect.parse().unwrap(),
            public_bind: None,
        };
        let web = |host: &str, is_secure| Web { host: host.to_owned(), is_secure, endpoints: Vec::new() };
        assert_eq!(
            web("shop.localhost", false).url(&endpoint("127.0.0.1:4000")),
            "http://shop.localhost:4000/"
        );
        let secure = web("shop.localhost", true).curl(&endpoint("[::1]:4000"), "", Some(&"/ca.pem".into()));
        assert_eq!(secure, "curl --cacert /ca.pem https://shop.localhost:4000/");
        let other_domain = web("shop.example.net", false).curl(&endpoint("127.0.0.1:4000"), "-i ", None);
        assert_eq!(other_domain, "curl -i -H 'Host: shop.example.net' http://127.0.0.1:4000/");
        for (bind, host, is_secure, url) in [
            ("[::]:80", "shop.localhost", false, "http://shop.localhost/"),
            ("0.0.0.0:443", "shop.example.net", true, "https://shop.example.net/"),
            ("192.0.2.1:80", "shop.example.net", false, "http://shop.example.net/"),
            ("192.0.2.1:80", "shop.localhost", false, "http://shop.localhost:4000/"),
        ] {
            let served =
                EndpointJson { public_bind: Some(bind.parse().unwrap()), ..endpoint("127.0.0.1:4000") };
            assert_eq!(web(host, is_secure).url(&served), url, "{bind}");
        }
    }
}
