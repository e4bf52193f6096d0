//! The rows of the benchmark. Each is a short function that combines programs, load and rounds.

mod backups;
mod connections;
mod datagrams;
mod dns;
mod download;
mod failover;
mod flycast;
mod growth;
mod images;
mod memory;
mod mesh;
mod propagation;
mod query;
mod throughput;
mod tls;
mod up;
mod wake;
mod wan;

use std::pin::Pin;

use anyhow::Context as _;

pub(crate) use self::failover::serve_with_faults;
use crate::Args;
use crate::args::INSTALLED;
use crate::report::Report;

type Measurement<'a> = Pin<Box<dyn Future<Output = anyhow::Result<Vec<Report>>> + 'a>>;

fn one<'a>(report: impl Future<Output = anyhow::Result<Report>> + 'a) -> Measurement<'a> {
    Box::pin(async { Ok(vec![report.await?]) })
}

/// Runs a row that measures only `--skein` once for each build.
fn each_build(args: &Args, measure: fn(&Args) -> Measurement<'_>) -> Measurement<'_> {
    Box::pin(async move {
        let mut reports = measure(args).await?;
        for (build, args) in args.builds().into_iter().filter(|(build, _)| *build != INSTALLED) {
            let further = measure(&args).await.with_context(|| format!("measure the build `{build}`"))?;
            for (report, further) in reports.iter_mut().zip(further) {
                report.add_build(build, further);
            }
        }
        Ok(reports)
    })
}

/// One benchmark, which the command line selects by its name.
pub(crate) struct Row {
    pub(crate) name: &'static str,
    summary: &'static str,
    measure: for<'a> fn(&'a Args) -> Measurement<'a>,
}

