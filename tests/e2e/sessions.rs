//! Commands and files over `skein ssh`, and commands of `skein machines`.

use serde_json::json;

use crate::images::App;
use crate::support::images::Layer;
use crate::support::{TIMEOUT, eventually};

/// A running app, with a file `dump` of all byte values in its directory. The file is longer than any buffer on its way.
fn app_with_dump(name: &'static str, layer: Layer) -> App {
    let mut app = App::new(name);
    app.layout.add("1", json!({"Cmd": ["/bin/sleep", "600"]}), &[&layer.bytes()]);
    app.write("fly.toml", format!("app = {name:?}\nprimary_region = \"lhr\""));
    app.deploy("1").expect_success();
    app.write(
        "dump",
        Vec::from_iter((0..5_000_000_u32).map(|index| (index.wrapping_mul(2_654_435_761) >> 24) as u8)),
    );
    app
}

#[test]
fn command_passes_any_bytes_and_keeps_its_errors_apart() {
    require!(root);
    require!("busybox");
    let app = app_with_dump("dumped", Layer::busybox());
    app.sh("skein ssh console -C 'sh -c \"cat > /dump\"' < dump; skein ssh console -C 'cat /dump' > back; cmp dump back")
        .expect_success();
    app.sh("skein ssh console -C cat < dump | cmp dump").expect_success();

    let failed = app.sh("skein ssh console -q -C 'sh -c \"echo out; echo err >&2; exit 7\"'");
    assert_eq!((failed.status.code(), &*failed.stdout, &*failed.stderr), (Some(7), "out\n", "err\n"));
    assert_eq!(app.sh("echo 'echo $((6 * 7))' | skein ssh console").expect_success(), "42\n");
    assert_eq!(app.sh("skein ssh console -C tty").stdout, "not a tty\n");
    assert!(app.sh("skein ssh console --pty -C tty").expect_success().starts_with("/dev/pts/"));

    assert_eq!(app.sh("skein ssh console -u web -g app -C 'id -un'").expect_success(), "web\n");
    for (options, message) in [("-u stranger", "stranger"), ("-g worker", "worker")] {
        let error = app.sh(&format!("skein ssh console {options} -C true")).refused();
        assert!(error.contains(message), "{error}");
    }

    assert_eq!(app.sh("skein ssh console -C yes | head -n 1").status.code(), Some(141));
    eventually("the command ends with its reader", TIMEOUT, || {
        let found = app.sh("skein ssh console -C 'pidof yes'");
        if found.status.code() == Some(1) { Ok(()) } else { Err(found) }
    });
}

#[test]
fn files_are_copied_without_programs_in_the_image() {
    require!(root);
    require!("busybox");
    let busybox = std::fs::read(crate::support::process::program("busybox").unwrap()).unwrap();
    let app = app_with_dump("bare", Layer::new().directory("bin").program("bin/sleep", busybox));
    app.sh("skein ssh sftp put dump '/a b'; skein ssh sftp get '/a b' back; cmp dump back").expect_success();
    for (line, message) in
        [("put dump '/a b'", "exists"), ("get /missing lost", "/missing"), ("get /bin lost", "/bin")]
    {
        let error = app.sh(&format!("skein ssh sftp {line}")).refused();
        assert!(error.contains(message), "{line}: {error}");
    }
    assert!(!app.directory.join("lost").exists());
}

#[test]
fn machine_commands_of_flyctl_run_a_line_and_a_job() {
    require!(root);
    require!("busybox");
    let mut app = App::new("jobs");
    app.add_site("1");
    app.deploy("1").expect_success();
    assert_eq!(app.skein(&["machine", "exec", &app.machine(), "echo 'a  b'"]).expect_success(), "a  b\n");
    app.skein(&["machine", "run", &app.layout.name("1"), "--rm", "--", "echo", "the job ran"])
        .expect_success();
    app.expect_log("the job ran");
    eventually("the job's Machine is removed", TIMEOUT, || {
        let machines = app.cluster.machines("jobs");
        if machines.len() == 1 { Ok(()) } else { Err(machines) }
    });

    let token = app.skein(&["tokens", "create", "deploy", "-c", "fly.toml"]).expect_success();
    let status = |method, path| app.cluster.api(method, path).with_token(token.trim()).reply().status;
    assert_eq!((status("GET", "/v1/apps/jobs/machines"), status("GET", "/skein/v1/join_tokens")), (200, 403));
}
