//! Reads the request headers with which a client selects Machines or regions.
//!
//! The most restrictive header takes precedence. A forced Machine overrides all others. Forced regions can be
//! combined with a preferred Machine, but override preferred regions. A header with an empty value is
//! ignored.

use http::{HeaderMap, HeaderName};
use skein_model::region::Regions;

use crate::balance;
use crate::headers::{FLY_FORCE_INSTANCE_ID, FLY_FORCE_REGION, FLY_PREFER_INSTANCE_ID, FLY_PREFER_REGION};

/// The Machines and regions that a client selects.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClientSelection {
    pub machine: Option<SelectedMachine>,
    /// The only permitted regions (codes or aliases), in order of preference. If none of the given regions
    /// exists, this is the given text, which matches no region.
    pub only: Vec<String>,
    /// Regions to try first, in order of preference.
    pub prefer: Vec<String>,
}

/// A Machine that a client selects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SelectedMachine {
    /// Only this Machine.
    Force(String),
    /// This Machine if it is available, otherwise another one.
    Prefer(String),
}

pub fn read_selection(headers: &HeaderMap, regions: &Regions) -> ClientSelection {
    // Fast path: most requests have none of these headers, and one pass over the names is cheaper than four
    // lookups.
    let is_selection_header = |name: &str| name.starts_with("fly-force-") || name.starts_with("fly-prefer-");
    if !headers.keys().any(|name| is_selection_header(name.as_str())) {
        return ClientSelection::default();
    }
    let text = |name: &HeaderName| {
        let value = headers.get(name)?.to_str().ok()?.trim();
        (!value.is_empty()).then_some(value)
    };
    if let Some(machine) = text(&FLY_FORCE_INSTANCE_ID) {
        return ClientSelection {
            machine: Some(SelectedMachine::Force(machine.to_owned())),
            ..ClientSelection::default()
        };
    }
    let only = text(&FLY_FORCE_REGION).map(|value| {
        let known = balance::named_regions(value, regions);
        if known.is_empty() { vec![value.to_owned()] } else { known }
    });
    let prefer = text(&FLY_PREFER_REGION).filter(|_| only.is_none());
    ClientSelection {
        machine: text(&FLY_PREFER_INSTANCE_ID).map(|machine| SelectedMachine::Prefer(machine.to_owned())),
        only: only.unwrap_or_default(),
        prefer: prefer.map(|value| balance::named_regions(value, regions)).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn selection(pairs: &[(&'static str, &'static str)]) -> ClientSelection {
        let headers = pairs
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        read_selection(&headers.collect(), &Regions::default())
    }

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn each_header_is_read() {
        assert_eq!(selection(&[]), ClientSelection::default());
        assert_eq!(selection(&[("fly-prefer-region", "iad,ord,us")]).prefer, names(&["iad", "ord", "us"]));
        assert_eq!(selection(&[("fly-force-region", "iad, ord")]).only, names(&["iad", "ord"]));
        let machine = |name| selection(&[(name, "90801679a10038")]).machine;
        assert_eq!(machine("fly-prefer-instance-id"), Some(SelectedMachine::Prefer("90801679a10038".into())));
        assert_eq!(machine("fly-force-instance-id"), Some(SelectedMachine::Force("90801679a10038".into())));
        let from_empty_values = selection(&[("fly-force-region", " "), ("fly-force-instance-id", "")]);
        assert_eq!(from_empty_values, ClientSelection::default());
    }

    #[test]
    fn forced_machines_and_regions_override_preferred_ones() {
        let all = [
            ("fly-force-instance-id", "1"),
            ("fly-force-region", "lhr"),
            ("fly-prefer-instance-id", "2"),
            ("fly-prefer-region", "iad"),
        ];
        assert_eq!(
            selection(&all),
            ClientSelection {
                machine: Some(SelectedMachine::Force("1".into())),
                ..ClientSelection::default()
            }
        );
        let without_forced_machine = ClientSelection {
            machine: Some(SelectedMachine::Prefer("2".into())),
            only: names(&["lhr"]),
            prefer: vec![],
        };
        assert_eq!(selection(&all[1..]), without_forced_machine);
        assert_eq!(selection(&all[2..]).prefer, names(&["iad"]));
    }

    #[test]
    fn unknown_regions_are_ignored_unless_all_are_unknown() {
        assert_eq!(selection(&[("fly-force-region", "zzz,lhr")]).only, names(&["lhr"]));
        assert_eq!(
            selection(&[("fly-force-region", "zzz")]).only,
            names(&["zzz"]),
            "an unknown region must not permit every region"
        );
        assert_eq!(selection(&[("fly-prefer-region", "zzz")]).prefer, names(&[]));
    }
}
