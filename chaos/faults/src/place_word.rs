//! The syntax of one word of a place, such as `db/replica@lhr:5432` or `api.example.com:443`.

use std::net::{IpAddr, Ipv6Addr};

use skein_model::app_faults::{CLUSTER_DOMAINS, is_outside_name};
use skein_model::{ProcessGroup, sixpn};

use crate::place::{self, EVERYONE, LEADER, OUTSIDE, RANDOM};

/// The end of the message for a word that names nothing in the cluster.
pub const OUTSIDE_FORMS: &str =
    "beyond the cluster, a place is `outside`, or a host such as api.example.com or 192.0.2.1:443";
const PLACE_FORMS: &str = "APP[/GROUP][@WHERE][:PORT], MACHINE[:PORT], outside[:PORT], HOST[:PORT], IPV4[:PORT] or \
                           [IPV6]:PORT, such as db/replica@lhr:5432 or api.example.com:443";
const MACHINE_FORMS: &str = "MACHINE or APP[/GROUP][@WHERE], such as db/replica@lhr or db@2";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlaceWord<'a> {
    pub subject: Subject<'a>,
    pub port: Option<u16>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject<'a> {
    /// Something in the cluster, or `everyone`.
    Named {
        /// It includes the process group.
        name: &'a str,
        within: Option<&'a str>,
    },
    Outside,
    /// In lower case, and without the final dot.
    Host(String),
    Address(IpAddr),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{word:?} is not a valid place: {problem}; write {forms}")]
pub struct InvalidPlace {
    word: String,
    problem: &'static str,
    forms: &'static str,
}

impl InvalidPlace {
    fn new(word: &str, problem: &'static str, forms: &'static str) -> Self {
        Self { word: word.chars().take(80).collect(), problem, forms }
    }
}

impl<'a> PlaceWord<'a> {
    /// Reads a word, without asking whether the cluster has what it names.
    pub fn parse(word: &'a str) -> Result<Self, InvalidPlace> {
        read(word).map_err(|problem| InvalidPlace::new(word, problem, PLACE_FORMS))
    }
}

/// Checks the words that select whole Machines, for a fault of Machines or a command.
pub fn check_machines(names: &str, within: Option<&str>) -> Result<(), InvalidPlace> {
    let check = |word: &str, rule: fn(&str) -> Result<(), &'static str>| {
        let has_port_or_host = word.contains([':', '.']);
        let checked = if has_port_or_host {
            Err("whole Machines are meant, so no port or host fits")
        } else {
            rule(word)
        };
        checked.map_err(|problem| InvalidPlace::new(word, problem, MACHINE_FORMS))
    };
    place::words(names).try_for_each(|name| check(name, check_name))?;
    place::words(within.unwrap_or_default()).try_for_each(|word| check(word, check_narrowing))
}

fn read(word: &str) -> Result<PlaceWord<'_>, &'static str> {
    if word.contains("://") {
        return Err("it is a URL, of which only the host and the port can be selected");
    }
    let (text, port) = split_port(word)?;

    let subject = if let Some(address) = address(text) {
        check_address(address)?;
        Subject::Address(address)
    } else if text.contains([':', '[', ']']) {
        return Err("it is neither an IPv6 address nor a name with one port");
    } else if text.contains('.') {
        Subject::Host(host_name(text)?)
    } else if text == OUTSIDE {
        Subject::Outside
    } else if port.is_some() && [EVERYONE, LEADER, RANDOM].contains(&text) {
        return Err("only an app, a Machine or a host has a port");
    } else {
        let (name, within) = place::split_narrowing(text);
        check_name(name)?;
        within.map(check_narrowing).transpose()?;
        Subject::Named { name, within }
    };
    Ok(PlaceWord { subject, port })
}

fn split_port(word: &str) -> Result<(&str, Option<u16>), &'static str> {
    let Some((text, port)) = word.rsplit_once(':') else { return Ok((word, None)) };
    // The colon is part of an IPv6 address.
    if text.contains(':') && !text.ends_with(']') {
        return Ok((word, None));
    }
    match port.parse() {
        Ok(number @ 1..) if !port.starts_with('+') => Ok((text, Some(number))),
        Ok(_) | Err(_) => Err("a port is a number from 1 to 65535"),
    }
}

fn address(text: &str) -> Option<IpAddr> {
    let address = match text.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']')?.parse::<Ipv6Addr>().ok()?.into(),
        None => text.parse::<IpAddr>().ok()?,
    };
    Some(address.to_canonical())
}

