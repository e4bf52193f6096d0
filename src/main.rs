//! The program `skein`. Its command line is here; the node, the API server and the sample app are crates of their own.

mod cli;

use std::process::ExitCode;

fn main() -> ExitCode {
    disable_huge_pages();
    cli::main()
}

/// Keeps the kernel from backing this process with transparent huge pages where the system's setting is "always".
///
/// A node's heap consists of small regions that together take a few megabytes. With huge pages, each region would take
/// at least 2 MiB. The allocator's feature `no_thp` covers systems whose setting is "madvise". Processes of Machines do
/// not inherit this: `skein machine-init` resets it.
fn disable_huge_pages() {
    // A sandbox may forbid the call. The process then works, but uses more memory.
    nix::sys::prctl::set_thp_disable(true).ok();
}
