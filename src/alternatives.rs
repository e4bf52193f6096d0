//! Answers the commands and options of flyctl that Skein lacks with what to use instead.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

const BUILD_ONLY: &str = "`skein deploy --build-only --push` builds an image, and prints its name";
const OWN_APP: &str =
    "deploy it as an app with a volume, such as with `skein deploy --image IMAGE --flycast`";
const NO_CONTAINERS: &str = "a Machine has one process tree and no containers; leave it out";
const ONLY_DOCKERFILES: &str =
    "Skein builds only Dockerfiles; `skein deploy --copy` sends the directory without a build";
const SCALE: &str = "`skein scale count N --region REGION` adds and removes Machines, and `skein scale show` lists their regions";
const BY_API: &str = "set it in the Machine's configuration, with the Machines API or in fly.toml";

/// The command, the words that it lacks, and the alternative. `*` is any command.
#[rustfmt::skip]
const ALTERNATIVES: &[(&str, &str, &str)] = &[
    ("", "postgres pg mpg", "deploy PostgreSQL as an app with a volume, which `skein launch --db postgres` writes; examples/replicas has a primary and a replica in each region"),
    ("", "redis consul", OWN_APP),
    ("", "storage extensions ext", "use a service of your own, and give the app its address with `skein secrets set`"),
    ("", "litefs-cloud lfsc", "`skein backup setup` backs up volumes"),
    ("", "auth", "`skein login` signs in, and `skein tokens create` prints a token, which is also the password of the image registry at the API's address"),
    ("", "registry", "`skein images list` shows the images; a scanner can pull them from the API's address"),
    ("", "mcp", "reach a server in a Machine with `skein proxy`, and the cluster with the Machines API"),
    ("", "clone", "use `skein machines clone`"),
    ("", "ping", "`skein ssh console -C \"ping NAME\"` asks from a Machine"),
    ("", "history info", "see `skein releases` and `skein status -a APP`"),
    ("", "sftp", "use `skein ssh sftp`"),
    ("", "docs incidents", "see `skein --help` and `skein status`"),
    ("", "agent", "Skein needs no agent; `skein proxy` and `skein wireguard create` reach private networks"),
    ("*", "--path", "name the configuration with -c"),
    ("*", "--access-token -t", "put the token into SKEIN_API_TOKEN, or use `skein login`"),
    ("*", "--container --no-container", NO_CONTAINERS),
    ("apps", "open", "use `skein open`"),
    ("apps", "releases", "use `skein releases`"),
    ("apps", "move", "create the app in the other organization with `skein apps create NAME -o ORG`, and deploy it there"),
    ("apps create", "--generate-name --name", "give the name as an argument: `skein apps create NAME`"),
    ("config", "save", "keep the fly.toml with the app's source; `skein machines list -a APP --json` shows what runs"),
    ("deploy", "--build-local", "builds are always local; leave it out"),
    ("deploy", "--nixpacks --buildpacks-docker-host --buildpacks-volume", ONLY_DOCKERFILES),
    ("deploy", "--vm-size --vm-memory --vm-cpus --vm-cpu-kind", "set the size in [[vm]] of fly.toml, or with `skein scale vm`"),
    ("deploy", "--file-local --file-literal --file-secret", "use [[files]] in fly.toml"),
    ("deploy", "--no-public-ips", "--flycast gives the app only a private address"),
    ("deploy", "--exclude-machines", "name the others with --only-machines"),
    ("deploy", "--volume-initial-size", "set `initial_size` in [mounts] of fly.toml"),
    ("deploy", "--signal -s", "set `kill_signal` in fly.toml"),
    ("deploy", "--smoke-checks", "every deploy watches its first Machine; --no-rollback keeps one that fails"),
    ("deploy", "--label", "use LABEL in the Dockerfile"),
    ("images", "show", "`skein machines list -a APP` shows the image of each Machine"),
    ("images", "update", "use `skein deploy --image IMAGE`"),
    ("ips", "allocate", "use `skein ips allocate-v4 --shared` and `skein ips allocate-v6`"),
    ("ips", "private", "`skein machines status ID` shows the private address"),
    ("launch", "--no-deploy --now --yes -y --copy-config", "`skein launch` only writes files, asks nothing and keeps your fly.toml; leave it out"),
    ("launch", "--name --region -r --generate-name", "change `app` or `primary_region` in the fly.toml that it writes"),
    ("logs", "--select -s", "name the Machine with -m"),
    ("machines", "create", "use `skein machines run --skip-start`"),
    ("machines", "leases wait", "use the Machines API"),
    ("machines run", "--shell --command", "`skein console` opens a shell in a temporary Machine of the app; for another image, run it with `sleep infinity`, and use `skein ssh console --machine ID`"),
    ("machines run", "--dockerfile --build-arg --build-target --image-label --no-build-cache", BUILD_ONLY),
    ("machines run", "--autostart --autostop --file-local --file-literal --file-secret --machine-config", BY_API),
    ("machines run", "--org", "create the app first, with `skein apps create NAME -o ORG`"),
    ("machines update", "--dockerfile --build-arg --build-target", BUILD_ONLY),
    ("machines update", "--port -p --autostart --autostop --restart --standby-for --machine-config", BY_API),
    ("machines clone", "--from-snapshot", "restore it with `skein volumes create NAME --snapshot-id ID`, and use --attach-volume"),
    ("machines restart", "--signal -s --time --force", "use `skein machines stop ID --signal SIGNAL --timeout TIME`, and then `skein machines start ID`"),
    ("machines status", "--display-config -d", "--json shows the configuration"),
    ("orgs", "invite remove", "people get tokens instead of accounts: `skein tokens create org ORG`, and `skein tokens revoke ID`"),
    ("orgs", "show", "use `skein orgs list` and `skein apps list -o ORG`"),
    ("platform", "vm-sizes", "`skein scale vm` takes the platform's names, such as shared-cpu-2x and performance-1x, and any memory with --vm-memory"),
    ("regions", "add remove set list", SCALE),
    ("secrets set", "--detach", "--stage returns at once, and `skein secrets deploy` restarts the Machines"),
    ("ssh", "issue log", "sessions go through the API, with its token, and need no certificate"),
    ("ssh console", "--address -A", "name the Machine with --machine"),
    ("ssh console", "--org -o", "the name of an app is unique in the cluster; leave it out"),
    ("ssh sftp", "shell find", "use `skein ssh sftp get` and `put`, or `skein ssh console -C \"find DIR\"`"),
    ("ssh sftp get", "--recursive -R", "use `skein ssh console -C \"tar -c DIR\" | tar -x`"),
    ("ssh sftp put", "--recursive -R", "use `tar -c DIR | skein ssh console -C \"tar -x\"`"),
    ("status", "--watch", "`skein top` shows the cluster live"),
    ("tokens", "org deploy", "use `skein tokens create org ORG`, or `skein tokens create deploy -a APP`"),
    ("tokens", "attenuate debug", "create a token with -a, --read-only or --expiry; `skein tokens list` shows its rights"),
    ("volumes", "update", "use the Machines API; `skein backup setup` schedules backups"),
    ("volumes create", "--count -n", "run the command once for each volume; a deploy creates those that its Machines lack"),
    ("volumes create", "--no-encryption", "Skein does not encrypt volumes; leave it out"),
];

