use std::time::Duration;

use super::*;

/// The smallest cluster and load, for tests of the other parts.
const BEGIN: &str = "title = \"A test\"\ncluster = { regions = [\"iad:2\", \"lhr\"] }\n";

/// Returns the first mistake in a scenario as it is printed, without its severity.
fn mistake(rest: &str) -> String {
    let diagnostics = parse(&format!("{BEGIN}{rest}")).unwrap_err();
    diagnostics[0].to_string().replace("error: ", "")
}

#[test]
fn shortest_scenario_has_steady_load_from_all_regions() {
    let scenario = parse("title = \"Nothing happens\"\n").unwrap();
    let names: Vec<&str> = scenario.cluster.nodes.iter().map(|node| node.name.as_str()).collect();
    assert_eq!(names, ["iad-1", "lhr-1", "nrt-1"]);
    assert_eq!((scenario.loads.len(), scenario.loads[0].from.len()), (1, 3));
    assert_eq!((scenario.loads[0].app.as_str(), scenario.duration), ("hello", Duration::from_secs(10)));
    assert_eq!(scenario.expect.agree_within, Duration::from_secs(3));
}

#[test]
fn example_of_the_documentation_is_read_completely() {
    let scenario = parse(builtin("region-cut-off").unwrap().text).unwrap();
    let load = &scenario.loads[0];
    assert_eq!((load.rate, load.method.as_str(), load.path.as_str()), (100.0, "GET", "/"));
    let fault = &scenario.faults[0];
    assert_eq!((fault.at, fault.lasts), (Duration::from_secs(5), Some(Duration::from_secs(10))));
    assert_eq!(fault.fault.to_string(), "partition iad everyone");
    assert_eq!(scenario.duration, Duration::from_secs(20), "the load goes on for 5 s after the last fault");
    assert_eq!(scenario.expect.failed_requests, Some(0));
    assert_eq!(scenario.expect.recovered_within, Some(Duration::from_secs(2)));
}

#[test]
fn count_or_call_that_can_not_be_checked_is_refused() {
    let shop = "[[app]]\nname = 'shop'\n[[load]]\nrate = '1/s'\n";
    for (rest, words) in [
        ("[[expect.count]]\nmetric = 'a'\n", "`at_least` above 0"),
        ("[[expect.count]]\nat_most = 1\n", "either `metric` or `log`"),
        ("[[expect.count]]\nlog = 'a'\nat_least = 2\nat_most = 1\n", "is below `at_least`"),
        ("[expect.count]\nlog = 'a'\n", "write [[expect.count]]"),
        (&format!("{shop}calls = 'shop'\n"), "an app and a region"),
        (&format!("{shop}calls = 'db lhr'\n"), "describe db in an [[app]]"),
        (&format!("{shop}calls = 'shop lhr'\npath = '/a'\n"), "leave them out"),
        (&format!("{shop}statuses = [99]\n"), "200 to 599"),
    ] {
        let mistake = mistake(rest);
        assert!(mistake.contains(words), "{rest}: {mistake}");
    }
}

#[test]
fn unknown_name_is_reported_with_its_line_and_the_nearest_one() {
    for (rest, position, words) in [
        ("[[load]]\nrat = \"1/s\"\nrate = \"1/s\"\n", "4:1", "did you mean \"rate\""),
        ("[expekt]\n", "3:2", "did you mean \"expect\""),
        ("[[load]]\nrate = \"1/s\"\nfrom = [\"lhx\"]\n", "5:8", "lhr"),
        ("[[fault]]\nat = \"1s\"\nfor = \"1s\"\ninject = \"explode iad-1\"\n", "6:10", "kill NODE"),
        ("[[fault]]\nat = \"1s\"\nfor = \"1s\"\ninject = \"kill iad-3\"\n", "3:1", "iad-1, iad-2, lhr-1"),
        (
            "[[fault]]\nat = \"1s\"\nfor = \"1s\"\ninject = \"partition syd\"\n",
            "3:1",
            "neither a node nor a region",
        ),
        ("[[load]]\nrate = \"1/s\"\nfrom = [\"nrt\"]\n", "3:1", "nrt is not a region of this cluster"),
        ("[[app]]\nname = \"shop\"\nregions = [\"nrt\"]\n", "5:11", "nrt is not a region of this cluster"),
        ("[expect]\nerror_codes = [\"PR1\"]\n", "4:15", "PR01"),
        ("[expect]\nserved_from = [\"nrt\"]\n", "3:1", "nrt is not a region of this cluster"),
    ] {
        let mistake = mistake(rest);
        assert!(mistake.starts_with(position) && mistake.contains(words), "{rest}: {mistake}");
    }
}

