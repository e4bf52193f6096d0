//! Parses the names of the private network.

use std::str;

use skein_model::id::MachineId;
use skein_model::region::RegionCode;

/// The part of a name that precedes the app's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AppQuery<'a> {
    /// `<app>`, `global.<app>`: all Machines of the app.
    All,
    Region(RegionCode),
    /// `<process group>.process.<app>`.
    Group(&'a [u8]),
    /// `<machine id>.vm.<app>`.
    Machine(MachineId),
    /// `top<n>.nearest.of.<app>`.
    Nearest(usize),
    /// `<value>.<key>.kv._metadata.<app>`. A value that contains dots takes up several labels.
    Metadata {
        key: &'a [u8],
        /// The labels of the metadata value.
        value: &'a [&'a [u8]],
    },
    /// `vms.<app>`; with `all`, `all.vms.<app>`, which includes stopped Machines.
    Machines {
        all: bool,
    },
    Regions {
        all: bool,
    },
    /// A name that has no records but has names below it.
    Branch,
}

impl<'a> AppQuery<'a> {
    /// Parses the labels that precede the app's name. Returns `None` when no form matches.
    pub(super) fn parse(labels: &'a [&'a [u8]]) -> Option<Self> {
        Some(match labels {
            [] | [b"global"] => Self::All,
            [b"vms"] => Self::Machines { all: false },
            [b"all", b"vms"] => Self::Machines { all: true },
            [b"regions"] => Self::Regions { all: false },
            [b"all", b"regions"] => Self::Regions { all: true },
            [b"vm" | b"process" | b"of" | b"_metadata"] | [b"nearest", b"of"] | [b"kv", b"_metadata"] => {
                Self::Branch
            }
            [_, b"kv", b"_metadata"] => Self::Branch,
            [value @ .., key, b"kv", b"_metadata"] => Self::Metadata { key, value },
            [id, b"vm"] => Self::Machine(str::from_utf8(id).ok()?.parse().ok()?),
            [group, b"process"] => Self::Group(group),
            [top, b"nearest", b"of"] => Self::Nearest(parse_count(top.strip_prefix(b"top")?)?),
            [region] => Self::Region(str::from_utf8(region).ok()?.parse().ok()?),
            _ => return None,
        })
    }
}

/// Parses a decimal number of at least 1 without leading zeros.
fn parse_count(digits: &[u8]) -> Option<usize> {
    let plain = digits.iter().all(u8::is_ascii_digit) && !digits.starts_with(b"0");
    if !plain {
        return None;
    }
    str::from_utf8(digits).ok()?.parse().ok()
}