/// Replaces the error for a word that flyctl knows. `words` is the command line, with the name of the binary.
pub(crate) fn explain(error: clap::Error, program: &Command, words: &[OsString]) -> clap::Error {
    let context = if error.kind() == ErrorKind::InvalidSubcommand {
        ContextKind::InvalidSubcommand
    } else if error.kind() == ErrorKind::UnknownArgument {
        ContextKind::InvalidArg
    } else {
        return error;
    };
    let Some(ContextValue::String(word)) = error.get(context) else { return error };
    let path = subcommands(program, words, word).join(" ");
    let is_it = |(command, lacked, _): &&(&str, &str, &str)| {
        (*command == path || *command == "*") && lacked.split(' ').any(|lacked| lacked == word)
    };
    let Some((_, _, alternative)) = ALTERNATIVES.iter().find(is_it) else { return error };
    let line = format!("{path} {word}");
    clap::Error::raw(error.kind(), format!("Skein has no `{}`: {alternative}\n", line.trim_start()))
}

/// The main names of the subcommands before `last`.
fn subcommands<'a>(mut command: &'a Command, words: &[OsString], last: &str) -> Vec<&'a str> {
    let mut names = Vec::new();
    for word in words.iter().skip(1).take_while(|word| *word != last) {
        if let Some(child) = command.find_subcommand(word) {
            names.push(child.get_name());
            command = child;
        }
    }
    names
}
