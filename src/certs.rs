//! `skein certs`: manages an app's host names and their certificates.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Subcommand;
use skein_api_client::Client;
use skein_api_types::certificates::{
    AcmeCertificate, CertificateCheck, CertificateDetail, CertificateList, CertificateSummary,
    CustomCertificate,
};
use skein_model::AppName;
use skein_model::domain::Reason;
use skein_model::id::quote_wildcard;
use tokio::time::Instant;

use super::app_arg::AppArg;
use super::ctx::Ctx;
use super::out::{self, Confirmed, Table};
use super::text;

/// How long a deploy waits for the first certificate of its app.
const ORDER_TIME: Duration = Duration::from_secs(60);
const ORDER_INTERVAL: Duration = Duration::from_millis(250);

/// The subcommands of `skein certs`.
#[derive(Debug, Subcommand)]
pub(crate) enum CertsCommand {
    /// Prints the local CA's certificate as PEM, for example for curl --cacert
    Ca,
    /// Makes this host's browsers and programs trust the CA of all clusters of `skein up`
    Trust(crate::local_authority::TrustArgs),
    /// Adds a host name to an app, orders a certificate for it, and prints the DNS records to set
    #[command(visible_alias = "create")]
    Add {
        /// The host name, or a wildcard such as *.example.com
        hostname: String,
        #[command(flatten)]
        app: AppArg,
    },
    /// Checks the DNS records of a host name, shows what is missing, and retries the order
    Check {
        /// The host name
        hostname: String,
        #[command(flatten)]
        app: AppArg,
    },
    /// Prints the DNS records that a host name needs
    Setup {
        /// The host name
        hostname: String,
        #[command(flatten)]
        app: AppArg,
    },
    /// Lists the host names of an app
    #[command(visible_alias = "ls")]
    List {
        #[command(flatten)]
        app: AppArg,
    },
    /// Shows the certificates of a host name, and the addresses that its DNS should name
    Show {
        /// The host name
        hostname: String,
        #[command(flatten)]
        app: AppArg,
    },
    /// Imports a certificate for a host name, and routes requests for that name to the app
    Import {
        /// The host name, or a wildcard such as *.example.com
        hostname: String,
        #[command(flatten)]
        app: AppArg,
        /// A PEM file with the certificate, followed by its intermediate certificates
        #[arg(long, value_name = "FILE")]
        fullchain: PathBuf,
        /// A PEM file with the key, not encrypted
        #[arg(long, value_name = "FILE")]
        private_key: PathBuf,
    },
    /// Removes a host name from an app, and its certificates
    #[command(visible_alias = "delete")]
    Remove {
        /// The host name
        hostname: String,
        #[command(flatten)]
        app: AppArg,
        /// Removes only the imported certificate, and keeps the host name
        #[arg(long, conflicts_with = "acme")]
        custom: bool,
        /// Removes only the ordered certificate, orders no other, and keeps the host name
        #[arg(long)]
        acme: bool,
        #[command(flatten)]
        confirmed: Confirmed,
    },
}

impl CertsCommand {
    fn hostname(&self) -> Option<&str> {
        match self {
            Self::Add { hostname, .. }
            | Self::Check { hostname, .. }
            | Self::Setup { hostname, .. }
            | Self::Show { hostname, .. }
            | Self::Import { hostname, .. }
            | Self::Remove { hostname, .. } => Some(hostname),
            Self::Ca | Self::Trust(_) | Self::List { .. } => None,
        }
    }
}

async fn is_wildcard_of_cluster(client: &Client, hostname: &str) -> anyhow::Result<bool> {
    let Some(domain) = hostname.strip_prefix("*.") else { return Ok(false) };
    Ok(domain.trim_end_matches('.').eq_ignore_ascii_case(&client.status().await?.base_domain))
}

