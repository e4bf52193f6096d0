//! Measures gossip for several cluster sizes and loss rates, as a table and a plot.

use std::fmt::Write as _;

use skein_model::fault::LinkRule;
use skein_model::random::Seed;
use skein_model::region::Regions;
use skein_model::suspicion::SILENCE;
use skein_model::{NodeNumber, Random};

use crate::fit::gossip::measure;
use crate::gossip::Params;
use crate::gossip_cluster::{GossipCluster, region_of};
use crate::net::{Class, Network};
use crate::peers::{Clock, PROBE_INTERVAL, Peers};
use crate::schedule::{MS, Micros, SECOND, Schedule, micros};

/// The measurements for one cluster size and loss rate.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Figure {
    pub nodes: u32,
    /// The fraction of packets that is lost.
    pub loss: f64,
    /// The time until the last node has a change, in milliseconds: the median and the 99th percentile.
    pub everywhere: (f64, f64),
    /// The number of messages caused by one change.
    pub messages: f64,
    /// The size of these messages in kilobytes.
    pub kilobytes: f64,
    /// The time until the first node and until the last node consider a dead node dead, in milliseconds.
    /// Both are medians.
    pub detected: (f64, f64),
    /// The largest number of pairs of running nodes in which one considered the other dead.
    pub called_dead: usize,
    /// The median time until an edge suspects a dead peer that it uses, in milliseconds.
    pub suspected: f64,
    /// The number of false suspicions of running peers in use, per link and hour.
    pub false_suspicions: f64,
}

pub fn measure_case(nodes: u32, loss: f64, seed: &Seed) -> anyhow::Result<Figure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
    let mut cluster = GossipCluster::new(nodes, Params::default(), seed);
    cluster.set_global_rule(LinkRule { loss, ..LinkRule::default() });
    let changes = if nodes > 100 { 30 } else { 100 };
    let deaths = if nodes > 100 { 4 } else { 10 };
    let measured = runtime.block_on(measure(&mut cluster, nodes, changes, deaths, seed));
    let (suspected, false_suspicions) = measure_suspicion(loss, seed);
    Ok(Figure {
        nodes,
        loss,
        everywhere: (measured.change.percentile(0.5), measured.change.percentile(0.99)),
        messages: measured.messages,
        kilobytes: measured.kilobytes,
        detected: (measured.detected.percentile(0.5), measured.detected_by_all.percentile(0.5)),
        called_dead: measured.false_deaths,
        suspected,
        false_suspicions,
    })
}

/// Probes a peer in each other region for an hour, and then a dead peer. Returns the median time until the
/// dead peer is suspect, in milliseconds, and the number of false suspicions per link and hour.
fn measure_suspicion(loss: f64, seed: &Seed) -> (f64, f64) {
    enum Probe {
        Sent,
        Back(Micros),
    }
    let regions = Regions::default();
    let count = regions.iter().count() as u32;
    let node_regions: Vec<_> = (1..=count).map(NodeNumber).map(|n| (n, region_of(&regions, n))).collect();
    let mut network = Network::new(std::sync::Arc::default(), seed.child("probes"));
    network.add(node_regions.iter().copied());
    network.set_global_rule(LinkRule { loss, ..LinkRule::default() });
    let clock: std::sync::Arc<Clock> = std::sync::Arc::default();
    let local = NodeNumber(1);
    let peers = Peers::new(local, &node_regions, &regions, &clock);
    let mut phase = seed.child("phase");
    let mut false_suspicions = 0u32;
    let mut delays_ms = Vec::new();
    let hour = 3_600 * SECOND;
    for (number, peer) in peers.iter() {
        let mut schedule = Schedule::default();
        clock.set(0);
        schedule.at(phase.below(PROBE_INTERVAL as usize) as Micros, Probe::Sent);
        let mut was_suspect = false;
        while let Some(event) = schedule.next(hour) {
            clock.set(schedule.now());
            let suspect = peer.suspect_at().is_none();
            false_suspicions += u32::from(suspect && !was_suspect);
            was_suspect = suspect;
            match event {
                Probe::Sent => {
                    peer.message_sent();
                    let now = schedule.now();
                    for arrived_at in network.send(now, local, number, Class::Datagram, 60) {
                        for returned_at in network.send(arrived_at, number, local, Class::Datagram, 60) {
                            schedule.at(returned_at, Probe::Back(now));
                        }
                    }
                    schedule.after(PROBE_INTERVAL, Probe::Sent);
                }
                Probe::Back(sent) => {
                    peer.record_packet();
                    peer.record_rtt(schedule.now() - sent);
                }
            }
        }
        // The peer dies now, so it does not answer the next probe.
        peer.record_packet();
        let next = hour + phase.below(PROBE_INTERVAL as usize) as Micros;
        clock.set(next);
        peer.message_sent();
        let suspect_at = peer.suspect_at().unwrap_or(next);
        delays_ms.push((suspect_at - hour) as f64 / MS as f64);
    }
    delays_ms.sort_by(f64::total_cmp);
    debug_assert!(delays_ms.first().is_none_or(|shortest| *shortest * 1_000.0 >= micros(SILENCE) as f64));
    (delays_ms[delays_ms.len() / 2], f64::from(false_suspicions) / f64::from(count - 1))
}

