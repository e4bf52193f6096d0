//! `skein curl`: sends a request to an app with curl, as a client in some place.

use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use clap::Args;
use skein_api_client::Client;
use skein_api_types::EndpointRequest;
use skein_clock as clock;
use skein_model::AppName;
use skein_model::tls::is_local;
use skein_routing::explain::{RequestRef, lines};
use tokio::process::Command;

use crate::app_arg::{AppArg, app_of_environment};
use crate::ctx::Ctx;
use crate::out;

const NO_CURL: &str = "run `curl`; install it";
/// How long to wait for the record and the spans of the request, in milliseconds.
const WAIT_MS: u64 = 5_000;

#[derive(Debug, Args)]
pub(crate) struct CurlArgs {
    /// The region of the client, or on servers also its address [default: that of the first node]
    #[arg(long, value_name = "REGION")]
    from: Option<String>,
    /// The app [default: $FLY_APP, that of ./fly.toml, or the only one with a URL]
    #[arg(short, long)]
    app: Option<AppName>,
    /// Also shows the route of the request, and where its time went
    #[arg(long)]
    explain: bool,
    /// The path, such as /health, and any options of curl [default: /]
    #[arg(value_name = "PATH", trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<String>,
}

/// The options of curl that take a value, from its help, where such a line is ` -o, --output <file>  Write to file`.
fn options_with_values(help: &str) -> BTreeSet<&str> {
    let mut options = BTreeSet::new();
    for line in help.lines() {
        let (names, rest): (Vec<&str>, Vec<&str>) =
            line.split_whitespace().take(3).partition(|word| word.starts_with('-'));
        if rest.first().is_some_and(|word| word.starts_with(['<', '['])) {
            options.extend(names.into_iter().map(|name| name.trim_end_matches(',')));
        }
    }
    options
}

impl CurlArgs {
    /// Takes this command's own options and the paths out of `words`, where they can stand among those of curl.
    fn take_paths(&mut self, with_values: &BTreeSet<&str>) -> anyhow::Result<Vec<String>> {
        let mut words = std::mem::take(&mut self.words).into_iter();
        let mut paths = Vec::new();
        while let Some(word) = words.next() {
            let (name, inline) =
                word.split_once('=').map_or((word.as_str(), None), |(name, value)| (name, Some(value)));
            let mut value = || {
                inline
                    .map(str::to_owned)
                    .or_else(|| words.next())
                    .with_context(|| format!("{name} needs a value"))
            };
            match name {
                "--explain" => self.explain = true,
                "--from" => self.from = Some(value()?),
                "-a" | "--app" => self.app = Some(value()?.parse()?),
                _ if word.starts_with("http://") || word.starts_with("https://") => {
                    bail!("write the path alone, such as /health, and name the app with -a")
                }
                _ if !word.starts_with('-') => {
                    paths.push(format!("/{}", word.strip_prefix('/').unwrap_or(&word)))
                }
                _ => {
                    // In a group such as `-so`, the rest after the first letter that takes a value is that value.
                    let letter = word
                        .char_indices()
                        .skip(1)
                        .find(|(_, letter)| with_values.contains(format!("-{letter}").as_str()));
                    let takes_next = match word.starts_with("--") {
                        true => with_values.contains(word.as_str()),
                        false => letter.is_some_and(|(at, _)| at + 1 == word.len()),
                    };
                    self.words.push(word);
                    self.words.extend(takes_next.then(|| words.next()).flatten());
                }
            }
        }
        Ok(if paths.is_empty() { vec!["/".to_owned()] } else { paths })
    }

    /// The trace of the request, to which it adds a header unless the user has done that.
    fn trace(&mut self) -> anyhow::Result<RequestRef> {
        let own = self.words.iter().find_map(|word| {
            Some(word.to_lowercase().split_once("traceparent:")?.1.split('-').nth(1)?.to_owned())
        });
        let id = own.unwrap_or_else(|| {
            let id = format!("{:032x}", fastrand::u128(1..));
            self.words
                .extend(["-H".to_owned(), format!("traceparent: 00-{id}-{:016x}-01", fastrand::u64(1..))]);
            id
        });
        crate::trace::parse_request_ref(&id)
    }
}

