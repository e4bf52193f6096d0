//! Prints faults in the form in which [`crate::parse`] reads them.

use std::fmt;

use crate::fault::{ConnectionFault, Fault, LinkFault, MachineFault, NodeFault};
use crate::units::{Micros, Millis, Offset, Percent, Rate};

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kill { node } => write!(f, "kill {node}"),
            Self::Pause { node } => write!(f, "pause {node}"),
            Self::Restart { node } => write!(f, "restart {node}"),
            Self::Restore { node } => write!(f, "restore {node}"),
            Self::Clone { node } => write!(f, "clone {node}"),
            Self::CrashActor { node, actor } => write!(f, "crash-actor {node} {actor}"),
            Self::Drain { node } => write!(f, "drain {node}"),
            Self::Connections { from, to, one_way, effect } => {
                let kind = if *effect == ConnectionFault::Refuse { "refuse" } else { "reset" };
                write!(f, "{kind} {from} {to}{}", if *one_way { " --one-way" } else { "" })
            }
            Self::Link { from, to, one_way, effect } | Self::AppLink { from, to, one_way, effect } => {
                match *effect {
                    LinkFault::Partition => write!(f, "partition {from} {to}")?,
                    LinkFault::Latency { delay_us: 0, jitter_us } if jitter_us > 0 => {
                        write!(f, "jitter {from} {to} {}", Micros(jitter_us))?;
                    }
                    LinkFault::Latency { delay_us, jitter_us } => {
                        write!(f, "latency {from} {to} {}", Micros(delay_us))?;
                        if jitter_us > 0 {
                            write!(f, " --jitter {}", Micros(jitter_us))?;
                        }
                    }
                    LinkFault::Loss { share, burst } => {
                        write!(f, "loss {from} {to} {}", Percent(share))?;
                        if let Some(burst) = burst {
                            write!(f, " --burst {burst}")?;
                        }
                    }
                    LinkFault::Duplicate { share } => write!(f, "duplicate {from} {to} {}", Percent(share))?,
                    LinkFault::Reorder { share } => write!(f, "reorder {from} {to} {}", Percent(share))?,
                    LinkFault::Rate { bytes } => write!(f, "rate {from} {to} {}", Rate(bytes))?,
                }
                if *one_way { f.write_str(" --one-way") } else { Ok(()) }
            }
            Self::Machine { machine, place, effect } => {
                let kind = match effect {
                    MachineFault::Crash => "crash",
                    MachineFault::Hang => "hang",
                    MachineFault::Slow { .. } => "slow",
                    MachineFault::FailChecks => "fail-checks",
                };
                write!(f, "{kind} {machine}")?;
                if let Some(place) = place {
                    write!(f, " {place}")?;
                }
                if let MachineFault::Slow { share } = effect {
                    write!(f, " {}", Percent(*share))
                } else {
                    Ok(())
                }
            }
            Self::Inside { node, effect } => match *effect {
                NodeFault::Skew { ahead_ms } => write!(f, "skew {node} {}", Offset(ahead_ms)),
                NodeFault::DiskFull => write!(f, "disk {node} full"),
                NodeFault::DiskSlow { delay_ms } => write!(f, "disk {node} slow {}", Millis(delay_ms)),
                NodeFault::DnsDead => write!(f, "dns {node} dead"),
                NodeFault::DnsSlow { delay_ms } => write!(f, "dns {node} slow {}", Millis(delay_ms)),
                NodeFault::Stall => write!(f, "stall {node}"),
                NodeFault::Overload { share } => write!(f, "overload {node} {}", Percent(share)),
                NodeFault::Freeze => write!(f, "freeze {node}"),
                NodeFault::Age { days } => write!(f, "age {node} {days}d"),
                NodeFault::Poison => write!(f, "poison {node}"),
            },
            Self::Expire { host } => write!(f, "expire {host}"),
        }
    }
}
