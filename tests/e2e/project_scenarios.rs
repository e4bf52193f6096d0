//! Scenarios with the user's own files and commands.

use std::fs;
use std::process::Command;

use crate::support::cluster::{COMMAND_TIMEOUT, TestEnvironment, allow_all_users};
use crate::support::process::{ChildGuard, alive, run, signal};
use crate::support::{TIMEOUT, eventually, run_with_load};

const HEAD: &str = "title = 'A test'\ncluster = { regions = ['iad'], isolation = 'portable' }\n";
/// Leaves a process behind that has another session and no variables, and hangs.
const HANGING: &str =
    "shell = 'setsid env -i sleep 600 & echo $! > child; echo begun; trap \"\" TERM; sleep 600'";

/// Writes a project into a directory, and returns the command that runs its scenario from another one.
fn project(environment: &TestEnvironment, scenario: &str) -> Command {
    let directory = environment.path().join("project");
    fs::create_dir_all(directory.join("db")).unwrap();
    allow_all_users(&directory);
    for (name, text) in [
        ("db/fly.toml", "app = 'db'\n[processes]\napp = 'sleep 600'"),
        ("db/seed.sql", "the seed\n"),
        ("db.env", "PASSWORD=swordfish"),
        ("web.toml", "app = 'web'\n[build]\nimage = 'skein/hello'\n[http_service]\ninternal_port = 8080"),
        ("test.toml", &format!("{HEAD}{scenario}")),
    ] {
        fs::write(directory.join(name), text).unwrap();
    }
    let mut command = environment.command();
    command.current_dir(environment.path()).args(["chaos", "run", "project/test.toml"]);
    command
}

fn left_behind(environment: &TestEnvironment) -> u32 {
    eventually("the command has begun", TIMEOUT * 2, || {
        fs::read_to_string(environment.path().join("project/child")).unwrap_or_default().trim().parse()
    })
}

#[test]
fn project_of_the_file_or_the_command_line_runs_with_its_commands() {
    require!("curl");
    let commands = r#"
        [[load]]
        shell = 'curl -fsS $SKEIN_URL/ && ls db.env'
        [[step]]
        at = '0s'
        run = 'deploy db'
        [[check]]
        machine = 'db@iad'
        exec = "sh -c 'cat seed.sql; echo $PASSWORD'""#;
    let apps = "[[app]]\nconfig = 'db/fly.toml'\nsecrets = 'db.env'\n[[app]]\nconfig = 'web.toml'";
    let options = ["-c", "project/db/fly.toml", "-c", "project/web.toml", "--secrets", "db=project/db.env"];
    for (apps, options) in [(apps, &[][..]), ("", &options)] {
        let environment = TestEnvironment::new();
        let mut command = project(&environment, &format!("duration = '1s'\n{apps}{commands}"));
        let output =
            run(command.args(options).args(["--report", "report.html"]), COMMAND_TIMEOUT).expect_success();
        let page = fs::read_to_string(environment.path().join("report.html")).unwrap();
        assert!(output.contains(r#""app":"web""#), "{output}");
        for words in ["the seed", "swordfish", "writes: not checked"] {
            assert!(output.contains(words) && page.contains(words), "{words}: {output}");
        }
    }
}

#[test]
fn failing_and_hanging_commands_fail_the_run_and_leave_no_process() {
    let environment = TestEnvironment::new();
    let scenario = format!(
        "duration = '1s'\n[[load]]\n{HANGING}\n[[check]]\nshell = 'echo $((1 + 1)) failing >&2; exit 7'\n\
         [[check]]\nmachine = 'hello'\nexec = 'sleep 600'\nwithin = '1s'"
    );
    let result = run(&mut project(&environment, &scenario), COMMAND_TIMEOUT);
    assert_eq!(result.status.code(), Some(1), "{result:#?}");
    for words in
        ["gives it longer\n      begun", "exit code 7\n      2 failing", "within 1.0 s: it had not ended"]
    {
        assert!(result.stdout.contains(words), "{words}: {result:#?}");
    }
    assert!(!alive(left_behind(&environment)));
}

#[test]
fn command_ends_when_its_run_is_interrupted_or_killed() {
    for name in ["INT", "KILL"] {
        let environment = TestEnvironment::new();
        let running =
            ChildGuard::start(&mut project(&environment, &format!("duration = '5m'\n[[load]]\n{HANGING}")));
        let child = left_behind(&environment);
        signal(running.pid(), name);
        eventually("the child has ended", TIMEOUT, || if alive(child) { Err(name) } else { Ok(()) });
    }
}

#[test]
fn scenario_adds_breaks_and_removes_a_node() {
    run_with_load();
    let environment = TestEnvironment::new();
    // A fault does not wait for a step, so its time is the deadline of `node add`.
    let scenario = "duration = '36s'
        load = [{ rate = '5/s', expect = { served_from = ['iad'] } }]
        step = [{ at = '0s', run = 'node add --region fra' }]
        fault = [{ at = '30s', every = '3s', for = '2s', inject = 'duplicate iad fra 100%' }]
        check = [{ run = 'node drain fra-1' }, { run = 'node remove fra-1 --yes' }]
        expect = { agree_within = '20s' }";
    let output = run(&mut project(&environment, scenario), COMMAND_TIMEOUT).expect_success();
    assert_eq!(output.matches("✓ duplicate iad fra").count(), 2, "{output}");
    assert!(output.contains(" × iad"), "{output}");
}

#[test]
fn unknown_app_missing_file_or_impossible_fault_is_refused_before_anything_starts() {
    let environment = TestEnvironment::new();
    let fault = |text: &str| {
        format!("[[app]]\nconfig = 'web.toml'\n[[fault]]\nat = '1s'\nfor = '1s'\ninject = '{text}'")
    };
    for (scenario, place, words) in [
        ("[[app]]\nconfig = 'api/fly.toml'", "test.toml:4:", "no file"),
        ("[[app]]\nconfig = 'web.toml'\nsecrets = ['web.env']", "test.toml:5:", "web.env"),
        ("[[step]]\nat = '1s'\nrun = 'deploy -c new.toml'", "test.toml:5:", "new.toml"),
        ("[[check]]\nmachine = 'db'\nexec = 'true'", "test.toml:3:", "no app \"db\""),
        (&fault("partition web db"), "test.toml:5:", "no app \"db\""),
        (&fault("hang wbe"), "test.toml:5:", "no app \"wbe\", only web"),
        (&fault("partition web outside"), "`partition web outside`", "netns"),
    ] {
        let result = run(&mut project(&environment, scenario), COMMAND_TIMEOUT);
        assert_eq!(result.status.code(), Some(3), "{result:#?}");
        assert!(result.stderr.contains(place) && result.stderr.contains(words), "{result:#?}");
        assert!(!environment.path().join("state").exists(), "nothing was started");
    }
}
