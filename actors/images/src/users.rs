//! Finds the user of a process in the `/etc/passwd` and `/etc/group` of its image.

use std::path::Path;

use folder_tree::Root;

use crate::error::ImageError;
use crate::ids::IDS_PER_RANGE;

pub(crate) const MAX_FILE_BYTES: u64 = 4 << 20;
pub(crate) const USER_FILES: [&str; 2] = ["/etc/passwd", "/etc/group"];
const MAX_GROUPS: usize = 256;

/// A user, with the ids that the image sees.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageUser {
    pub uid: u32,
    pub gid: u32,
    /// The supplementary groups.
    pub groups: Vec<u32>,
    pub home: String,
}

impl ImageUser {
    /// `spec` is `USER[:GROUP]`, by names or numbers; root if it is empty. Blocks.
    pub fn read(root: &Path, spec: &str) -> Result<Self, ImageError> {
        let root = Root::open(root)?;
        let text = |path: &str| {
            let bytes = root.read(Path::new(path), MAX_FILE_BYTES);
            let bytes = bytes
                .map_err(|error| ImageError::Invalid(format!("{path} of the image can't be read: {error}")));
            bytes.map(|bytes| String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned())
        };
        let [passwd, groups] = USER_FILES.map(text);
        Self::find(&passwd?, &groups?, spec).map_err(ImageError::Invalid)
    }

    fn find(passwd: &str, groups: &str, spec: &str) -> Result<Self, String> {
        let (user, group) = spec.trim().split_once(':').unwrap_or((spec.trim(), ""));
        let user = if user.is_empty() || user == "root" { "0" } else { user };
        let number = |text: &str| text.parse::<u32>().ok();
        let accounts = records(passwd);
        let groups = records(groups);
        let account =
            accounts.iter().find(|fields| fields[if number(user).is_some() { 2 } else { 0 }] == user);
        let uid = number(user).or_else(|| number(account?[2]));
        let uid = uid.ok_or_else(|| format!("the image has no user {user:.80?} in its /etc/passwd"))?;
        let (gid, groups) = if group.is_empty() {
            let is_member = |fields: &&Vec<&str>| {
                account.is_some_and(|account| fields[3].split(',').any(|name| name == account[0]))
            };
            let others = groups.iter().filter(is_member).filter_map(|fields| number(fields[2]));
            (account.and_then(|account| number(account[3])).unwrap_or(0), others.take(MAX_GROUPS).collect())
        } else {
            let gid = number(group).or_else(|| number(groups.iter().find(|fields| fields[0] == group)?[2]));
            (gid.ok_or_else(|| format!("the image has no group {group:.80?} in its /etc/group"))?, Vec::new())
        };
        if let Some(id) = [uid, gid].iter().chain(&groups).find(|id| **id >= IDS_PER_RANGE) {
            return Err(format!("the image's user has the id {id}; the highest id is {}", IDS_PER_RANGE - 1));
        }
        let home = account.and_then(|account| account.get(5)).filter(|home| !home.is_empty());
        Ok(Self { uid, gid, groups, home: (*home.unwrap_or(&"/")).to_owned() })
    }
}

/// The lines with at least four fields.
fn records(text: &str) -> Vec<Vec<&str>> {
    text.lines()
        .map(|line| line.trim().split(':').collect::<Vec<_>>())
        .filter(|fields| fields.len() >= 4)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_is_found_as_docker_finds_it() {
        let passwd = "root:x:0:0::/root:/bin/sh\r\n\nnode:x:1000:1001::/home/node:/bin/sh\n";
        let find = |spec| ImageUser::find(passwd, "ssl:x:102:other,node\nstaff:x:50:\n", spec);
        let user = |uid, gid, groups: &[u32], home: &str| {
            Ok(ImageUser { uid, gid, groups: groups.into(), home: home.into() })
        };
        assert_eq!(find(""), user(0, 0, &[], "/root"));
        assert_eq!(find("node"), user(1000, 1001, &[102], "/home/node"));
        assert_eq!(find("1000"), find("node"));
        assert_eq!(find("node:staff"), user(1000, 50, &[], "/home/node"));
        assert_eq!(find("7:8"), user(7, 8, &[], "/"));
        for (spec, words) in [
            ("rails", "no user \"rails\""),
            ("node:web", "no group \"web\""),
            ("70000", "highest id is 65534"),
        ] {
            assert!(find(spec).unwrap_err().contains(words), "{spec}");
        }
    }
}