/// `*.<base domain>` belongs to the operator, and to no app.
async fn run_for_wildcard(command: CertsCommand, client: &Client, ctx: &Ctx) -> anyhow::Result<()> {
    let detail = match command {
        CertsCommand::Add { .. } => client.order_wildcard().await?,
        CertsCommand::Check { .. } if client.wildcard().await?.acme_requested => {
            client.order_wildcard().await?
        }
        CertsCommand::Check { .. } | CertsCommand::Setup { .. } | CertsCommand::Show { .. } => {
            client.wildcard().await?
        }
        CertsCommand::Import { hostname, fullchain, private_key, .. } => {
            let body = CustomCertificate {
                hostname,
                fullchain: read(&fullchain)?,
                private_key: read(&private_key)?,
                vouch: false,
            };
            let mut detail = client.import_wildcard(&body).await?;
            client.barrier().await?;
            summarize_failed_order(&mut detail, None, ctx);
            detail
        }
        CertsCommand::Remove { hostname, custom, acme, confirmed, .. } => {
            if confirmed.confirm("Apps without another certificate refuse TLS until one is ordered.")? {
                let source =
                    [(custom, "custom"), (acme, "acme")].into_iter().find(|(is_chosen, _)| *is_chosen);
                client.remove_wildcard(source.map_or("", |(_, source)| source)).await?;
                client.barrier().await?;
                out::note(&format!("the certificate of {hostname} is removed"));
            }
            return Ok(());
        }
        CertsCommand::Ca | CertsCommand::Trust(_) | CertsCommand::List { .. } => {
            anyhow::bail!("invariant: this verb has no host name")
        }
    };
    out::note(&format!("{} is for all apps of the cluster", detail.hostname));
    print_warning(&detail);
    print_certificates(&detail, ctx)
}

pub(crate) async fn run(command: CertsCommand, ctx: &Ctx) -> anyhow::Result<()> {
    let client = ctx.client()?;
    if let Some(hostname) = command.hostname()
        && is_wildcard_of_cluster(&client, hostname).await?
    {
        return run_for_wildcard(command, &client, ctx).await;
    }
    match command {
        CertsCommand::Trust(_) => anyhow::bail!("invariant: this verb needs no client and is run elsewhere"),
        CertsCommand::Ca => {
            let authority = client.authority().await?;
            if ctx.json {
                return out::json(&authority);
            }
            out::data(authority.pem.trim_end())
        }
        CertsCommand::Add { hostname, app } => {
            let app = app.name()?;
            let body = AcmeCertificate { hostname, vouch: true };
            let detail = client.order_certificate(&app, &body).await?;
            client.barrier().await?;
            print_certificates(&detail, ctx)?;
            if ctx.json || detail.configured {
                return Ok(());
            }
            let hostname = quote_wildcard(&detail.hostname);
            out::note(&format!("set these DNS records, then run `skein certs check {hostname} -a {app}`:"));
            records_table(&detail).lines().iter().for_each(|line| out::note(line));
            warn_without_address(&detail, &app);
            Ok(())
        }
        CertsCommand::Check { hostname, app } => {
            let app = app.name()?;
            let check = client.check_certificate(&app, &hostname).await?;
            if ctx.json {
                return out::json(&check);
            }
            if let Some(records) = describe_records(&check) {
                out::note(&records);
            }
            print_detail(&check.detail, &app, ctx)
        }
        CertsCommand::Setup { hostname, app } => {
            let app = app.name()?;
            let detail = client.certificate(&app, &hostname).await?;
            warn_without_address(&detail, &app);
            if ctx.json { out::json(&detail.dns_requirements) } else { records_table(&detail).print() }
        }
        CertsCommand::List { app } => {
            let app = app.name()?;
            let names = list(&client, &app).await?;
            if ctx.json { out::json(&names) } else { table(&names).print() }
        }
        CertsCommand::Show { hostname, app } => {
            let app = app.name()?;
            let detail = client.certificate(&app, &hostname).await?;
            print_detail(&detail, &app, ctx)
        }
        CertsCommand::Import { hostname, app, fullchain, private_key } => {
            let app = app.name()?;
            let fullchain = read(&fullchain)?;
            let private_key = read(&private_key)?;
            let body = CustomCertificate { hostname, fullchain, private_key, vouch: true };
            let mut detail = client.import_certificate(&app, &body).await?;
            client.barrier().await?;
            summarize_failed_order(&mut detail, Some(&app), ctx);
            print_warning(&detail);
            print_detail(&detail, &app, ctx)
        }
        CertsCommand::Remove { hostname, app, custom: false, acme: false, confirmed } => {
            let app = app.name()?;
            if !confirmed.confirm(&format!("{app} loses the host name {hostname} and its certificates."))? {
                return Ok(());
            }
            client.remove_hostname(&app, &hostname).await?;
            out::note(&format!("{hostname} is no longer a host name of {app}"));
            Ok(client.barrier().await?)
        }
        CertsCommand::Remove { hostname, app, custom, acme: _, confirmed } => {
            let app = app.name()?;
            let (source, kind) = if custom { ("custom", "imported") } else { ("acme", "ordered") };
            if !confirmed.confirm(&format!("This removes the {kind} certificate of {hostname}."))? {
                return Ok(());
            }
            let detail = client.remove_certificate(&app, &hostname, source).await?;
            client.barrier().await?;
            print_warning(&detail);
            print_detail(&detail, &app, ctx)
        }
    }
}