#[test]
fn place_has_a_group_a_number_a_port_or_a_host() {
    let fault = |inject: &str| format!("[[fault]]\nat = \"1s\"\nfor = \"1s\"\ninject = \"{inject}\"\n");
    for inject in ["crash hello@2", "partition hello/app@1:80 outside:443,api.example.com,[2001:db8::1]:443"]
    {
        assert!(parse(&format!("{BEGIN}{}", fault(inject))).is_ok(), "{inject}");
    }
    for (inject, position, words) in [
        ("partition hello hello:http", "6:10", "1 to 65535"),
        ("partition hello stripe:443", "3:1", "`outside`, or a host"),
        ("hang helo/app", "3:1", "did you mean \"hello\""),
    ] {
        let mistake = mistake(&fault(inject));
        assert!(mistake.starts_with(position) && mistake.contains(words), "{inject}: {mistake}");
    }
}

#[test]
fn wrong_value_is_reported_with_an_example() {
    for (rest, words) in [
        ("[[load]]\nrate = 100\n", "string in quotes"),
        ("[[load]]\nrate = \"fast\"\n", "100/s"),
        ("[[load]]\nrate = \"99999/s\"\n", "10000/s"),
        ("[[load]]\nrate = \"1/s\"\npath = \"cart\"\n", "/cart?id=1"),
        ("[[load]]\nrate = \"1/s\"\nfrom = []\n", "names no region"),
        ("[[load]]\n", "load[0].rate: is missing"),
        ("[[fault]]\nat = \"soon\"\nfor = \"1s\"\ninject = \"kill iad-1\"\n", "1.5s"),
        ("[[step]]\nat = \"1s\"\nrun = \"machines stop\"\n", "machines stop APP"),
        ("[[step]]\nat = \"1s\"\nrun = \"skein node restart iad-1\"\n", "after the word skein"),
        ("load = 3\n", "[[load]]"),
        ("expect = 3\n", "[expect]"),
        ("[[load]\n", "TOML"),
    ] {
        let mistake = mistake(rest);
        assert!(mistake.contains(words), "{rest}: {mistake}");
    }
    assert!(parse("").unwrap_err()[0].to_string().contains("title"), "a title is required");
}

#[test]
fn repeated_requests_are_counted_only_where_the_app_can_tell_them() {
    let load = |app: &str, method: &str| {
        format!("[[load]]\napp = \"{app}\"\nrate = \"1/s\"\nmethod = \"{method}\"\n")
    };
    let post = load("shop", "POST");
    let put = load("shop", "PUT");
    let expect = "[expect]\nrepeated_requests = 0\n";
    let mixed = mistake(&format!("{post}{put}{expect}"));
    assert!(mixed.starts_with("7:1") && mixed.contains("move this [[load]]"), "{mixed}");
    let only_reads = mistake(expect);
    assert!(only_reads.contains("add a [[load]] with method = \"POST\""), "{only_reads}");
    for valid in [format!("{post}{expect}"), format!("{post}{}{expect}", load("blog", "PUT")), post + &put] {
        assert!(parse(&format!("{BEGIN}{valid}")).is_ok(), "{valid}");
    }
}

