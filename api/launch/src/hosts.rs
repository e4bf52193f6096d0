//! Rewrites the hosts in a value: those of renamed services, and those of servers outside the project.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::addresses;
use crate::notes::{NoteKind, Notes};

/// Takes the place of a withheld host. It never resolves (RFC 6761, section 6.4). The variable stays set, so that no
/// dotenv library fills it in again.
const WITHHELD: &str = "withheld.invalid";

/// The hosts that the project's apps may reach.
#[derive(Debug)]
pub(crate) struct Hosts {
    /// The app for each name of a service, in lower case.
    apps: BTreeMap<String, String>,
    allowed: Vec<String>,
}

impl Hosts {
    pub(crate) fn new(allowed: &[String]) -> Self {
        Self { apps: BTreeMap::new(), allowed: allowed.iter().map(|host| host.to_lowercase()).collect() }
    }

    /// Adds a name of an app, unless another app has it.
    pub(crate) fn add(&mut self, name: &str, app: &str) {
        self.apps.entry(name.to_lowercase()).or_insert_with(|| app.to_owned());
    }

    /// The app that a host name means.
    pub(crate) fn app(&self, host: &str) -> Option<&str> {
        let host = host.to_lowercase();
        self.apps.get(host.strip_suffix(".flycast").unwrap_or(&host)).map(String::as_str)
    }

    /// The databases, queues and mail servers outside the project that a value names.
    pub(crate) fn outside<'a>(&self, name: &str, value: &'a str) -> Vec<&'a str> {
        let found = addresses::find(name, value).into_iter().filter(|address| address.is_data);
        found.map(|address| &value[address.host]).filter(|host| self.is_outside(host)).collect()
    }

    /// Returns the value for the app `subject`, and notes each change. `place` says where the value stands.
    pub(crate) fn rewrite(
        &self,
        subject: &str,
        place: &str,
        name: &str,
        value: &str,
        notes: &mut Notes,
    ) -> String {
        let mut result = String::new();
        let mut copied = 0;
        for address in addresses::find(name, value) {
            let host = &value[address.host.clone()];
            let replacement = match self.app(host) {
                Some(app) if is_other_name(host, app) => {
                    notes.add(
                        NoteKind::Guessed,
                        subject,
                        format!("the host {host} in {place} becomes {app}"),
                    );
                    app
                }
                None if address.is_data && self.is_outside(host) => {
                    notes.add(NoteKind::Withheld, subject, format!("{host} in {place} becomes {WITHHELD}"));
                    WITHHELD
                }
                Some(_) | None => continue,
            };
            result.push_str(&value[copied..address.host.start]);
            result.push_str(replacement);
            copied = address.host.end;
        }
        result + &value[copied..]
    }

    /// The same for each line `NAME=VALUE` of a `.env` file.
    pub(crate) fn rewrite_env_file(
        &self,
        subject: &str,
        file: &str,
        text: &str,
        notes: &mut Notes,
    ) -> String {
        let rewrite = |line: &str| match line.split_once('=') {
            Some((name, value)) if !name.trim_start().starts_with('#') => {
                let place = format!("{} of {file}", name.trim());
                format!("{name}={}", self.rewrite(subject, &place, name, value, notes))
            }
            Some(_) | None => line.to_owned(),
        };
        text.split_inclusive('\n').map(rewrite).collect()
    }

    fn is_outside(&self, host: &str) -> bool {
        let host = host.to_lowercase();
        let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
        let is_local = address.is_ok_and(|address| address.is_loopback() || address.is_unspecified())
            || host == "localhost"
            || host.ends_with(".localhost");
        !is_local && self.app(&host).is_none() && !self.allowed.contains(&host)
    }
}

/// Whether a host that means an app is not one of the names that the app has in the cluster.
pub(crate) fn is_other_name(host: &str, app: &str) -> bool {
    !host.trim_end_matches(".flycast").eq_ignore_ascii_case(app)
}
