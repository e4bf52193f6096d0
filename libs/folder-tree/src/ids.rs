//! Moves the user and group ids of a copy to another range.

use std::ops::Range;

use crate::metadata::Properties;

/// The tags of the entries of an access control list that name a user or a group (`linux/posix_acl.h`).
const NAMED_ENTRIES: [u8; 2] = [0x02, 0x08];

/// Each id in `all`, which consists of ranges as long as `to`, gets the same place in `to`. The default changes none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct IdShift {
    pub all: Range<u32>,
    pub to: Range<u32>,
}

impl IdShift {
    fn id(&self, id: u32) -> u32 {
        if !self.all.contains(&id) || self.to.is_empty() {
            return id;
        }
        self.to.start + (id - self.all.start) % (self.to.end - self.to.start)
    }

    fn shift_last_id(&self, record: &mut [u8]) {
        if let Some(id) = record.last_chunk_mut() {
            *id = self.id(u32::from_le_bytes(*id)).to_le_bytes();
        }
    }

    pub(crate) fn apply(&self, mut properties: Properties) -> Properties {
        properties.uid = self.id(properties.uid);
        properties.gid = self.id(properties.gid);
        for (name, value) in &mut properties.attributes {
            if name.starts_with(b"system.posix_acl_") {
                let entries = value.rchunks_exact_mut(8).filter(|entry| NAMED_ENTRIES.contains(&entry[0]));
                entries.for_each(|entry| self.shift_last_id(entry));
            } else if name == b"security.capability" && value.len() == 24 {
                // Version 3 ends with the root of the user namespace in which it applies.
                self.shift_last_id(value);
            }
        }
        properties
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_access_lists_and_capabilities_keep_their_place_in_the_range() {
        let with_id = |id: u8| Properties {
            uid: id.into(),
            gid: 7,
            attributes: vec![
                (
                    b"system.posix_acl_access".into(),
                    vec![2, 0, 0, 0, 2, 0, 7, 0, id, 0, 0, 0, 1, 0, 7, 0, 113, 0, 0, 0],
                ),
                (b"security.capability".into(), [&[0; 20][..], &[id, 0, 0, 0]].concat()),
                (b"user.number".into(), vec![113, 0, 0, 0]),
            ],
            ..Properties::default()
        };
        assert_eq!(IdShift { all: 100..200, to: 150..160 }.apply(with_id(113)), with_id(153));
    }
}
