//! The transcript of the README's search.

use crate::support::run_alone;
use crate::transcript::{Terminal, transcript};

#[test]
fn explore_finds_the_lost_write_as_shown() {
    require!(root);
    require!("psql");
    // On a busy host, a run with one short fault makes too few writes to lose one, so the search does not shrink.
    run_alone();
    let mut terminal = Terminal::open();
    let set_path = transcript("## Launch, break, see why").remove(0);
    assert_eq!(terminal.enter(&set_path), 0);
    let mut entries = transcript("## Find lost writes");
    // A test installs nothing on the host. CI has these packages.
    let packages = entries.remove(0).command.strip_prefix("sudo apt install ").unwrap();
    for package in packages.split(' ') {
        assert!(include_str!("../../.ci/packages").lines().any(|line| line == package), "{package}");
    }

    assert_eq!(terminal.paste(&entries), 1);
}
