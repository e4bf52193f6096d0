//! Measures whether this node has room for further Machines and volumes.

use std::io;

use folder_tree::Disk;
use skein_model::room::{DiskRoom, Room};

pub(crate) fn measure(disk: Disk) -> io::Result<Room> {
    room_of(disk, &std::fs::read_to_string("/proc/meminfo")?)
}

fn room_of(disk: Disk, meminfo: &str) -> io::Result<Room> {
    let megabytes = |key: &str| {
        let value = meminfo.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next());
        let value = value.ok_or_else(|| io::Error::other(format!("/proc/meminfo lacks {key}")))?;
        value.parse::<u64>().map(|kilobytes| kilobytes >> 10).map_err(io::Error::other)
    };
    let disk = if disk.has_room(0) {
        DiskRoom::Enough
    } else if disk.free >= disk.reserve() / 2 && disk.free_inodes >= disk.inode_reserve() / 2 {
        DiskRoom::Short
    } else {
        DiskRoom::Full
    };
    Ok(Room { disk, memory_mb: megabytes("MemTotal:")?, available_mb: megabytes("MemAvailable:")? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_disk_is_full_by_its_reserve_and_not_by_its_share() {
        let meminfo = "MemTotal:  4194304 kB\nMemFree:  1024 kB\nMemAvailable:  1048576 kB\n";
        let disk = |free_mb: u64| Disk { size: 2 << 40, free: free_mb << 20, inodes: 0, free_inodes: 0 };
        for (free_mb, expected) in [(2_000, DiskRoom::Enough), (800, DiskRoom::Short), (100, DiskRoom::Full)]
        {
            let room = room_of(disk(free_mb), meminfo).unwrap();
            assert_eq!(room, Room { disk: expected, memory_mb: 4_096, available_mb: 1_024 });
        }
        assert!(room_of(disk(0), "").is_err());
    }
}