#[test]
fn impossible_time_is_refused() {
    let fault = |at: &str, lasts: &str, inject: &str| {
        format!("[[fault]]\nat = \"{at}\"\n{lasts}inject = \"{inject}\"\n")
    };
    let late = format!("duration = \"10s\"\n{}", fault("8s", "for = \"5s\"\n", "kill iad-1"));
    assert!(mistake(&late).contains("over at 13 s, after the end of the scenario at 10 s"));
    assert!(mistake(&fault("1s", "", "kill iad-1")).contains("how long the fault lasts"));
    assert!(mistake(&fault("1s", "for = \"5s\"\n", "restart iad-1")).contains("no effect"));
    assert!(mistake("[[load]]\nrate = \"1/s\"\nstart = \"20s\"\n").contains("after its end"));
    assert!(
        mistake("duration = \"5s\"\n[[load]]\nrate = \"1/s\"\nend = \"20s\"\n").contains("after the end")
    );
    assert!(mistake("duration = \"0s\"\n").contains("1ms or more"));
}

#[test]
fn faults_of_one_process_exclude_each_other_at_the_same_time() {
    let two = |first: &str, second: &str, at: u32| {
        let fault = |at, inject| format!("[[fault]]\nat = \"{at}s\"\nfor = \"5s\"\ninject = \"{inject}\"\n");
        parse(&format!("{BEGIN}{}{}", fault(1, first), fault(at, second)))
    };
    for (first, second) in
        [("kill iad-1", "kill iad-1"), ("kill iad-1", "pause iad-1"), ("partition iad", "partition iad")]
    {
        let diagnostics = two(first, second, 3).unwrap_err();
        assert!(diagnostics[0].message.contains("lasts until 6 s"), "{diagnostics:?}");
        assert!(two(first, second, 7).is_ok(), "one after the other");
    }
    assert!(two("kill iad-1", "kill iad-2", 3).is_ok());
    assert!(two("kill iad-1", "partition iad", 3).is_ok());
}

#[test]
fn cluster_fits_if_it_has_all_needed_nodes() {
    let scenario = parse(BEGIN).unwrap();
    let nodes = |list| skein_testbed::by_regions(list, &skein_model::region::Regions::default()).unwrap();
    assert_eq!(fits(&scenario, &nodes("iad:3,lhr,nrt")), Ok(()));
    let error = fits(&scenario, &nodes("iad,lhr")).unwrap_err().to_string();
    assert!(error.contains("needs iad-1, iad-2, lhr-1") && error.contains("has iad-1, lhr-1"), "{error}");
}

#[test]
fn own_app_takes_the_place_of_the_sample_app() {
    let step = "[[step]]\nat = \"1s\"\nrun = \"machines stop hello lhr\"\n";
    let scenario = parse(&format!("{BEGIN}{step}")).unwrap().with_app(&"shop".parse().unwrap());
    assert_eq!(scenario.loads[0].app.as_str(), "shop");
    assert!(matches!(&scenario.steps[0].command, Command::Machines { app, .. } if app.as_str() == "shop"));
}

#[test]
fn own_app_takes_the_place_of_the_sample_app_in_faults_and_commands() {
    let replaced = |rest: &str| parse(&format!("{BEGIN}{rest}")).unwrap().with_app(&"shop".parse().unwrap());
    for (inject, expected) in [
        ("fail-checks hello lhr", "fail-checks shop lhr"),
        ("crash hello/app@2", "crash shop/app 2"),
        ("partition hello/app@lhr:8080 hello:80", "partition shop/app@lhr:8080 shop:80"),
        ("partition hello hello.example.com:443", "partition shop hello.example.com:443"),
        ("expire hello.localhost", "expire shop.localhost"),
        ("expire hello.example.com", "expire hello.example.com"),
    ] {
        let fault = format!("[[fault]]\nat = \"1s\"\nfor = \"1s\"\ninject = \"{inject}\"\n");
        assert_eq!(replaced(&fault).faults[0].fault.to_string(), expected);
    }
    for (run, expected) in [
        ("secrets set GREETING=hello -a hello", "secrets set GREETING=hello -a shop"),
        ("secrets unset GREETING --app=hello", "secrets unset GREETING --app=shop"),
        ("deploy -a hello --image hello:2", "deploy -a shop --image hello:2"),
        ("dig vms.hello.internal TXT", "dig vms.shop.internal TXT"),
        ("deploy -a hello -- ./serve hello", "deploy -a shop -- ./serve hello"),
    ] {
        let step = format!("[[step]]\nat = \"1s\"\nrun = \"{run}\"\n");
        assert_eq!(replaced(&step).steps[0].command.to_string(), expected);
    }
}

