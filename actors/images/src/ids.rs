//! The user and group ids that images have on the server.
//!
//! Root in an image is the first id of its organization's range. A node that does not run as root has its subordinate
//! ids at the same numbers in its own user namespace.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::ops::Range;
use std::path::Path;
use std::sync::OnceLock;
use std::{fs, io};

use rustix::thread::{CapabilitySet, capabilities};
use skein_model::OrgId;

/// The ids of one image: 0 to 65,534, which is `nobody`.
pub const IDS_PER_RANGE: u32 = 65_535;
/// Above the ids that `useradd` and systemd give out, and below 2³¹, where some programs fail.
pub const ALL_IDS: Range<u32> = 0x7000_0000..0x7000_0000 + 4_000 * IDS_PER_RANGE;

/// The number of ranges that this process can use. It must have entered its user namespace.
pub fn range_count() -> u32 {
    static COUNT: OnceLock<u32> = OnceLock::new();
    *COUNT.get_or_init(|| {
        let needed = CapabilitySet::SETUID | CapabilitySet::SETGID | CapabilitySet::CHOWN;
        let in_map = |file| ranges_in(&fs::read_to_string(file).unwrap_or_default());
        match capabilities(None).is_ok_and(|sets| sets.effective.contains(needed)) {
            true => in_map("/proc/self/uid_map").min(in_map("/proc/self/gid_map")),
            false => 0,
        }
    })
}

/// The number of whole ranges in a map of `user_namespaces(7)`.
fn ranges_in(map: &str) -> u32 {
    let of_line = |line: &str| {
        let mut numbers = line.split_whitespace().map(str::parse::<u32>);
        let first = numbers.next()?.ok()?;
        let count = numbers.nth(1)?.ok()?;
        let end = first.saturating_add(count).min(ALL_IDS.end);
        (first <= ALL_IDS.start).then(|| end.saturating_sub(ALL_IDS.start) / IDS_PER_RANGE)
    };
    map.lines().filter_map(of_line).max().unwrap_or(0)
}

/// The first id of an organization's range. `file` records the order in which organizations came; beyond `count` of
/// them, ranges are shared. Blocks, and must not run twice at once.
pub(crate) fn first_id(file: &Path, org: OrgId, count: u32) -> io::Result<u32> {
    let mut numbers: BTreeMap<OrgId, u32> = match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeMap::new(),
        bytes => serde_json::from_slice(&bytes?)?,
    };
    let next = numbers.len() as u32;
    let number = *numbers.entry(org).or_insert(next);
    if number == next {
        let mut new = tempfile::NamedTempFile::new_in(file.parent().unwrap_or(file))?;
        new.write_all(&serde_json::to_vec(&numbers)?)?;
        new.as_file().sync_all()?;
        new.persist(file)?;
    }
    Ok(ALL_IDS.start + number % count.max(1) * IDS_PER_RANGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_has_only_whole_ranges() {
        assert_eq!(ranges_in("0 0 4294967295\n"), 4_000);
        assert_eq!(ranges_in("1000 1000 1\n65534 100000 1\n1879048192 100001 65535\n"), 1);
        assert_eq!(ranges_in("0 1000 1\n1 100000 65536\n1879048192 200000 65534\n"), 0);
    }

    #[test]
    fn organizations_keep_their_ranges_and_share_them_only_when_none_is_free() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ranges.json");
        let range = |number: u32| {
            let org = format!("{number:026}").parse().unwrap();
            (first_id(&file, org, 2).unwrap() - ALL_IDS.start) / IDS_PER_RANGE
        };
        assert_eq!([7, 3, 7, 9, 3].map(range), [0, 1, 0, 0, 1]);
    }
}
