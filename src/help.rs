//! The text of `skein --help`, which lists the commands by task.

use std::fmt::Write as _;

use clap::Command;
use clap::builder::StyledStr;

pub(crate) const GROUPS: [(&str, &str); 8] = [
    ("A cluster on this host", "up stop down run doctor"),
    ("Deploy apps", "launch deploy releases scale secrets config apps images volumes machines"),
    ("Reach an app", "curl open endpoint ssh console proxy"),
    ("See what happens", "status dashboard top logs explain traces trace checks snapshot chaos"),
    ("Addresses and networks", "ips certs services egress networks policies wireguard dig"),
    ("Clusters on servers", "server node backup telemetry keys login logout context"),
    ("Organizations and access", "orgs tokens"),
    ("About this binary", "regions platform version completions man"),
];

/// Replaces the list of subcommands by the groups. A command's own help lists its subcommands and aliases.
pub(crate) fn grouped(command: Command) -> Command {
    let heading = *command.get_styles().get_header();
    let literal = *command.get_styles().get_literal();
    let mut text = StyledStr::from("{about-with-newline}\n{usage-heading} {usage}\n");
    let mut write = || {
        for (title, names) in GROUPS {
            writeln!(text, "\n{heading}{title}:{heading:#}")?;
            for child in names.split(' ').filter_map(|name| command.find_subcommand(name)) {
                let about = child.get_about().map(ToString::to_string).unwrap_or_default();
                let about = about
                    .rsplit_once(": ")
                    .filter(|_| child.has_subcommands())
                    .map_or(about.as_str(), |(about, _)| about);
                writeln!(text, "  {literal}{:12}{literal:#} {about}", child.get_name())?;
            }
        }
        write!(
            text,
            "\n{heading}Options:{heading:#}\n{{options}}\n\n`skein COMMAND --help` describes a command."
        )
    };
    if write().is_ok() { command.help_template(text) } else { command }
}
