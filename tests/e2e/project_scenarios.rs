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
fn command_in_a_machine_shows_the_end_of_its_output_and_ends_with_its_process() {
    let environment = TestEnvironment::new();
    let scenario = r#"duration = '1s'
        [[check]]
        machine = 'hello'
        exec = "sh -c 'seq 150000 >&2; echo $((1 + 2)) failed; exit 1'"
        [[check]]
        machine = 'hello'
        exec = "sh -c 'echo $$ > pid; echo $((2 + 2)) begun; exec sleep 600'"
        within = '5s'
        [[check]]
        machine = 'hello'
        exec = "sh -c 'cat; pid=$(cat pid) && while kill -0 $pid; do sleep 0.1; done'"
        [[check]]
        machine = 'hello'
        exec = "sh -c 'while echo logs; do sleep 0.1; done &'""#;

    let result = run(&mut project(&environment, scenario), COMMAND_TIMEOUT);

    assert_eq!(result.status.code(), Some(1), "{result:#?}");
    for words in
        ["150000\n      3 failed", "gives it longer\n      4 begun", "✓ `sh -c 'cat;", "✓ `sh -c 'while echo"]
    {
        assert!(result.stdout.contains(words), "{words}: {result:#?}");
    }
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
    let scenario = "load = [{ rate = '5/s', expect = { served_from = ['iad'] } }]
        step = [{ name = 'add', at = '0s', run = 'node add --region fra' }]
        fault = [{ after = 'add', at = '0s', every = '3s', until = '6s', for = '2s', inject = 'duplicate iad fra 100%' }]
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

#[test]
fn app_that_does_not_become_ready_ends_the_run_with_its_last_answer() {
    for (probe, words) in [
        ("request = 'GET /status/503'", "from iad, it got 503"),
        ("request = 'GET /', answer_contains = 'primary'", "it got 200 without \"primary\""),
        ("machine = 'hello', exec = \"sh -c 'echo no leader; exit 2'\"", "exit code 2\n  no leader"),
        ("shell = 'sleep 600', timeout = '1s'", "killed after its `timeout` of 1.0 s"),
    ] {
        let environment = TestEnvironment::new();
        let scenario = format!(
            "ready = [{{ {probe}, within = '1s' }}]\nstep = [{{ at = '0s', shell = 'touch begun' }}]"
        );

        let result = run(&mut project(&environment, &scenario), COMMAND_TIMEOUT);

        assert_eq!(result.status.code(), Some(3), "{result:#?}");
        assert!(result.stderr.contains("not ready") && result.stderr.contains(words), "{result:#?}");
        assert!(!environment.path().join("project/begun").exists());
    }
}

#[test]
fn app_that_does_not_start_shows_its_output_during_the_wait_and_in_the_error() {
    const COMPLAINS: &str = r#""sh -c 'echo no $((6 * 7)); sleep 600'""#;
    let hanging_release_command =
        format!("[deploy]\nrelease_command = {COMPLAINS}\nrelease_command_timeout = '12s'");
    let failing_check = "[deploy]\nwait_timeout = '12s'\n[checks.alive]\ntype = 'tcp'\nport = 8080";
    for (verb, config, wait, error) in [
        ("explore", hanging_release_command.as_str(), "waiting for the deploy of db", "/errors/0"),
        ("run", failing_check, "waiting up to 12 s for Machine", "/not_run/0/error"),
    ] {
        let environment = TestEnvironment::new();
        project(&environment, "app = [{ config = 'db/fly.toml' }, { config = 'web.toml' }]");
        let config = format!("app = 'db'\n[processes]\napp = {COMPLAINS}\n{config}");
        fs::write(environment.path().join("project/db/fly.toml"), config).unwrap();
        let mut command = environment.command();
        command.current_dir(environment.path()).args(["chaos", verb, "project/test.toml", "--json"]);

        let result = run(&mut command, COMMAND_TIMEOUT);

        assert_eq!(result.status.code(), Some(3), "{result:#?}");
        let lines = result.stderr.lines().skip_while(|line| !line.contains(wait));
        let mut before_failure =
            lines.take_while(|line| !line.contains("last output") && !line.starts_with("error"));
        assert!(before_failure.any(|line| line.ends_with("no 42")), "{result:#?}");
        let json: serde_json::Value = serde_json::from_str(&result.stdout).unwrap();
        assert!(json.pointer(error).unwrap().as_str().unwrap().contains("no 42"), "{json}");
    }
}

/// A command stops London's node beyond the end of a fault, as a busy host would.
#[test]
fn slow_nodes_fail_only_a_run_with_the_sample_app_or_with_an_explicit_limit() {
    const OWN_APP: &str = "app = [{ config = 'db/fly.toml' }, { config = 'web.toml' }]";
    let scenario = "title = 'Slow nodes'
        cluster = { regions = ['iad', 'lhr'], latency = 'none', isolation = 'portable' }
        duration = '3s'
        load = [{ rate = '5/s', from = ['iad'] }]
        fault = [{ name = 'crash', at = '2s', inject = 'crash-actor iad-1 dns' }]
        [[step]]
        at = '0s'
        shell = '''
            node=$(grep -o 'pid[^,]*' $SKEIN_HOME/chaos/nodes/lhr-1/bound.json | tr -cd 0-9)
            kill -STOP $node; sleep 8; kill -CONT $node'''";
    for (keys, exit_code, words) in [
        (OWN_APP.to_owned(), 0, "✓ all nodes agree 60.0 s after healing: after "),
        (format!("{OWN_APP}\nexpect.agree_within = '3s'"), 1, "✗ all nodes agree 3.0 s after healing"),
        (String::new(), 1, "✗ all nodes agree 3.0 s after healing"),
    ] {
        let environment = TestEnvironment::new();
        let mut command = project(&environment, "");
        fs::write(environment.path().join("project/test.toml"), format!("{keys}\n{scenario}")).unwrap();

        let result = run(&mut command, COMMAND_TIMEOUT);

        assert_eq!(result.status.code(), Some(exit_code), "{keys}: {result:#?}");
        assert!(result.stdout.contains(words), "{keys}: {result:#?}");
    }
}
