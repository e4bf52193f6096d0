//! Faults of the certificates that the edges present: `expire`.

use std::fmt;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use skein_model::NodeName;
use skein_model::node_faults::NodeFaults;
use skein_testbed::Testbed;

use crate::card::Card;
use crate::error::ChaosError;
use crate::evidence::Evidence;
use crate::family::{AffectedMachine, Family};
use crate::form::{Arguments, Form, Topic};
use crate::inventory::KnownMachine;
use crate::lookup;
use crate::observation::Observation;

pub(crate) const FORMS: &[Form] = &[Form::new(Topic::Environment, "expire HOST")];

pub(crate) const CARDS: &[Card] = &[];

/// All edges present an expired certificate for a host name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Expire {
    /// The host name, in lower case.
    pub host: String,
}

pub(crate) fn parse(arguments: &Arguments<'_>) -> Result<Expire, String> {
    let [host] = arguments.words[..] else { return Err(arguments.mismatch()) };
    Ok(Expire { host: host.trim_end_matches('.').to_lowercase() })
}

impl fmt::Display for Expire {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "expire {}", self.host)
    }
}

#[async_trait]
impl Family for Expire {
    fn affects_requests(&self) -> bool {
        false
    }

    async fn cause(&mut self, testbed: &Testbed, _machines: &[KnownMachine]) -> Result<(), ChaosError> {
        lookup::check_host(testbed, &self.host).await
    }

    fn add_to(&self, faults: &mut NodeFaults, _node: &NodeName, _machines: &[AffectedMachine]) {
        faults.expired_certificates.insert(self.host.clone());
    }

    /// TLS handshakes for the host name fail, because clients refuse the certificate.
    fn confirm(&self, evidence: Evidence<'_>) -> Option<String> {
        let Evidence { before, now, .. } = evidence;
        let host = &self.host;
        now.nodes.keys().map(NodeName::as_str).find_map(|node| {
            let failed = |observation: &Observation| {
                observation.report(node)?.metrics.failed_handshakes.get(host).copied().or(Some(0))
            };
            let count = failed(now)?.saturating_sub(failed(before)?);
            (count > 0).then(|| format!("{node}: {count} TLS handshakes for {host} failed"))
        })
    }
}