/// Waits for the certificate of an app's own name, if one is being ordered, and tells the user how that went.
pub(crate) async fn await_own(client: &Client, app: &AppName) -> anyhow::Result<()> {
    let host = format!("{app}.{}", client.status().await?.base_domain);
    let deadline = Instant::now() + ORDER_TIME;
    let mut has_waited = false;
    while let Some(detail) =
        client.certificate(app, &host).optional().await?.filter(|detail| detail.acme_requested)
    {
        let check = format!("`skein certs check {host} -a {app}`");
        if detail.configured {
            if has_waited {
                out::note(&format!("{host} has its certificate"));
                // Every edge has it then.
                client.barrier().await?;
            }
            break;
        } else if let Some(error) = detail.validation_errors.first() {
            out::note(&format!(
                "{host} has no certificate yet: {}\n  next: {}, then {check}",
                error.message, error.remediation
            ));
            break;
        } else if Instant::now() > deadline {
            out::note(&format!("the certificate of {host} is still being ordered; see {check}"));
            break;
        }
        has_waited = true;
        tokio::time::sleep(ORDER_INTERVAL).await;
    }
    Ok(())
}

/// Lists an app's host names. Reads all pages.
async fn list(client: &Client, app: &AppName) -> anyhow::Result<Vec<CertificateSummary>> {
    let mut names = Vec::new();
    let mut cursor = String::new();
    loop {
        let CertificateList { certificates, next_cursor, .. } = client.certificates(app, &cursor).await?;
        names.extend(certificates);
        if next_cursor.is_empty() {
            return Ok(names);
        }
        cursor = next_cursor;
    }
}

fn read(file: &Path) -> anyhow::Result<String> {
    let bytes = std::fs::read(file).with_context(|| format!("read {}", file.display()))?;
    decode(&bytes).with_context(|| format!("read {}", file.display()))
}

/// Decodes the text of a PEM file.
fn decode(bytes: &[u8]) -> anyhow::Result<String> {
    // DER and PKCS#12 files begin with an ASN.1 SEQUENCE.
    if let [0x30, 0x80..=0x84, ..] = bytes {
        anyhow::bail!(
            "it is a binary file (DER or PKCS#12), not PEM; convert it, for example with `openssl x509 -inform der`, \
             `openssl pkey -inform der` or `openssl pkcs12 -nodes`"
        );
    }
    text::decode(bytes)
}

fn warn_without_address(detail: &CertificateDetail, app: &AppName) {
    if detail.dns_requirements.a.is_empty() && detail.dns_requirements.aaaa.is_empty() {
        out::note(&format!("{app} has no public address yet: run `skein ips allocate-v4 --shared -a {app}`"));
    }
}