#[test]
fn own_app_takes_the_place_of_the_sample_app_in_all_built_in_scenarios() {
    for Builtin { file, text, .. } in builtins() {
        let mut scenario = parse(text).unwrap().with_app(&"shop".parse().unwrap());
        // Described apps and commands can name the image `skein/hello`.
        scenario.apps.clear();
        let scenario = format!("{scenario:?}").replace("skein/hello", "");
        assert!(!scenario.contains(SAMPLE_APP), "{file}: {scenario}");
    }
}

#[test]
fn command_can_be_repeated_and_has_to_succeed_unless_the_scenario_says_otherwise() {
    let step = |rest: &str| {
        let step = format!("[[step]]\nat = \"1s\"\n{rest}");
        parse(&format!("{BEGIN}{step}")).map(|scenario| scenario.steps[0].clone())
    };
    let deploy = step("run = \"deploy hello\"\n").unwrap();
    assert_eq!(deploy.command, Command::Deploy { app: "hello".parse().unwrap() });
    assert_eq!((deploy.times, deploy.fails_with), (1, None));
    let repeated = step("run = \"apps create a{n}\"\ntimes = 3\nfails_with = \"exists\"\n").unwrap();
    assert_eq!((repeated.times, repeated.fails_with.as_deref()), (3, Some("exists")));
    for wrong in ["run = \"deploy hello lhr\"\n", "run = \"deploy Hello!\"\n"] {
        let message = step(wrong).unwrap_err()[0].message.clone();
        assert!(message.contains("deploy APP"), "{message}");
    }
}

#[test]
fn described_app_gets_a_valid_configuration() {
    let app = "[[app]]\nname = \"shop\"\nsoft_limit = 8\nhard_limit = 10\nautostop = \"stop\"\n";
    let scenario = parse(&format!("{BEGIN}{app}")).unwrap();
    assert_eq!(scenario.loads[0].app.as_str(), "shop", "the only app gets the load");
    let loaded = fly_toml::load(&scenario.apps[0].config, fly_toml::Format::Toml);
    assert!(loaded.diagnostics.is_empty(), "{:?}", loaded.diagnostics);
    let both = "[[app]]\nname = \"shop\"\nsoft_limit = 8\nconfig = \"[http_service]\"\n";
    assert!(mistake(both).contains("limits"));
}

#[test]
fn second_app_with_the_same_name_is_refused() {
    let app = "[[app]]\nname = \"shop\"\n";
    let load = "[[load]]\napp = \"shop\"\nrate = \"1/s\"\n";
    assert!(mistake(&format!("{app}{app}{load}")).contains("another [[app]] has the name shop"));
}

#[test]
fn any_text_is_parsed_without_a_panic() {
    for text in ["title = 1", "[[[", "title = \"a\"\n[load]\n", "\u{0}", "title = \"ä\"\n\n[[fault]]\nx = ö"]
    {
        assert!(parse(text).is_err(), "{text}");
    }
}

#[test]
fn built_in_scenario_can_name_no_file_and_no_command_on_the_host() {
    for rest in [
        "[[load]]\nshell = 'true'",
        "[[check]]\nshell = 'true'",
        "[[step]]\nat = '1s'\nrun = 'deploy --config=fly.toml'",
        "[[app]]\nconfig = 'fly.toml'",
        "[[app]]\nname = 'a'\nsecrets = '.env'",
    ] {
        assert!(mistake(rest).contains("a built-in scenario names no file"), "{rest}");
    }
}

