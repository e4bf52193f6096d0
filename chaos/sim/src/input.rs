//! The events of a simulated run, as data. A trace is generated from a seed or decoded from arbitrary
//! bytes, and can be printed and shortened.
//!
//! Nodes, apps and Machines are named by small numbers, their aliases, so that the rest of a trace keeps its meaning
//! when some inputs are removed. An input that names an unused alias does nothing.

use std::fmt;

use skein_model::Random;
use skein_model::random::Seed;

use crate::schedule::{MS, Micros};

pub const APPS: u8 = 4;
pub const MACHINES: u8 = 250;
/// The number of Machine aliases that random traces use.
const ALIASES: usize = 24;

/// The response of an app.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reply {
    Plain,
    /// `fly-replay: region=`, with the region of the node with this number.
    Region(u8),
    /// `fly-replay: instance=`, with the Machine of this alias.
    Instance(u8),
    /// `fly-replay: app=`, with the app of this alias.
    App(u8),
    /// `fly-replay: elsewhere=true`.
    Elsewhere,
}

/// The autostart and autostop settings of a Machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Auto {
    /// Neither autostart nor autostop.
    Off,
    /// Autostart only.
    Starts,
    /// Autostart and autostop, with this `min_machines_running`.
    Both(u8),
}

/// A change of a Machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names of the variants describe the changes")]
pub enum Change {
    Start,
    Stop,
    Cordon,
    Uncordon,
    Fail,
    Recover,
    Crash,
    Destroy,
}

/// One event. Node numbers start at 0 and wrap around.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Input {
    Create {
        app: u8,
        /// The node that receives the API call.
        node: u8,
    },
    /// Creates a Machine.
    Deploy {
        machine: u8,
        app: u8,
        node: u8,
        soft: u8,
        /// The difference between its hard limit and its soft limit.
        room: u8,
        /// Its autostart and autostop settings.
        auto: Auto,
    },
    Machine {
        machine: u8,
        change: Change,
    },
    /// Sends requests, all at the same time.
    Request {
        /// The node whose edge receives them.
        edge: u8,
        app: u8,
        /// Whether the method is POST. Otherwise it is GET.
        post: bool,
        /// The number of requests.
        count: u8,
        /// The time that the app takes for each request, in milliseconds.
        takes: u16,
        /// The response of the first Machine. Later Machines return a plain response.
        reply: Reply,
    },
    /// Sends requests at a fixed rate, to several edges in turn. The rate does not depend on the responses.
    Load {
        /// The node whose edge receives the first request.
        edge: u8,
        edges: u8,
        app: u8,
        /// The number of requests.
        count: u8,
        /// The time between two requests, in milliseconds.
        gap: u8,
        /// The time that the app takes for each request, in milliseconds.
        takes: u16,
    },
    /// Starts or ends the draining of a node.
    Drain {
        node: u8,
        /// Whether the node is draining from now on.
        on: bool,
    },
    Kill {
        node: u8,
    },
    /// Starts a dead node.
    Restart {
        node: u8,
    },
    /// Pauses or resumes a node's process.
    Pause {
        node: u8,
        /// Whether the process is paused from now on.
        on: bool,
    },
    /// Sets the offset of a node's wall clock.
    Skew {
        node: u8,
        /// The offset in milliseconds. It is often larger than the time that a node is down, so a restarted
        /// node can have a start time before the end of its previous incarnation.
        ms: i16,
    },
    /// Drops all packets between the nodes below `at` and the nodes from `at` on.
    Partition {
        /// The first node of the second group.
        at: u8,
        /// Whether packets from the second group to the first still arrive.
        one_way: bool,
    },
    /// Makes the link from one node to another lose, duplicate and delay packets.
    Degrade {
        /// The sending node.
        from: u8,
        /// The receiving node.
        to: u8,
        /// The share of lost packets, in percent.
        loss: u8,
        /// The share of duplicated packets, in percent.
        duplicate: u8,
        /// The additional delay, in milliseconds.
        delay: u8,
    },
    /// Repairs all links.
    Heal,
    /// Makes a worker report a fixed load for all its Machines, or the true load again.
    FalseLoad {
        node: u8,
        /// The load to report, or `None` for the true load.
        load: Option<u8>,
    },
}

impl Input {
    /// Whether this is a fault or the end of a fault.
    pub fn is_fault(&self) -> bool {
        matches!(
            self,
            Self::Kill { .. }
                | Self::Restart { .. }
                | Self::Pause { .. }
                | Self::Skew { .. }
                | Self::Partition { .. }
                | Self::Degrade { .. }
                | Self::Heal
                | Self::FalseLoad { .. }
        )
    }
}

