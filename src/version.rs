//! `skein version`, and what `build.rs` has recorded about this binary.

use skein_images::manifest::own_architecture;
use skein_model::build::Build;
use skein_model::facts::NEWEST_LEVEL;

use crate::ctx::Ctx;
use crate::out;

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Empty if the build did not know it.
const COMMIT: &str = env!("SKEIN_BUILD_COMMIT");
/// A string in the binary's file whose last character is the level of optimization. It can be read without running the
/// binary, which may be for another processor.
static OPT_LEVEL_MARK: &str = concat!("skein-opt-level=", env!("SKEIN_BUILD_OPT_LEVEL"));

pub(crate) fn build() -> Build {
    Build {
        version: Some(VERSION.to_owned()),
        format_level: Some(NEWEST_LEVEL),
        commit: (!COMMIT.is_empty()).then(|| COMMIT.to_owned()),
        architecture: Some(own_architecture().to_owned()),
    }
}

/// Whether the file of a binary says that it was built without optimization.
pub(crate) fn is_unoptimized(program: &[u8]) -> bool {
    // The optimizer must keep the whole text in this binary, and make no copy of a part.
    let mark = std::hint::black_box(OPT_LEVEL_MARK).as_bytes();
    let label = &mark[..mark.len() - 1];
    memchr::memmem::find(program, label).is_some_and(|at| program.get(at + label.len()) == Some(&b'0'))
}

pub(crate) fn run(ctx: &Ctx) -> anyhow::Result<()> {
    let architecture = own_architecture();
    let commit = build().commit;
    if ctx.json {
        return out::json(&serde_json::json!({
            "name": "skein", "version": VERSION, "architecture": architecture,
            "format_level": NEWEST_LEVEL, "commit": commit,
        }));
    }
    out::data(&describe())
}

fn describe() -> String {
    let architecture = own_architecture();
    let commit = build().commit.map(|commit| format!(", commit {commit}")).unwrap_or_default();
    format!("skein {VERSION} linux/{architecture} (format level {NEWEST_LEVEL}{commit})")
}

/// Reads the format level from the output of another binary's `skein version`.
pub(crate) fn format_level_in(line: &str) -> Option<u32> {
    let (_, rest) = line.split_once(" (format level ")?;
    rest.split([',', ')']).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_level_is_read_from_the_version_line() {
        assert_eq!(format_level_in(&describe()), Some(NEWEST_LEVEL));
        assert_eq!(format_level_in("skein 0.5.0 linux/aarch64 (format level 5, commit fb6fffcb)"), Some(5));
        assert_eq!(format_level_in("skein 0.4.0 linux/x86_64 (format level 4)"), Some(4));
        assert_eq!(format_level_in("skein 0.1.0 linux/x86_64"), None);
    }

    #[test]
    fn only_the_level_0_counts_as_unoptimized() {
        let label = &OPT_LEVEL_MARK[..OPT_LEVEL_MARK.len() - 1];
        let found = ["0", "3", "s", ""].map(|level| is_unoptimized(format!("ELF{label}{level}").as_bytes()));
        assert_eq!(found, [true, false, false, false]);
        assert!(!is_unoptimized(b"ELF"));
    }
}
