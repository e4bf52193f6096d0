//! Finds the addresses of servers in the value of a variable, a command or a line of configuration.

use std::ops::Range;

use crate::known::DATA_PORTS;
use crate::names::words;

/// Schemes that do not by themselves name a database, a queue or a mail server.
const OTHER_SCHEMES: [&str; 6] = ["http", "https", "ws", "wss", "git", "ssh"];
/// Schemes without a host.
const LOCAL_SCHEMES: [&str; 6] = ["file", "sqlite", "sqlite3", "unix", "null", "memory"];
/// Words that make a variable one of a database, a queue or a mail server.
const DATA_WORDS: [&str; 9] = ["db", "pg", "pghost", "pghostaddr", "dbhost", "dbname", "mq", "es", "catalog"];
/// The same for parts of words.
const DATA_STEMS: [&str; 31] = [
    "database",
    "datasource",
    "connectionstring",
    "postgres",
    "sql",
    "maria",
    "mongo",
    "redis",
    "valkey",
    "cache",
    "elastic",
    "opensearch",
    "clickhouse",
    "cassandra",
    "couch",
    "dynamo",
    "influx",
    "neo4j",
    "supabase",
    "meili",
    "queue",
    "broker",
    "amqp",
    "rabbit",
    "kafka",
    "nats",
    "mqtt",
    "sqs",
    "smtp",
    "imap",
    "mail",
];
/// The endings of names whose values are addresses.
const HOST_ENDINGS: [&str; 15] = [
    "host", "hosts", "hostname", "server", "servers", "addr", "address", "broker", "brokers", "endpoint",
    "nodes", "url", "uri", "dsn", "source",
];
/// Words that may follow such an ending, as in `DB_HOST_REPLICA`.
const QUALIFIERS: [&str; 10] =
    ["name", "ip", "primary", "replica", "read", "write", "prod", "production", "dev", "test"];