/// Returns a Markdown page with the table of the measurements.
pub fn page(figures: &[Figure]) -> String {
    let mut text = String::from(
        "# Gossip in simulated clusters\n\n\
         `just sim-figures` writes this page. [Gossip in large clusters](gossip.md) describes the \
         measurement.\n\n\
         | nodes | loss | time until all nodes have a change, p50 / p99 | messages per change | kB per change | time until the first / all nodes detect a death | running nodes considered dead, pairs | time until a dead peer is suspected | false suspicions per link and hour |\n|---|---|---|---|---|---|---|---|---|\n",
    );
    for f in figures {
        // Writing to a `String` does not fail.
        let _ = writeln!(
            text,
            "| {} | {:.0} % | {:.0} / {:.0} ms | {:.0} | {:.0} | {:.1} / {:.1} s | {} | {:.0} ms | {:.1} |",
            f.nodes,
            f.loss * 100.0,
            f.everywhere.0,
            f.everywhere.1,
            f.messages,
            f.kilobytes,
            f.detected.0 / 1_000.0,
            f.detected.1 / 1_000.0,
            f.called_dead,
            f.suspected,
            f.false_suspicions,
        );
    }
    text
}

const WIDTH: f64 = 720.0;
const HEIGHT: f64 = 320.0;
const LEFT: f64 = 60.0;
const BOTTOM: f64 = 270.0;
const COLOURS: [&str; 3] = ["#2b6cb0", "#dd8452", "#c44e52"];

/// Returns an SVG bar chart of the median and the 99th percentile of the time until all nodes have a change.
pub fn plot(figures: &[Figure]) -> String {
    let highest = figures.iter().map(|f| f.everywhere.1).fold(1.0, f64::max);
    let scale = (BOTTOM - 40.0) / highest;
    let mut sizes: Vec<u32> = figures.iter().map(|f| f.nodes).collect();
    sizes.dedup();
    let mut losses: Vec<f64> = figures.iter().map(|f| f.loss).collect();
    losses.sort_by(f64::total_cmp);
    losses.dedup();
    let group = (WIDTH - LEFT - 20.0) / sizes.len().max(1) as f64;
    let bar = group * 0.7 / losses.len().max(1) as f64;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" font-family=\"sans-serif\" font-size=\"12\">\n<text x=\"{LEFT}\" y=\"18\">Until the last node has a change: p50 (dark) and p99 (light), ms</text>\n"
    );
    for step in 0..=4 {
        let value = highest * f64::from(step) / 4.0;
        let y = BOTTOM - value * scale;
        // Writing to a `String` does not fail, here and below.
        let _ = writeln!(
            svg,
            "<line x1=\"{LEFT}\" x2=\"{WIDTH}\" y1=\"{y:.1}\" y2=\"{y:.1}\" stroke=\"#ddd\"/><text x=\"{:.1}\" y=\"{:.1}\" text-anchor=\"end\">{value:.0}</text>",
            LEFT - 6.0,
            y + 4.0
        );
    }
    for f in figures {
        let as_position = |at: Option<usize>| at.unwrap_or(0) as f64;
        let size = as_position(sizes.iter().position(|nodes| *nodes == f.nodes));
        let index = losses.iter().position(|loss| *loss == f.loss).unwrap_or(0);
        let x = LEFT + size * group + group * 0.15 + index as f64 * bar;
        let colour = COLOURS[index % COLOURS.len()];
        for (value, opacity) in [(f.everywhere.1, 0.4), (f.everywhere.0, 1.0)] {
            let height = value * scale;
            let _ = writeln!(
                svg,
                "<rect x=\"{x:.1}\" y=\"{:.1}\" width=\"{:.1}\" height=\"{height:.1}\" fill=\"{colour}\" opacity=\"{opacity}\"/>",
                BOTTOM - height,
                bar - 3.0
            );
        }
    }
    for (position, nodes) in sizes.iter().enumerate() {
        let x = LEFT + (position as f64 + 0.5) * group;
        let _ = writeln!(
            svg,
            "<text x=\"{x:.1}\" y=\"{:.1}\" text-anchor=\"middle\">{nodes} nodes</text>",
            BOTTOM + 18.0
        );
    }
    for (position, loss) in losses.iter().enumerate() {
        let x = LEFT + position as f64 * 110.0;
        let colour = COLOURS[position % COLOURS.len()];
        let _ = writeln!(
            svg,
            "<rect x=\"{x:.1}\" y=\"298\" width=\"12\" height=\"12\" fill=\"{colour}\"/><text x=\"{:.1}\" y=\"309\">{:.0} % loss</text>",
            x + 18.0,
            loss * 100.0
        );
    }
    svg.push_str("</svg>\n");
    svg
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_and_plot_contain_the_measured_case() {
        let figure = measure_case(6, 0.02, &Seed::new(1)).unwrap();
        assert!(figure.everywhere.0 > 20.0 && figure.everywhere.1 >= figure.everywhere.0, "{figure:?}");
        assert!(
            figure.detected.1 >= 2_000.0 && figure.messages > 5.0 && figure.suspected > 750.0,
            "{figure:?}"
        );
        assert!(page(&[figure]).contains("| 6 | 2 % |"));
        assert!(plot(&[figure]).matches("<rect").count() == 3);
    }
}