/// All rows, in the order in which they run.
pub(crate) const ROWS: &[Row] = &[
    Row { name: "hop", summary: "requests through one node", measure: |args| one(throughput::hop(args)) },
    Row {
        name: "two-hops",
        summary: "requests through two nodes on one core",
        measure: |args| one(throughput::two_hops(args)),
    },
    Row {
        name: "replay",
        summary: "requests that the app sends on to the other region",
        measure: |args| one(throughput::replay(args)),
    },
    Row {
        name: "latency",
        summary: "response times, at one rate for all programs",
        measure: |args| Box::pin(throughput::latency(args)),
    },
    Row {
        name: "tracing",
        summary: "requests and response times with 1 % traced, beside a node without a collector",
        measure: |args| Box::pin(throughput::tracing(args)),
    },
    Row {
        name: "cached",
        summary: "requests that the edge sends to the other region from its replay cache",
        measure: |args| one(throughput::cached(args)),
    },
    Row {
        name: "handshakes",
        summary: "new clients of TLS, by processor time",
        measure: |args| one(tls::full(args)),
    },
    Row {
        name: "resumed",
        summary: "clients of TLS that come back, by processor time",
        measure: |args| one(tls::resumed(args)),
    },
    Row {
        name: "tls-bulk",
        summary: "large bodies inside TLS, by processor time",
        measure: |args| one(tls::bulk(args)),
    },
    Row {
        name: "browser",
        summary: "HTTP/2 over TLS with a browser's headers, by processor time",
        measure: |args| one(tls::browser(args)),
    },
    Row {
        name: "tls-requests",
        summary: "a new TLS connection for each request, by processor time",
        measure: |args| one(tls::requests(args)),
    },
    Row {
        name: "tcp-bulk",
        summary: "large bodies through raw TCP, by processor time",
        measure: |args| one(download::raw(args)),
    },
    Row { name: "download", summary: "one download across 150 ms", measure: |args| one(download::far(args)) },
    Row {
        name: "failover",
        summary: "failed requests while the near server has a fault",
        measure: |args| Box::pin(async { failover::run(args) }),
    },
    Row {
        name: "wan",
        summary: "pages and downloads across long paths with loss, beside TCP",
        measure: |args| Box::pin(wan::run(args)),
    },
    Row {
        name: "growth",
        summary: "a request and a change, with 10 and with 10,000 apps",
        measure: |args| Box::pin(growth::apps(args)),
    },
    Row {
        name: "idle-nodes",
        summary: "start and processor time of 50 idle nodes",
        measure: |args| Box::pin(growth::nodes(args)),
    },
    Row {
        name: "isolation",
        summary: "requests to a Machine in namespaces of its own, beside a plain process",
        measure: |args| one(throughput::isolation(args)),
    },
    Row { name: "memory", summary: "memory of an idle node", measure: |args| Box::pin(memory::idle(args)) },
    Row { name: "up", summary: "time until a testbed is ready", measure: |args| one(up::ready(args)) },
    Row {
        name: "up-many",
        summary: "the same for 100 nodes, beside 10",
        measure: |args| one(up::many(args)),
    },
    Row {
        name: "wake",
        summary: "a request that starts a stopped Machine, beside the process alone",
        measure: |args| one(wake::start(args)),
    },
    Row {
        name: "resume",
        summary: "a request that wakes a suspended Machine, beside SIGCONT",
        measure: |args| one(wake::resume(args)),
    },
    Row {
        name: "connections",
        summary: "memory of idle connections: plain, with TLS, with HTTP/2, and WebSockets",
        measure: |args| Box::pin(connections::idle(args)),
    },
    Row {
        name: "propagation",
        summary: "a Machine's change, until every node has it",
        measure: |args| each_build(args, |args| Box::pin(propagation::run(args))),
    },
    Row {
        name: "mesh",
        summary: "bulk between Machines of two nodes, beside wireguard-go",
        measure: |args| one(mesh::bulk(args)),
    },
    Row {
        name: "query",
        summary: "round trips to Redis on one node and on two, beside a bridge and wireguard-go",
        measure: |args| Box::pin(query::run(args)),
    },
    Row {
        name: "outside",
        summary: "bulk between a Machine and a server on this host",
        measure: |args| one(mesh::outside(args)),
    },
    Row {
        name: "flycast",
        summary: "requests to a private app, beside its public address",
        measure: |args| one(flycast::requests(args)),
    },
    Row {
        name: "datagrams",
        summary: "processor time of a datagram through one node",
        measure: |args| one(datagrams::exchange(args)),
    },
    Row { name: "dns", summary: "processor time of a DNS query", measure: |args| one(dns::query(args)) },
    Row {
        name: "dns-public",
        summary: "processor time of a public DNS query by dnsperf, beside Knot",
        measure: |args| one(dns::public(args)),
    },
    Row {
        name: "dns-stop",
        summary: "a Machine that is stopped, until no node's DNS gives its address",
        measure: |args| each_build(args, |args| Box::pin(dns::stop(args))),
    },
    Row {
        name: "image-start",
        summary: "the start of a Machine from an image, beside one from a directory",
        measure: |args| one(images::start(args)),
    },
    Row {
        name: "image-unpack",
        summary: "unpacking an image, beside umoci",
        measure: |args| each_build(args, |args| one(images::unpack(args))),
    },
    Row {
        name: "image-change",
        summary: "the upload of an image with a new layer, beside that layer",
        measure: |args| each_build(args, |args| one(images::change(args))),
    },
    Row {
        name: "image-pull",
        summary: "memory of a node that pulls 2 GB",
        measure: |args| each_build(args, |args| one(images::pull(args))),
    },
    Row {
        name: "backup",
        summary: "size, time and pause of a volume's next backup, beside restic",
        measure: |args| each_build(args, |args| Box::pin(backups::run(args))),
    },
];

impl Row {
    pub(crate) async fn run(&self, args: &Args) -> anyhow::Result<Vec<Report>> {
        Ok((self.measure)(args).await?.into_iter().map(Report::with_ratios_between_builds).collect())
    }
}

impl std::fmt::Debug for Row {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

pub(crate) fn find(name: &str) -> Result<&'static Row, String> {
    let names = || ROWS.iter().map(|row| row.name).collect::<Vec<_>>().join(", ");
    ROWS.iter()
        .find(|row| row.name == name)
        .ok_or_else(|| format!("there is no such row; the rows are {}", names()))
}

/// Returns the list of rows for `--help`.
pub(crate) fn help() -> String {
    let lines = ROWS.iter().map(|row| format!("  {:<13} {}\n", row.name, row.summary));
    format!("Rows:\n{}", lines.collect::<String>())
}
