//! The README's first command and first transcript. The suite `explore` has the transcript of its search.

use std::fs;

use crate::support::cluster::COMMAND_TIMEOUT;
use crate::support::process::signal;
use crate::support::{Request, eventually};
use crate::transcript::{Terminal, block_after, exit_code, lines_match, transcript};

#[test]
fn first_command_serves_the_sample_app_and_the_transcript_after_it_is_true() {
    require!(root);
    let mut terminal = Terminal::open();
    let first = block_after("# Skein").next().unwrap();
    let arguments = first.strip_prefix("cargo run -- ").unwrap();

    let output = terminal.begin(&format!("sh -c 'echo $$; exec target/debug/skein {arguments}'"));

    let (pid, address) = eventually("the cluster is ready", COMMAND_TIMEOUT, || {
        let printed = fs::read_to_string(&output).unwrap_or_default();
        let port =
            printed.split_once("curl http://hello.localhost:").and_then(|(_, rest)| rest.split_once('/'));
        let address = port.map(|(port, _)| format!("127.0.0.1:{port}").parse().unwrap());
        let pid = printed.lines().next().and_then(|line| line.parse().ok());
        pid.zip(address).ok_or(printed)
    });
    let reply = Request::get(address, "/").header("host", "hello.localhost").expect_success();
    assert_eq!(reply.field("app"), "hello");
    signal(pid, "INT");
    assert_eq!(exit_code(&output), 130, "128 + SIGINT, as in a shell");

    assert_eq!(terminal.paste(&transcript("## Launch, break, see why")), 0);
}

#[test]
fn transcript_matches_only_what_it_shows() {
    let shown = ["…", "took … ms", "done"];
    assert!(lines_match(&shown, &["a", "b", "took   12 ms", "done"]));
    assert!(!lines_match(&shown, &["took 12 s", "done"]));
    assert!(!lines_match(&shown, &["took 12 ms", "an error", "done"]));
    assert!(!lines_match(&shown, &["took 12 ms", "done", "an error"]));
    assert!(!lines_match(&[], &["No such file"]));
}