pub(crate) async fn run(mut args: CurlArgs, ctx: &Ctx) -> anyhow::Result<ExitCode> {
    // As the first option, curl's `--json DATA` has been taken for the global one.
    if ctx.json && args.words.first().is_some_and(|word| !word.starts_with(['/', '-'])) {
        args.words.insert(0, "--json".to_owned());
    }
    let help = Command::new("curl").args(["--help", "all"]).output().await.context(NO_CURL)?;
    let paths = args.take_paths(&options_with_values(&String::from_utf8_lossy(&help.stdout)))?;
    let client = ctx.client()?;
    let status = client.status().await?;
    let apps = client.urls().await?;
    let app = match (args.app.clone(), apps.keys().next()) {
        (Some(app), _) => app,
        (None, Some(only)) if apps.len() == 1 && !std::path::Path::new("fly.toml").exists() => {
            app_of_environment(None)?.unwrap_or_else(|| only.clone())
        }
        (None, _) => AppArg::default().name()?,
    };
    let Some(urls) = apps.get(&app) else {
        client.app(&app).ignore_body().await?;
        bail!("app {app} serves no HTTP at a public address; `skein status -a {app}` shows what it has");
    };
    let host = format!("{app}.{}", status.base_domain);
    let mut curl = Command::new("curl");
    curl.arg("--no-progress-meter");
    let mut authority = tempfile::NamedTempFile::new().context("create a temporary file")?;
    if is_local(&status.base_domain) {
        std::io::Write::write_all(&mut authority, client.authority().await?.pem.as_bytes())?;
        curl.args(["--noproxy", &host, "--cacert"]).arg(authority.path());
        for port in [urls.http.as_ref().map(|_| 80), urls.https.as_ref().map(|_| 443)].into_iter().flatten() {
            let from = Some(args.from.clone().unwrap_or_else(|| status.region.to_string()));
            let request = EndpointRequest {
                app: app.clone(),
                port,
                node: None,
                from,
                protocol: None,
                with_proxy_header: false,
            };
            let endpoints = crate::endpoint::endpoints(&client, &request).await?;
            let connect = endpoints
                .first()
                .with_context(|| format!("no node serves app {app} now; see `skein status`"))?
                .connect;
            curl.args(["--connect-to", &format!("{host}:{port}:{connect}")]);
        }
    } else if let Some(from) = &args.from {
        let answer = client.dig_from(&host, "A", from).await?;
        let edge = answer
            .answers
            .first()
            .with_context(|| format!("the cluster's DNS has no IPv4 address of {host}"))?;
        curl.args(["--connect-to", &format!("{host}::{edge}:")]);
    }
    let trace = args.explain.then(|| args.trace()).transpose()?;
    // An app may pass the trace on to other requests, so only the id in the response names this one for sure.
    let head = tempfile::NamedTempFile::new().context("create a temporary file")?;
    if args.explain {
        // An option `--dump-header` of the user comes later, and replaces this one.
        curl.arg("--dump-header").arg(head.path());
    }
    let scheme = if urls.is_secure() { "https" } else { "http" };
    curl.args(&args.words).args(paths.iter().map(|path| format!("{scheme}://{host}{path}")));
    let exit = curl.status().await.context(NO_CURL)?;
    let code = exit.code().or(exit.signal().map(|signal| 128 + signal)).unwrap_or(1) as u8;
    let answered = request_id(&std::fs::read(head.path()).context("read the head of the response")?);
    match answered.or(trace) {
        Some(trace) if code == 0 => explain(&client, &trace).await?,
        // The code of curl says more than that of a request that may not have arrived.
        Some(trace) => explain(&client, &trace).await.unwrap_or_else(|error| out::error(&error)),
        None => {}
    }
    Ok(code.into())
}

/// The id in the last of the heads that curl has received.
fn request_id(heads: &[u8]) -> Option<RequestRef> {
    String::from_utf8_lossy(heads).lines().rev().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("fly-request-id").then(|| value.trim().parse().ok())?
    })
}

/// Writes to standard error, so that standard output has only the response.
async fn explain(client: &Client, trace: &RequestRef) -> anyhow::Result<()> {
    let record = client.explain(trace, WAIT_MS).await?;
    let steps = lines(&record, &clock::rfc3339(record.begun_ms));
    out::note(&format!("\n{}", steps.join("\n")));
    // Only a testbed has a collector.
    if let Some(spans) = client.trace(&record.request_id, Some(WAIT_MS)).optional().await? {
        let mut tree = skein_testbed::trace::render(&spans);
        tree.retain(|line| !steps.contains(line));
        out::note(&format!("\n{}", tree.join("\n")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_own_options_are_found_among_the_options_of_curl() {
        let help = " -d, --data <data>  HTTP POST data\n -o, --output <file>  Write\n -s, --silent  Silent mode\n     --retry <num>  Retry";
        for (line, paths, rest) in [
            ("", "/", ""),
            ("-so /dev/null health --from nrt", "/health", "-so /dev/null"),
            ("/a?b=c -d --from --retry 3 --explain /d", "/a?b=c /d", "-d --from --retry 3"),
            ("-dso /x -a shop --silent", "/x", "-dso --silent"),
        ] {
            let words = line.split_whitespace().map(str::to_owned).collect();
            let mut args = CurlArgs { from: None, app: None, explain: false, words };
            let found = args.take_paths(&options_with_values(help)).unwrap();
            assert_eq!((found.join(" ").as_str(), args.words.join(" ").as_str()), (paths, rest), "{line}");
            assert_eq!(
                (args.from.is_some(), args.explain),
                (line.contains("nrt"), line.contains("--explain"))
            );
        }
    }
}
