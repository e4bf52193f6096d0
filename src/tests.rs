//! Command lines that scripts rely on, and command lines that are refused.

use clap::{Command, CommandFactory, Parser};
use skein_api_client::CallError;
use skein_api_types::address_check;
use skein_model::code::ErrorCode;
use skein_model::facts::{Refusal, Source};
use skein_model::machine::MachineConfig;
use skein_routing::replay;

use super::Cli;

fn parse(line: &str) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(std::iter::once("skein").chain(line.split_whitespace()))
}

#[test]
fn definition_of_the_command_line_is_valid() {
    Cli::command().debug_assert();
}

/// Checks that the help text of each subcommand lists the subcommands below it, at every level.
fn check_listed_subcommands(command: &Command) {
    let sorted = |mut names: Vec<String>| {
        names.sort_unstable();
        names
    };
    for parent in command.get_subcommands().filter(|parent| parent.has_subcommands()) {
        let text = parent.get_about().map(ToString::to_string).unwrap_or_default();
        let (_, listed) = text.rsplit_once(": ").unwrap_or_default();
        let names = parent.get_subcommands().map(|child| child.get_name().to_owned());
        assert_eq!(
            sorted(listed.split(", ").map(str::to_owned).collect()),
            sorted(names.collect()),
            "the help text of `{}` lists its subcommands: {text}",
            parent.get_name()
        );
        check_listed_subcommands(parent);
    }
}

#[test]
fn each_command_is_in_one_group_of_the_help() {
    let mut grouped: Vec<&str> = crate::help::GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
    let command = Cli::command();
    let mut all: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
    grouped.sort_unstable();
    all.sort_unstable();
    assert_eq!(grouped, all);
}

#[test]
fn help_text_lists_all_subcommands() {
    check_listed_subcommands(&Cli::command());
}

#[test]
fn documented_command_lines_are_parsed() {
    let machine = "01234567abcdef";
    let lines = [
        "up",
        "up --name two --regions iad:2,lhr,nrt --latency none --trace-sample 0.5 --no-demo --detach --json",
        "up --nodes 5 --isolation portable --config fly.toml -- node server.js",
        "down --name two",
        "trace 01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad --json",
        "explain 01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad --json",
        "chaos list --json",
        "deploy -c fly.toml --regions iad,lhr --json -- node server.js --port 3",
        "deploy --external 127.0.0.1:3000",
        "--cluster two status --json",
        "status -a shop",
        "logs -a shop -r iad --follow",
        "logs --json",
        "open -a shop /admin",
        "proxy 15432:5432 db.internal -a shop",
        "ssh console -a shop -r lhr -C 'id'",
        "secrets set A=b -a shop --stage",
        "secrets unset A",
        "secrets import -a shop",
        "secrets deploy",
        "volumes create data -a shop -r iad --size 3",
        "volumes destroy vol_01macyhjtkm2ptxgx90qxmmjht --yes",
        "completions zsh",
        "man target/man",
        "endpoint hello --port 443 --node iad-1 --json",
        "endpoint hello --from lhr --protocol tcp",
        "dig hello.internal",
        "dig _apps.internal TXT --network blue --json",
        "machine run -a shop --region iad --port 80:3000/tcp:http -- node server.js",
        "machines list -a shop --json",
        "machines list",
        &format!("machines start {machine}"),
        &format!("machines stop {machine} --signal SIGTERM --timeout 10s"),
        &format!("machines suspend {machine}"),
        &format!("machines restart {machine}"),
        "checks list -a shop --json",
        "checks list",
        &format!("machines destroy --force {machine} {machine}"),
        &format!("machines cordon {machine}"),
        &format!("machines uncordon {machine}"),
        "apps create shop -o personal --network blue",
        "apps list --json",
        "apps destroy shop",
        "apps destroy shop --yes",
        "certs remove www.example.org -a shop -y",
        "orgs create shop",
        "orgs list",
        "orgs cross-network-replays status --org shop --json",
        "orgs cross-network-replays enable -o shop -y",
        "orgs cross-network-replays disable --yes",
        "orgs cross-network-replays disable --auto-confirm",
        "orgs replay-sources list --json",
        "orgs replay-sources add acme zoo --org shop",
        "orgs replay-sources remove acme --org shop --yes",
        "tokens create -o personal --read-only",
        "tokens list",
        "tokens revoke 01JNRQ9VVKJ7HZFMJWJB3M3RYN",
        "config validate -c fly.toml --json",
        "config show --machine app",
        "ips list -a shop",
        "ips allocate-v4 --shared -a shop",
        "ips allocate-v6 -a shop",
        "ips release -a shop 203.0.113.9",
        "ips release-egress -a shop 203.0.113.9 2001:db8::9 -y",
        "machines egress-ip list",
        &format!("machines egress-ip list {machine}"),
        "node drain iad-1",
        "node restart iad-1",
        "node token --uses 3 --ttl 30m",
        "node run --join TOKEN --region iad",
        "node run --config node.toml",
        "regions --json",
    ];
    for line in lines {
        if let Err(error) = parse(line) {
            panic!("{line}: {error}");
        }
    }
}

#[test]
fn everyday_command_lines_of_flyctl_are_parsed() {
    for line in [
        "status -c web.toml",
        "secrets list -c web.toml",
        "machine stop 01234567abcdef --config web.toml -s SIGINT --timeout 5",
        "ssh console -u web -g worker -s -q --pty",
        "machine exec 01234567abcdef date",
        "machine run --rm --vm-memory 1024 -v data:/data ubuntu sleep 1",
        "machine clone 01234567abcdef --attach-volume vol_01macyhjtkm2ptxgx90qxmmjht",
        "machine update --vm-size shared-cpu-2x 01234567abcdef",
        "machines list -q",
        "tokens create deploy -x 999999h",
        "tokens create readonly acme",
        "volumes extend vol_01macyhjtkm2ptxgx90qxmmjht -s 3",
        "config validate --strict",
        "deploy ./api --config ../api.toml --dockerfile D --ignorefile I --build-target web --no-cache --region iad",
        "deploy --build-only --push --image-label abc --build-secret A=b --remote-only",
    ] {
        if let Err(error) = parse(line) {
            panic!("{line}: {error}");
        }
    }
}

