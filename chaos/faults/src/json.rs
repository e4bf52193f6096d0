//! The bodies of the API's requests and responses about faults.

use std::fmt;

use serde::de::value::MapAccessDeserializer;
use serde::de::{self, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use skein_events::SpanRef;
use skein_model::MachineId;

use crate::fault::Fault;

/// A request to inject a fault.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct InjectJson {
    /// The fault, as an object or in the words of the command line.
    #[serde(deserialize_with = "object_or_text")]
    pub fault: Fault,
    /// The time after which the fault is healed automatically, in milliseconds. Without this field the
    /// fault lasts until it is healed through the API.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub for_ms: Option<u64>,
    /// Decides what `random` stands for. Without it, each injection chooses anew.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<u64>,
}

/// Deserializes a fault from an object, or from a string such as `partition iad lhr`.
fn object_or_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Fault, D::Error> {
    struct ObjectOrText;
    impl<'de> Visitor<'de> for ObjectOrText {
        type Value = Fault;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a fault, as an object or a string such as \"partition iad lhr\"")
        }
        fn visit_str<E: de::Error>(self, text: &str) -> Result<Fault, E> {
            text.parse().map_err(E::custom)
        }
        fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Fault, A::Error> {
            Fault::deserialize(MapAccessDeserializer::new(map))
        }
    }
    deserializer.deserialize_any(ObjectOrText)
}

/// An injected fault.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ActiveJson {
    /// The id for `chaos heal`: `f1`, `f2`, …
    pub id: String,
    /// The fault as it is written on the command line, such as `pause iad-1`.
    pub text: String,
    pub fault: Fault,
    /// The time until the fault is healed automatically, in milliseconds, or `null` if that is not planned.
    pub heals_in_ms: Option<u64>,
    /// Whether the fault is still active. A restart, for example, is over at once.
    pub active: bool,
    /// The affected Machines, for a fault of Machines.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub machines: Vec<MachineId>,
    /// The span of its injection; `None` from a testbed of an earlier version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub span: Option<SpanRef>,
    /// Why the fault can have no effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_names_the_fault_as_an_object_or_as_text() {
        let parse = serde_json::from_str::<InjectJson>;
        let text = parse(r#"{"fault":"partition iad lhr","for_ms":5}"#).unwrap();
        let object =
            parse(r#"{"fault":{"kind":"link","from":"iad","to":"lhr","link":"partition"},"for_ms":5}"#);
        assert_eq!(text, object.unwrap());
        let error = parse(r#"{"fault":"partition"}"#).unwrap_err().to_string();
        assert!(error.contains("usage: partition PLACE"), "{error}");
    }
}
