//! Tells the binary its commit, and whether it is optimized.

#![expect(clippy::disallowed_methods, reason = "Cargo describes the build in the environment")]

use std::env;
use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=SKEIN_COMMIT");
    let commit = env::var("SKEIN_COMMIT").ok().or_else(checked_out_commit).unwrap_or_default();
    println!("cargo::rustc-env=SKEIN_BUILD_COMMIT={}", commit.trim());
    println!(
        "cargo::rustc-env=SKEIN_BUILD_OPT_LEVEL={}",
        env::var("OPT_LEVEL").expect("Cargo sets OPT_LEVEL")
    );
}

fn checked_out_commit() -> Option<String> {
    // An unpacked archive may lie in another project's repository.
    if !Path::new(".git").exists() {
        return None;
    }
    for name in ["HEAD", "refs/heads"] {
        println!("cargo::rerun-if-changed={}", git(&["rev-parse", "--git-path", name])?);
    }
    git(&["rev-parse", "--short=8", "HEAD"])
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
