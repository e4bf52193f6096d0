//! Links the development build at a fixed address. Tests and Machines start the program thousands of times, and
//! relocating its unoptimized code takes half of each start. Other builds keep their random addresses.

#[expect(clippy::disallowed_methods, reason = "Cargo describes the build in the environment")]
fn main() {
    let is = |name, value| std::env::var(name).is_ok_and(|found| found == value);
    if is("PROFILE", "debug") && is("OPT_LEVEL", "0") && is("CARGO_CFG_TARGET_ENV", "gnu") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
    println!("cargo::rerun-if-changed=build.rs");
}