/// Checks that the packets of Machines can have this address as that of a host outside.
pub(crate) fn check_address(address: IpAddr) -> Result<(), &'static str> {
    if address.is_loopback() || address.is_unspecified() {
        Err("packets for this address do not leave a Machine")
    } else if address.is_multicast() {
        Err("multicast reaches no host")
    } else if sixpn::private_address(address).is_some() {
        Err("the address is in the private network, where a place is an app or the id of a Machine")
    } else {
        Ok(())
    }
}

fn host_name(text: &str) -> Result<String, &'static str> {
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    if is_outside_name(&name) {
        Ok(name)
    } else if name.rsplit('.').next().is_some_and(|top_level| CLUSTER_DOMAINS.contains(&top_level)) {
        Err("an app is selected by its name alone, which covers all its host names")
    } else {
        Err("it is neither a host name nor an IP address")
    }
}

fn check_name(name: &str) -> Result<(), &'static str> {
    match place::split_group(name) {
        ("", _) => Err("it names no app"),
        (_, Some(group)) if group.parse::<ProcessGroup>().is_err() => {
            Err("a process group has 1 to 63 letters, digits, dashes and underscores")
        }
        (_, Some(_) | None) => Ok(()),
    }
}

fn check_narrowing(within: &str) -> Result<(), &'static str> {
    if within.is_empty() || within.contains('/') {
        Err("WHERE is a region, a node, a Machine's id or number, or `random`")
    } else if within == "0" {
        Err("the first Machine has the number 1")
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Fault;

    #[test]
    fn word_has_a_subject_and_may_have_a_port() {
        let address = |text: &str| Subject::Address(text.parse().unwrap());
        for (word, subject, port) in [
            ("db", Subject::Named { name: "db", within: None }, None),
            ("db/replica@lhr:5432", Subject::Named { name: "db/replica", within: Some("lhr") }, Some(5_432)),
            ("outside:443", Subject::Outside, Some(443)),
            ("API.Example.com.:443", Subject::Host("api.example.com".into()), Some(443)),
            ("192.0.2.1:65535", address("192.0.2.1"), Some(65_535)),
            ("2001:db8::1:443", address("2001:db8::1:443"), None),
            ("[2001:db8::1]", address("2001:db8::1"), None),
            ("[2001:db8::1]:443", address("2001:db8::1"), Some(443)),
            ("::ffff:192.0.2.1", address("192.0.2.1"), None),
        ] {
            assert_eq!(PlaceWord::parse(word), Ok(PlaceWord { subject, port }), "{word}");
        }
    }

    #[test]
    fn wrong_word_is_refused_with_the_forms_that_work() {
        for (word, expected) in [
            ("db.internal", "by its name alone"),
            ("db.flycast:80", "by its name alone"),
            ("Web.Localhost.", "by its name alone"),
            ("https://api.example.com", "URL"),
            ("api.example.com/v1", "neither a host name"),
            ("*.example.com", "neither a host name"),
            ("192.0.2.256", "neither a host name"),
            ("db:0", "1 to 65535"),
            ("db:99999", "1 to 65535"),
            ("db:http", "1 to 65535"),
            ("db:", "1 to 65535"),
            ("db:5432@lhr", "1 to 65535"),
            ("db:1:2", "one port"),
            (":80", "no app"),
            ("everyone:80", "only an app"),
            ("db/", "process group"),
            ("db@lhr/replica", "WHERE is"),
            ("db@0", "number 1"),
            ("127.0.0.1:80", "do not leave"),
            ("fdaa:0:1:a7b:1:0:1:2", "private network"),
        ] {
            let error = format!("partition web {word}").parse::<Fault>().unwrap_err().to_string();
            assert!(error.contains(expected) && error.contains("HOST[:PORT]"), "{word}: {error}");
        }
    }

    #[test]
    fn fault_of_machines_takes_a_group_and_no_port() {
        assert_eq!("hang db/replica@2".parse::<Fault>().unwrap().to_string(), "hang db/replica 2");
        for text in ["hang db:5432", "hang db@lhr:5432", "crash api.example.com", "hang db 0"] {
            let error = text.parse::<Fault>().unwrap_err().to_string();
            assert!(error.contains("db/replica@lhr or db@2"), "{text}: {error}");
        }
    }
}