fn print_warning(detail: &CertificateDetail) {
    if let Some(warning) = &detail.warning {
        out::note(&format!("{}: {warning}", detail.hostname));
    }
}

/// Prints one line in place of the errors of a pending order, if the certificate that was just imported is served.
/// Those errors would read like a failure of the import, and may advise another one. JSON output keeps them.
fn summarize_failed_order(detail: &mut CertificateDetail, app: Option<&AppName>, ctx: &Ctx) {
    let is_served =
        detail.certificates.iter().any(|entry| entry.source == "custom" && entry.status == "active");
    if ctx.json || !is_served || !detail.acme_requested || detail.validation_errors.is_empty() {
        return;
    }

    detail.validation_errors.clear();
    let hostname = quote_wildcard(&detail.hostname);
    let app = app.map(|app| format!(" -a {app}")).unwrap_or_default();
    out::note(&format!(
        "the imported certificate is served. The order of another one has failed and is retried: `skein certs show \
         {hostname}{app}` gives the reason, and `skein certs remove {hostname}{app} --acme` ends it"
    ));
}

fn table(names: &[CertificateSummary]) -> Table {
    let mut table = Table::new(&["HOST", "STATUS", "CERTIFICATES", "CREATED"]);
    for name in names {
        let sources = [(name.has_custom_certificate, "imported"), (name.has_fly_certificate, "ordered")];
        let sources: Vec<&str> = sources.iter().filter_map(|(has, source)| has.then_some(*source)).collect();
        let sources = if sources.is_empty() { "none".to_owned() } else { sources.join(", ") };
        table.row([name.hostname.clone(), name.status.clone(), sources, name.created_at.clone()]);
    }
    table
}

fn print_detail(detail: &CertificateDetail, app: &AppName, ctx: &Ctx) -> anyhow::Result<()> {
    print_certificates(detail, ctx)?;
    if !ctx.json && !detail.configured {
        out::note(&setup_hint(&detail.hostname, app));
    }
    Ok(())
}

fn print_certificates(detail: &CertificateDetail, ctx: &Ctx) -> anyhow::Result<()> {
    if ctx.json {
        return out::json(detail);
    }
    let mut table = Table::new(&["HOST", "SOURCE", "STATUS", "KEY", "ISSUER", "EXPIRES"]);
    for certificate in &detail.certificates {
        let kind = certificate.issued.first().map(|issued| issued.kind.clone()).unwrap_or_default();
        table.row([
            detail.hostname.clone(),
            certificate.source.clone(),
            certificate.status.clone(),
            kind,
            certificate.issuer.clone(),
            certificate.expires_at.clone(),
        ]);
    }
    if detail.certificates.is_empty() {
        let empty = String::new;
        table.row([detail.hostname.clone(), empty(), detail.status.clone(), empty(), empty(), empty()]);
    }
    table.print()?;
    for error in &detail.validation_errors {
        out::note(&format!("{}: {}", error.code, error.message));
        out::note(&format!("  next: {}", error.remediation));
    }
    if let Some(until) = &detail.rate_limited_until {
        out::note(&format!("the certificate authority accepts the next request after {until}"));
    }
    Ok(())
}

/// The command that shows the DNS records of a host name that has no valid certificate yet.
fn setup_hint(hostname: &str, app: &AppName) -> String {
    format!("DNS: see `skein certs setup {} -a {app}`", quote_wildcard(hostname))
}