impl fmt::Display for Input {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create { app, node } => write!(f, "create app {app} through node {node}"),
            Self::Deploy { machine, app, node, soft, room, auto } => {
                write!(
                    f,
                    "deploy machine {machine} of app {app} on node {node} soft {soft} room {room} auto {auto:?}"
                )
            }
            Self::Machine { machine, change } => write!(f, "machine {machine} {change:?}"),
            Self::Request { edge, app, post, count, takes, reply } => {
                let method = if *post { "POST" } else { "GET" };
                write!(f, "{count} x {method} app {app} at node {edge} takes {takes} ms answers {reply:?}")
            }
            Self::Load { edge, edges, app, count, gap, takes } => write!(
                f,
                "load of {count} requests every {gap} ms for app {app} at {edges} nodes from {edge} takes {takes} ms"
            ),
            Self::Drain { node, on } => write!(f, "drain node {node} {on}"),
            Self::Kill { node } => write!(f, "kill node {node}"),
            Self::Restart { node } => write!(f, "restart node {node}"),
            Self::Pause { node, on } => write!(f, "pause node {node} {on}"),
            Self::Skew { node, ms } => write!(f, "skew node {node} by {ms} ms"),
            Self::Partition { at, one_way } => write!(f, "partition at node {at} one way {one_way}"),
            Self::Degrade { from, to, loss, duplicate, delay } => {
                write!(f, "degrade {from} to {to} loss {loss} % double {duplicate} % late {delay} ms")
            }
            Self::Heal => f.write_str("heal links"),
            Self::FalseLoad { node, load: Some(load) } => write!(f, "node {node} reports a load of {load}"),
            Self::FalseLoad { node, load: None } => write!(f, "node {node} reports its true load"),
        }
    }
}

/// The inputs of a run, with their times.
pub type Trace = Vec<(Micros, Input)>;

/// The relative frequency of each kind. Faults come last.
const WEIGHTS: [(Kind, usize); 14] = [
    (Kind::Request, 51),
    (Kind::Load, 4),
    (Kind::Machine, 14),
    (Kind::Deploy, 6),
    (Kind::Create, 2),
    (Kind::Drain, 3),
    (Kind::Kill, 2),
    (Kind::Restart, 3),
    (Kind::Pause, 4),
    (Kind::Skew, 2),
    (Kind::Partition, 3),
    (Kind::Degrade, 5),
    (Kind::Heal, 6),
    (Kind::FalseLoad, 3),
];
/// The number of kinds in [`WEIGHTS`] that are not faults.
const FAULT_FREE_KINDS: usize = 6;

#[derive(Debug, Clone, Copy)]
enum Kind {
    Request,
    Load,
    Machine,
    Deploy,
    Create,
    Drain,
    Kill,
    Restart,
    Pause,
    Skew,
    Partition,
    Degrade,
    Heal,
    FalseLoad,
}

/// Returns the setup of the cluster followed by up to `steps` random inputs. Every third seed has no
/// faults: there the reference model applies its strictest rules.
pub fn generate(seed: &Seed, number: u64, nodes: u8, steps: usize) -> Trace {
    let mut rng = seed.child("transitions");
    let kinds = if number.is_multiple_of(3) { &WEIGHTS[..FAULT_FREE_KINDS] } else { &WEIGHTS[..] };
    let mut trace = Vec::new();
    let mut at = 3_000 * MS;
    for app in 0..3 {
        trace.push((at, Input::Create { app, node: rng.below(nodes.into()) as u8 }));
    }
    at += 2_000 * MS;
    for machine in 0..12 {
        trace.push((at, deploy(&mut rng, machine, nodes)));
    }
    at += 2_000 * MS;
    let total: usize = kinds.iter().map(|(_, weight)| weight).sum();
    for _ in 0..steps {
        at += (rng.fraction() * rng.fraction() * 500.0 * MS as f64) as Micros;
        let mut weight_left = rng.below(total);
        let kind = kinds.iter().find(|(_, weight)| {
            let hit = weight_left < *weight;
            weight_left = weight_left.saturating_sub(*weight);
            hit
        });
        if let Some((kind, _)) = kind {
            trace.push((at, random_input(&mut rng, *kind, nodes)));
        }
    }
    trace
}

fn deploy(rng: &mut impl Random, machine: u8, nodes: u8) -> Input {
    Input::Deploy {
        machine,
        app: rng.below(3) as u8,
        node: rng.below(nodes.into()) as u8,
        soft: 1 + rng.below(3) as u8,
        room: rng.below(3) as u8,
        auto: [Auto::Off, Auto::Starts, Auto::Both(0), Auto::Both(1)][rng.below(4)],
    }
}