#[test]
fn what_only_flyctl_has_is_answered_with_an_alternative() {
    for (line, expected) in [
        ("launch --no-deploy", "no `launch --no-deploy`: `skein launch` only writes files"),
        ("--cluster a pg create", "no `pg`: deploy PostgreSQL"),
        ("m run --shell ubuntu", "no `machines run --shell`: `skein console`"),
        ("logs --path fly.yml", "no `logs --path`: name the configuration with -c"),
        ("deploy --vm-size=shared-cpu-1x", "[[vm]]"),
        ("regions add ord", "`skein scale count"),
        ("ssh sftp get -R /data", "tar -c"),
        ("frobnicate", "unrecognized subcommand"),
    ] {
        let words: Vec<_> = ["skein"].into_iter().chain(line.split(' ')).map(Into::into).collect();
        let error = crate::alternatives::explain(parse(line).unwrap_err(), &Cli::command(), &words);
        assert!(error.exit_code() == 2 && error.to_string().contains(expected), "{line}: {error}");
    }
}

/// Without `-a`, these commands use the app of `./fly.toml`.
#[test]
fn commands_for_one_app_do_not_require_its_name() {
    let lines = [
        "certs add www.example.org",
        "certs check www.example.org",
        "certs setup www.example.org",
        "certs list",
        "certs show www.example.org",
        "certs import www.example.org --fullchain chain.pem --private-key key.pem",
        "certs remove www.example.org",
        "endpoint",
        "ips list",
        "ips allocate-v4",
        "ips allocate-v6",
        "ips release 203.0.113.9",
        "machines run -- server",
    ];
    for line in lines {
        if let Err(error) = parse(line) {
            panic!("{line}: {error}");
        }
    }
}

#[test]
fn invalid_arguments_are_refused_by_the_parser() {
    let lines = [
        "",
        "machines stop",
        "apps create Not_A_Name",
        "endpoint hello --port 0",
        "dig hello.internal MX",
        "endpoint hello --node iad-1 --from lhr",
        "endpoint hello -a shop",
        "orgs cross-network-replays",
        "orgs cross-network-replays enable shop",
        "orgs replay-sources add Not_A_Name --org shop",
        "tokens create",
        "node run",
        "node run --config node.toml --region iad",
        "node token --uses 0",
        "deploy --external 127.0.0.1:1 -- node",
        "ips release -a shop",
        "ips release -a shop not-an-ip",
        "machine run -a shop --port donuts -- x",
        "frobnicate",
    ];
    for line in lines {
        let refused = parse(line);
        assert_eq!(refused.err().map(|error| error.exit_code()), Some(2), "{line}");
    }
}

/// The commands that a message recommends, between backticks.
fn commands(message: &str) -> impl Iterator<Item = &str> {
    message.split('`').skip(1).step_by(2).filter_map(|quoted| quoted.strip_prefix("skein "))
}

/// Replaces the placeholders of a command by valid values.
fn fill_placeholders(command: &str) -> String {
    let words = command.split(' ').map(|word| match word {
        "APP" => "shop",
        "HOSTNAME" => "www.example.org",
        "ID" => "vol_01macyhjtkm2ptxgx90qxmmjht",
        "IP" => "203.0.113.9",
        "N" => "3",
        "ORG" | "SOURCE" => "personal",
        word => word,
    });
    words.collect::<Vec<_>>().join(" ")
}

#[test]
fn commands_in_error_messages_are_complete() {
    let config_json = r#"{"services":[{"internal_port":1,"ports":[{"port":5432}]}]}"#;
    let config: MachineConfig = serde_json::from_str(config_json).unwrap();
    let unauthorized = CallError::Refused { status: 401, error: String::new(), call: Box::default() };
    let mut messages = vec![
        address_check::check_ports_for_shared_address([&config]).unwrap_err().to_string(),
        replay::ReplayRefusal::Network("shop".to_owned()).to_string(),
        replay::ReplayRefusal::Organization("shop".to_owned()).to_string(),
        Source::Acme.remedy("www.example.org", "shop"),
        Source::Custom.remedy("www.example.org", "shop"),
        unauthorized.to_string(),
    ];
    let refusals = [
        Refusal::JoinTokenUsed,
        Refusal::OwnReplaySource,
        Refusal::TooManyReplaySources,
        Refusal::TooManyHostnames,
        Refusal::TooManySecrets,
        Refusal::TooManyVolumes,
        Refusal::TooManyFlycast,
        Refusal::TooManyPolicies,
        Refusal::TooManyEgress,
        Refusal::EgressFull("iad".parse().unwrap()),
    ];
    messages.extend(refusals.iter().map(ToString::to_string));
    assert!(messages.iter().all(|message| commands(message).next().is_some()), "{messages:?}");
    messages.extend(ErrorCode::ALL.iter().map(|code| code.help().to_owned()));
    for command in messages.iter().flat_map(|message| commands(message)) {
        if let Err(error) = parse(&fill_placeholders(command)) {
            panic!("{command}: {error}");
        }
    }
}

#[test]
fn arguments_after_the_dashes_belong_to_the_command() {
    let cli = parse("machine run -a shop -- server --json --cluster x").unwrap();
    assert!(!cli.json);
    assert_eq!(cli.cluster, None);
}