#[test]
fn every_repeats_a_fault_until_the_end() {
    let fault = |times: &str| format!("[[fault]]\ninject = 'kill random'\n{times}");
    let scenario = parse(&format!("{BEGIN}duration = '17s'\n{}", fault("every = '5s'\nfor = '2s'"))).unwrap();
    assert_eq!(Vec::from_iter(scenario.faults.iter().map(|timed| timed.at.as_secs())), [5, 10]);
    assert!(mistake(&fault("every = '5s'\nfor = '2s'")).contains("needs an end"));
    assert!(mistake(&fault("every = '5s'\nfor = '5s'\nuntil = '1m'")).contains("longer than `for`"));
    assert!(mistake(&fault("every = '2ms'\nfor = '1ms'\nuntil = '24h'")).contains("1000 repetitions"));
}

#[test]
fn project_takes_the_place_of_the_app_and_its_dependency() {
    let fault = |name: &str, app: &str, dependencies: &[&str]| {
        let dependencies: Vec<_> = dependencies.iter().map(|name| name.parse().unwrap()).collect();
        let scenario =
            parse(builtin(name).unwrap().text).unwrap().with_project(&app.parse().unwrap(), &dependencies);
        assert!(scenario.apps.is_empty() && scenario.loads[0].calls.is_none());
        scenario.faults[0].fault.to_string()
    };
    assert_eq!(fault("dependency-hangs", "web", &["pg", "redis"]), "hang pg,redis");
    assert_eq!(fault("dependency-hangs", "web", &[]), "partition web outside");
    assert_eq!(fault("dependency-resets", "db", &["shop"]), "reset db shop");
    assert_eq!(fault("dependency-resets", "iad", &["pg"]), "reset iad@all pg");
}

#[test]
fn workload_that_can_not_be_judged_is_refused() {
    let set = "[[workload]]\nkind = 'set'\nwrite = 'POST / a={value}'\n";
    let register = "[[workload]]\nkind = 'register'\nwrite = 'PUT /{key} {value}'\n";
    for (rest, words) in [
        (format!("{set}read = 'GET /{{vlaue}}'"), "6:8: workload[0].read: has the unknown variable {vlaue}"),
        (format!("{set}list = 'GET /'\nheaders = {{ a = '{{token}}' }}"), "unknown variable {token}"),
        (format!("{set}list = '/orders'"), "is no request"),
        (format!("{set}read = 'GET /'"), "names no item"),
        (set.to_owned(), "read: is missing"),
        (format!("{set}list = 'GET /'\nexpect.linearizable = true"), "is for a register"),
        (format!("duration = '1h'\n{set}list = 'GET /'\nrate = '1000/s'"), "2000000 operations"),
        (format!("{register}read = 'GET /'"), "needs {key}"),
        (format!("{set}list = 'GET /?after={{cursor}}'"), "cursor: is missing"),
        (format!("{set}list = 'GET /?p={{page}}'\nnext = 'more'"), "is for a `list` without"),
        (format!("{set}list = 'GET /'\ncursor = 'next'"), "`list` has no {cursor}"),
        (format!("{set}list = 'GET /'\nfirst_page = 0"), "`list` has no {page}"),
        (format!("{set}list = 'GET /?p={{page}}&o={{offset}}'"), "only one of"),
        (format!("{set}list = {{ form = 'GET /', fields = {{}} }}"), "is the path of the page"),
        (format!("{set}list = {{ form = '/' }}"), "has no `fields`"),
        (format!("{set}list = {{ request = 'GET /', again = true }}"), "is for `setup`"),
        (format!("{set}list = 'GET /'\nsuccess = {{}}"), "is empty"),
        (format!("{set}list = 'GET /'\nsuccess = '{{vlaue}}'"), "unknown variable {vlaue}"),
        (format!("{set}read = 'GET /{{id}}'\nid = 'html:[['"), "is no CSS selector"),
        (format!("{set}list = 'GET /'\nexpect.no_foreign_values = true"), "is for a register"),
        (
            format!("{register}read = 'GET /{{key}}'\n{register}read = 'GET /{{key}}'\nname = 'b'"),
            "other `keys`",
        ),
    ] {
        assert!(mistake(&rest).contains(words), "{rest}: {}", mistake(&rest));
    }
}