/// A variable whose name ends in one of these words holds a credential. Only a URL in its value counts as an address.
const CREDENTIALS: [&str; 5] = ["password", "pass", "secret", "token", "key"];
/// Domains of managed databases.
const DATA_DOMAINS: [&str; 7] = [
    ".rds.amazonaws.com",
    ".cache.amazonaws.com",
    ".database.azure.com",
    ".database.windows.net",
    ".mongodb.net",
    ".neon.tech",
    ".upstash.io",
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Address {
    /// The position of the host in the text.
    pub(crate) host: Range<usize>,
    pub(crate) port: Option<u16>,
    /// Whether it is part of a URL with `http://`.
    pub(crate) is_http: bool,
    /// Whether it is that of a database, a queue or a mail server.
    pub(crate) is_data: bool,
}

/// The addresses in a text, in their order. `name` is the variable or option that has this value, or empty.
pub(crate) fn find(name: &str, text: &str) -> Vec<Address> {
    let mut found = Vec::new();
    let mut urls = Vec::new();
    for (at, _) in text.match_indices("://") {
        urls.push(url(name, text, at, &mut found));
    }

    if words(name).last().is_some_and(|word| CREDENTIALS.contains(&word.as_str())) {
        return found;
    }

    // A connection string such as `host=db dbname=shop` says itself what it is about.
    let keys = || tokens(text).filter_map(|token| Some(text[token].split_once('=')?.0));
    let has_keys = keys().next().is_some();
    let is_connection = keys().any(|key| ["dbname", "database", "catalog"].contains(&&*key.to_lowercase()));
    for token in tokens(text) {
        if urls.iter().any(|url| url.start < token.end && token.start < url.end) {
            continue;
        }
        let (key, value) = match text[token.clone()].split_once('=') {
            Some((key, _)) => (key, token.start + key.len() + 1..token.end),
            None if has_keys => ("", token),
            None => (name, token),
        };
        let is_data = is_connection || is_about_data(name) || is_about_data(key);
        found.extend(bare(text, value, names_a_host(key), is_data));
    }
    found.sort_by_key(|address| address.host.start);
    found
}

/// The words of a text, up to a comment.
fn tokens(text: &str) -> impl Iterator<Item = Range<usize>> {
    let is_separator = |c: char| c.is_ascii_whitespace() || ",;()\"'".contains(c);
    text.split_inclusive('\n')
        .scan(0, |start, line| Some((std::mem::replace(start, *start + line.len()), line)))
        .flat_map(move |(start, line)| {
            pieces(line, start, is_separator).take_while(|piece| !text[piece.clone()].starts_with('#'))
        })
}

/// The positions of the parts of a text that begins at `start`. Each separator has one byte.
fn pieces(
    text: &str,
    start: usize,
    is_separator: impl Fn(char) -> bool,
) -> impl Iterator<Item = Range<usize>> {
    text.split(is_separator)
        .scan(start, |at, piece| {
            let range = *at..*at + piece.len();
            *at = range.end + 1;
            Some(range)
        })
        .filter(|range| !range.is_empty())
}

/// Adds the hosts of the URL whose `://` is at `at`, and returns the position of the whole URL.
fn url(name: &str, text: &str, at: usize, found: &mut Vec<Address>) -> Range<usize> {
    let before = text[..at].trim_end_matches(|c: char| c.is_ascii_alphanumeric() || "+-_".contains(c));
    let scheme = text[before.len()..at].split('+').next().unwrap_or_default().to_ascii_lowercase();
    let start = at + "://".len();
    let rest = text[start..].split(char::is_whitespace).next().unwrap_or_default();
    let rest = rest.split("://").next().unwrap_or(rest);
    let whole = before.len()..start + rest.len();
    if LOCAL_SCHEMES.contains(&scheme.as_str()) {
        return whole;
    }

    // People leave `/`, `#` and `?` in passwords unescaped, so an `@` ends the user's part unless a host precedes the path.
    let authority_end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
    let authority = &rest[..authority_end];
    let is_other = OTHER_SCHEMES.contains(&scheme.as_str());
    let is_port = |text: &str| {
        text.starts_with(char::is_numeric)
            && (is_other || rest.split('@').next().is_some_and(|user| user.contains('=')))
    };
    let has_password = authority.split_once(':').is_some_and(|(_, after)| !is_port(after));
    let user_end = authority.rfind('@').or_else(|| if has_password { rest.rfind('@') } else { None });
    let hosts_start = user_end.map_or(0, |at| at + 1);
    let hosts = rest[hosts_start..].split(['/', '?', '#', ';', '"', '\'', ')']).next().unwrap_or_default();

    let is_data = !is_other || is_about_data(name);
    for piece in pieces(hosts, start + hosts_start, |c| c == ',') {
        // In a list of URLs, the last piece is the scheme of the next one.
        let is_scheme = text[piece.end..].starts_with("://");
        if !is_scheme && let Some((host, port)) = host_and_port(text, piece) {
            found.push(Address { host, port, is_http: scheme == "http", is_data });
        }
    }

    let hosts_end = hosts_start + hosts.len();
    for parameter in pieces(&rest[hosts_end..], start + hosts_end, |c| "?&\"'".contains(c)) {
        if is_data && text[parameter.clone()].starts_with("host=") {
            found.extend(bare(text, parameter.start + "host=".len()..parameter.end, true, true));
        }
    }
    whole
}

/// The address in a word without a scheme: `host`, `host:port` or `user:password@host:port/path`.
fn bare(text: &str, word: Range<usize>, is_named_host: bool, is_data: bool) -> Option<Address> {
    let written = &text[word.clone()];
    let skipped = match written.rsplit_once('@') {
        Some((user, _)) if user.contains(':') => user.len() + 1,
        Some(_) => return None,
        None => written.len() - written.trim_start_matches("tcp:").len(),
    };
    let length = written[skipped..].find('/').unwrap_or(written.len() - skipped);
    let (host, port) = host_and_port(text, word.start + skipped..word.start + skipped + length)?;

    let name = text[host.clone()].to_ascii_lowercase();
    let is_file = [".db", ".sqlite", ".sqlite3", ".sock"].iter().any(|ending| name.ends_with(ending));
    let is_keyword =
        ["tcp", "unix", "file", "sqlite", "true", "false", "null", "none"].contains(&name.as_str());
    let is_managed = DATA_DOMAINS.iter().any(|domain| name.ends_with(domain)) || name.starts_with("smtp.");
    if is_file || is_keyword || !(is_named_host || is_managed || port.is_some()) {
        return None;
    }
    let has_data_port = port.is_some_and(|port| DATA_PORTS.contains(&port));
    // A name with a dot and a port is an address under any variable, and `user:1234` is not.
    let is_certain = is_named_host || name.contains('.');
    Some(Address {
        host,
        port,
        is_http: false,
        is_data: is_managed || has_data_port || (is_data && is_certain),
    })
}

fn host_and_port(text: &str, range: Range<usize>) -> Option<(Range<usize>, Option<u16>)> {
    let written = &text[range.clone()];
    let length = match written.strip_prefix('[') {
        Some(inner) => {
            let (address, _) = inner.split_once(']')?;
            address.parse::<std::net::Ipv6Addr>().ok()?;
            address.len() + 2
        }
        None => {
            let host = written.split(':').next()?;
            let is_name = host.chars().all(|c| c.is_alphanumeric() || "._-".contains(c))
                && host.starts_with(char::is_alphanumeric)
                && host.contains(char::is_alphabetic);
            (is_name || host.parse::<std::net::Ipv4Addr>().is_ok()).then_some(host.len())?
        }
    };
    let port = written[length..].split(':').nth(1).and_then(|port| port.parse().ok());
    Some((range.start..range.start + length, port))
}

fn is_about_data(name: &str) -> bool {
    let is_data = |word: &String| {
        DATA_WORDS.contains(&word.as_str()) || DATA_STEMS.iter().any(|stem| word.contains(stem))
    };
    words(name).iter().any(is_data)
}

fn names_a_host(name: &str) -> bool {
    let words = words(name);
    let mut words = words.iter().map(|word| word.trim_end_matches(char::is_numeric));
    let last = words.rfind(|word| !word.is_empty() && !QUALIFIERS.contains(word));
    last.is_some_and(|word| HOST_ENDINGS.iter().any(|ending| word.ends_with(ending)))
}