/// A table of the DNS records that a host name can have, with the purpose of each.
fn records_table(detail: &CertificateDetail) -> Table {
    let dns = &detail.dns_requirements;
    let host = &detail.hostname;
    let mut table = Table::new(&["NAME", "TYPE", "VALUE", "FOR"]);
    let mut row = |name: &str, kind: &str, value: &str, purpose: &str| {
        table.row([name.to_owned(), kind.to_owned(), value.to_owned(), purpose.to_owned()]);
    };
    for ip in &dns.a {
        row(host, "A", &ip.to_string(), "traffic");
    }
    for ip in &dns.aaaa {
        row(host, "AAAA", &ip.to_string(), if dns.shared { "traffic" } else { "traffic, ownership" });
    }
    if *host == dns.cname {
        // The app's own name needs no proof, and can't be an alias of itself.
        return table;
    }
    if !dns.no_alias {
        row(host, "CNAME", &dns.cname, "instead of A and AAAA");
    }
    let challenge = &dns.acme_challenge;
    if !challenge.target.is_empty() {
        row(&challenge.name, "CNAME", &challenge.target, "wildcards, certificates before traffic");
    }
    row(
        &dns.ownership.name,
        "TXT",
        &dns.ownership.app_value,
        if dns.shared && (dns.no_alias || host.starts_with('*')) {
            "ownership"
        } else if dns.shared {
            "ownership: needed without the CNAME record"
        } else {
            "ownership: behind a CDN, imported certificates"
        },
    );
    table
}

/// The DNS records that were found, in one line. `None` if there are none because DNS did not answer, which the
/// validation errors report.
fn describe_records(check: &CertificateCheck) -> Option<String> {
    let records = &check.dns_records;
    let addresses: Vec<String> = records.resolved_addresses.iter().map(ToString::to_string).collect();
    let mut parts = vec![("addresses", addresses.join(" "))];
    parts.push(("CNAME", records.cname.join(" ")));
    parts.push(("_acme-challenge", records.acme_challenge_cname.clone()));
    parts.push(("_fly-ownership", records.ownership_txt.clone()));
    let found_records = parts.into_iter().filter(|(_, value)| !value.is_empty());
    let found_records: Vec<String> = found_records.map(|(name, value)| format!("{name} {value}")).collect();
    let unanswered = Reason::DnsUnanswered.code();
    if !found_records.is_empty() {
        Some(format!("DNS records: {}", found_records.join("; ")))
    } else if check.detail.validation_errors.iter().any(|error| error.code == unanswered) {
        None
    } else {
        Some("DNS has no records for this host name".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use skein_api_types::certificates::ValidationError;

    use super::*;

    #[test]
    fn setup_command_names_the_app_and_quotes_a_wildcard() {
        let hint = |hostname: &str| setup_hint(hostname, &"hello".parse().unwrap());
        assert_eq!(hint("www.example.org"), "DNS: see `skein certs setup www.example.org -a hello`");
        assert_eq!(hint("*.example.org"), "DNS: see `skein certs setup '*.example.org' -a hello`");
    }

    #[test]
    fn missing_records_are_reported_only_if_dns_has_answered() {
        let mut check: CertificateCheck = serde_json::from_value(serde_json::json!({
            "hostname": "www.example.org", "status": "pending_validation", "configured": false,
            "acme_requested": true, "certificates": [], "dns_provider": "", "rate_limited_until": null,
            "dns_requirements": {
                "a": [], "aaaa": [], "cname": "",
                "acme_challenge": {"name": "", "target": ""},
                "ownership": {"name": "", "app_value": "", "org_value": ""},
            },
            "validation": {
                "alpn_configured": false, "dns_configured": false, "http_configured": false,
                "ownership_txt_configured": false,
            },
            "validation_errors": [],
            "dns_records": {
                "a": [], "aaaa": [], "cname": [], "resolved_addresses": [], "soa": "",
                "acme_challenge_cname": "", "ownership_txt": "",
            },
        }))
        .unwrap();
        assert_eq!(describe_records(&check).as_deref(), Some("DNS has no records for this host name"));
        check.detail.validation_errors.push(ValidationError {
            code: "dns_unanswered".to_owned(),
            message: String::new(),
            remediation: String::new(),
            timestamp: String::new(),
        });
        assert_eq!(describe_records(&check), None);
        check.dns_records.cname.push("hello.example.net".to_owned());
        assert_eq!(describe_records(&check).as_deref(), Some("DNS records: CNAME hello.example.net"));
    }
}