#[test]
fn after_that_would_wait_for_ever_is_refused() {
    let step = |keys: &str| format!("[[step]]\nrun = 'apps list'\n{keys}\n");
    let first = step("name = 'deploy'\nat = '1s'");
    for (text, words) in [
        (first.clone() + &step("after = 'deplyo'"), "has the `name` \"deplyo\"; did you mean \"deploy\""),
        (step("name = 'a'\nafter = 'a'"), "form a cycle"),
        (step("name = 'a'\nafter = 'b'") + &step("name = 'b'\nafter = 'a'"), "form a cycle"),
        (step("after = 'all'") + "[[load]]\nname = 'all'\nrate = '1/s'", "give it an `end`"),
        (first.clone() + &step("after = 'deploy'\nevery = '1s'"), "write `until`"),
        (first.clone() + &step("after = []"), "is empty"),
        (format!("duration = '2s'\n{first}{}", step("after = 'deploy'\nat = '2s'")), "is 3 s, after the end"),
    ] {
        let message = parse(&format!("title = 'a'\n{text}")).unwrap_err()[0].to_string();
        assert!(message.contains(words), "{message}");
    }
}

#[test]
fn faults_of_one_node_may_follow_each_other_but_not_wait_for_the_same_moment() {
    let restarts = |last: &str| {
        parse(&format!(
            "title = 'a'
            fault = [
                {{ name = 'first', at = '1s', inject = 'restart iad-1' }},
                {{ name = 'second', after = 'first', inject = 'restart iad-1' }},
                {{ after = '{last}', inject = 'restart iad-1' }},
            ]"
        ))
    };
    assert_eq!(restarts("second").unwrap().faults.len(), 3);
    assert!(restarts("first").unwrap_err()[0].to_string().contains("can't be injected"));
}

#[test]
fn probe_goes_to_the_tested_app_from_all_regions_by_default() {
    let scenario = parse("title = 'a'\nready = [{ request = 'GET /health' }]").unwrap();
    let scenario = scenario.with_app(&"shop".parse().unwrap());
    let Probe::Request(request) = &scenario.ready[0].probe else { panic!("{scenario:?}") };
    assert_eq!((request.app.as_str(), request.from.len()), ("shop", 3));
    assert_eq!(scenario.ready[0].within, Duration::from_secs(120));
}

#[test]
fn probe_that_could_never_succeed_is_refused() {
    for (keys, words) in [
        ("within = '1s'", "write one probe"),
        ("request = 'GET /', exec = 'true', machine = 'hello'", "write one probe"),
        ("request = '/health'", "is no request"),
        ("request = 'GET /{id}'", "unknown variable {id}"),
        ("request = 'GET /', from = 'syd'", "syd is not a region of this cluster"),
        ("request = 'GET /', app = 'helo'", "there is no app \"helo\""),
        ("exec = 'true'", "belongs to `exec`"),
        ("exec = 'true', machine = 'db'", "there is no app \"db\""),
        ("exec = 'true', machine = 'hello', statuses = [200]", "has no effect without `request`"),
    ] {
        let message = parse(&format!("title = 'a'\nready = [{{ {keys} }}]")).unwrap_err()[0].to_string();
        assert!(message.contains(words), "{keys}: {message}");
    }
    // The API's scenarios have no files, and so no access to the host.
    assert!(parse("title = 'a'\nready = [{ shell = 'true' }]").is_err());
}
