//! The way from an app to its database: `redis-benchmark` in one Machine, and Redis in another.

use anyhow::Context as _;

use crate::Args;
use crate::network::{BRIDGE, Network, Servers, WIREGUARD_GO};
use crate::report::{Better, Report};

const REDIS: [&str; 5] = ["redis-server", "--save", "", "--protected-mode", "no"];
const PORT: u16 = 6379;
/// The queries that warm a network up, and tell how many fit into a round.
const TRIAL_QUERIES: u64 = 2_000;

#[derive(Clone, Copy)]
struct Load {
    clients: u32,
    value_bytes: u32,
}

const ONE_CLIENT: Load = Load { clients: 1, value_bytes: 100 };
const MANY_CLIENTS: Load = Load { clients: 50, ..ONE_CLIENT };
const LARGE_VALUES: Load = Load { clients: 4, value_bytes: 100_000 };

pub(super) async fn run(args: &Args) -> anyhow::Result<Vec<Report>> {
    let mut reports = one_node(args)?;
    reports.extend(two_nodes(args)?);
    Ok(reports)
}

fn one_node(args: &Args) -> anyhow::Result<Vec<Report>> {
    let mut networks = Network::of_builds(args, "iad")?;
    networks.extend(args.has_peer(BRIDGE).then(Network::bridge).transpose()?);
    let servers = Servers::start(networks, &REDIS, PORT)?;
    Ok(vec![
        ONE_CLIENT
            .measure(args, &servers, "queries of one client, one node")?
            .with_wanted_ratio(BRIDGE, 0.95),
        MANY_CLIENTS.measure(args, &servers, "queries of 50 clients, one node")?,
        LARGE_VALUES.measure(args, &servers, "queries for 100 kB, one node")?.with_wanted_ratio(BRIDGE, 0.9),
    ])
}

fn two_nodes(args: &Args) -> anyhow::Result<Vec<Report>> {
    let mut networks = Network::of_builds(args, "iad,lhr")?;
    networks.extend(args.has_peer(WIREGUARD_GO).then(Network::wireguard_go).transpose()?);
    let servers = Servers::start(networks, &REDIS, PORT)?;
    Ok(vec![
        ONE_CLIENT.measure(args, &servers, "queries of one client, two nodes")?,
        MANY_CLIENTS.measure(args, &servers, "queries of 50 clients, two nodes")?,
    ])
}

impl Load {
    fn measure(self, args: &Args, servers: &Servers, title: &'static str) -> anyhow::Result<Report> {
        let figures = servers.measure(args.rounds, |network, server| {
            // SET stores the value that GET reads.
            let rate = self.queries_per_second(network, server, "set,get", TRIAL_QUERIES)?;
            self.queries_per_second(network, server, "get", rate as u64 * args.seconds)
        })?;
        let settings = format!(
            "medians of {} interleaved rounds of about {} s; GET of {} bytes, {} at a time, all cores",
            args.rounds, args.seconds, self.value_bytes, self.clients
        );
        Ok(Report::new(title, "queries/s", Better::Higher, settings).with(figures, vec![]).with_ratios())
    }

    fn queries_per_second(
        self,
        network: &Network,
        server: &str,
        tests: &str,
        count: u64,
    ) -> anyhow::Result<f64> {
        let Self { clients, value_bytes } = self;
        let command =
            format!("redis-benchmark --csv -h {server} -t {tests} -n {count} -c {clients} -d {value_bytes}");
        let output = network.run_client(&command.split(' ').collect::<Vec<_>>())?;
        let rate = output.lines().find_map(|line| line.strip_prefix(r#""GET",""#)?.split('"').next());
        Ok(rate.with_context(|| format!("redis-benchmark measured nothing: {output}"))?.parse()?)
    }
}
