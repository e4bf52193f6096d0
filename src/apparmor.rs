//! The profile that lets this binary alone use user namespaces where AppArmor restricts them, as on Ubuntu 24.04.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

const RESTRICTION: &str = "/proc/sys/kernel/apparmor_restrict_unprivileged_userns";
const FILE: &str = "/etc/apparmor.d/skein";

pub(crate) fn restricts_user_namespaces() -> bool {
    std::fs::read(RESTRICTION).is_ok_and(|value| value.trim_ascii() == b"1")
}

/// The path is a pattern there, so all unusual bytes are written as numbers (`apparmor.d(5)`).
pub(crate) fn profile(program: &Path) -> String {
    let escaped = program.as_os_str().as_bytes().iter().map(|byte| match byte {
        b'/' | b'.' | b'-' | b'_' | b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' => char::from(*byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    });
    format!(
        "abi <abi/4.0>,\nprofile skein \"{}\" flags=(unconfined) {{\n  userns,\n}}\n",
        String::from_iter(escaped)
    )
}

pub(crate) fn instructions(profile: &str) -> String {
    format!(
        "AppArmor restricts user namespaces here. These commands lift that for this binary alone:\n\n\
         sudo tee {FILE} <<'END'\n{profile}END\nsudo apparmor_parser -r {FILE}\n\n\
         The risk: everybody who can run or replace this file gets user namespaces for any command, and with them reaches\n\
         more of the kernel. To undo it: sudo apparmor_parser -R {FILE} && sudo rm {FILE}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_stays_one_path() {
        let profile = profile(Path::new("/home/a b/**\"\n/skein"));
        assert!(
            profile.contains(r#"profile skein "/home/a\x20b/\x2a\x2a\x22\x0a/skein" flags"#),
            "{profile}"
        );
    }
}