fn random_input(rng: &mut impl Random, kind: Kind, nodes: u8) -> Input {
    let node = rng.below(nodes.into()) as u8;
    match kind {
        Kind::Request => Input::Request {
            edge: node,
            app: rng.below(3) as u8,
            post: rng.below(3) == 0,
            count: if rng.below(4) == 0 { 2 + rng.below(14) as u8 } else { 1 },
            takes: [5, 30, 100, 400, 2_000][rng.below(5)],
            reply: match rng.below(12) {
                0 => Reply::Region(rng.below(nodes.into()) as u8),
                1 => Reply::Instance(rng.below(14) as u8),
                2 => Reply::App(rng.below(4) as u8),
                3 => Reply::Elsewhere,
                _ => Reply::Plain,
            },
        },
        Kind::Load => Input::Load {
            edge: node,
            edges: 1 + rng.below(4) as u8,
            app: rng.below(3) as u8,
            count: 20 + rng.below(60) as u8,
            gap: [2, 5, 10, 20][rng.below(4)],
            takes: [30, 100, 400][rng.below(3)],
        },
        Kind::Machine => {
            use Change::*;
            let change = [
                Start, Start, Start, Stop, Cordon, Uncordon, Uncordon, Fail, Recover, Recover, Crash, Destroy,
            ][rng.below(12)];
            Input::Machine { machine: rng.below(16) as u8, change }
        }
        Kind::Deploy => {
            let machine = rng.below(ALIASES) as u8;
            deploy(rng, machine, nodes)
        }
        Kind::Create => Input::Create { app: rng.below(APPS.into()) as u8, node },
        Kind::Drain => Input::Drain { node, on: rng.below(2) == 0 },
        Kind::Kill => Input::Kill { node },
        Kind::Restart => Input::Restart { node },
        Kind::Pause => Input::Pause { node, on: rng.below(2) == 0 },
        Kind::Skew => Input::Skew { node, ms: (rng.below(60_000) as i32 - 30_000) as i16 },
        Kind::Partition => Input::Partition { at: 1 + node, one_way: rng.below(3) == 0 },
        Kind::Degrade => Input::Degrade {
            from: node,
            to: rng.below(nodes.into()) as u8,
            loss: rng.below(40) as u8,
            duplicate: rng.below(30) as u8,
            delay: rng.below(200) as u8,
        },
        Kind::Heal => Input::Heal,
        // A load below the true one, a load above every limit, and the true load.
        Kind::FalseLoad => Input::FalseLoad { node, load: [Some(0), Some(0), Some(200), None][rng.below(4)] },
    }
}

/// A random source that returns the given bytes and then zeros, so that any bytes make a trace.
struct Bytes<'a>(std::slice::Iter<'a, u8>);

impl Random for Bytes<'_> {
    fn next_u64(&mut self) -> u64 {
        // `below` and `fraction` use the highest bits, so the byte becomes the highest one.
        let high = self.0.next().copied().unwrap_or(0);
        u64::from(high) << 56
    }
}

/// Decodes a trace from arbitrary bytes. Each random choice consumes one byte or more. A trace has at most
/// 64 inputs.
pub fn decode(bytes: &[u8], nodes: u8) -> Trace {
    let mut source = Bytes(bytes.iter());
    let mut at = 3_000 * MS;
    let mut trace = vec![(at, Input::Create { app: 0, node: 0 })];
    at += 2_000 * MS;
    for machine in 0..3 {
        let node = machine % nodes.max(1);
        trace.push((at, Input::Deploy { machine, app: 0, node, soft: 1, room: 1, auto: Auto::Off }));
    }
    at += 1_000 * MS;
    while source.0.len() > 0 && trace.len() < 64 {
        at += (source.fraction() * 1_000.0 * MS as f64) as Micros;
        let kind = WEIGHTS[source.below(WEIGHTS.len())].0;
        trace.push((at, random_input(&mut source, kind, nodes)));
    }
    trace
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn trace_depends_only_on_the_seed_and_every_third_has_no_faults() {
        let trace = generate(&Seed::new(4), 4, 9, 300);
        assert_eq!(trace, generate(&Seed::new(4), 4, 9, 300));
        assert_ne!(trace, generate(&Seed::new(5), 5, 9, 300));
        assert!(trace.iter().any(|(_, input)| input.is_fault()));
        assert!(!generate(&Seed::new(6), 6, 9, 300).iter().any(|(_, input)| input.is_fault()));
        assert!(trace.is_sorted_by_key(|(at, _)| *at));
    }

    proptest! {
        #[test]
        fn any_bytes_decode_to_a_valid_trace(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let trace = decode(&bytes, 5);
            prop_assert!((4..=64).contains(&trace.len()));
            prop_assert!(trace.is_sorted_by_key(|(at, _)| *at));
        }
    }
}
