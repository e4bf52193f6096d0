//! `egress_addresses`: the pool of static egress addresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};
use skein_model::facts::AddressPair;

/// Pairs of addresses of this server. They are written as a list in which the first IPv4 address forms a pair with the
/// first IPv6 address, and so on.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "Vec<IpAddr>", into = "Vec<IpAddr>")]
pub struct EgressPool(Vec<AddressPair>);

impl EgressPool {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn pairs(&self) -> Vec<AddressPair> {
        self.0.clone()
    }
}

impl TryFrom<Vec<IpAddr>> for EgressPool {
    type Error = String;

    fn try_from(addresses: Vec<IpAddr>) -> Result<Self, String> {
        let mut known = BTreeSet::new();
        if let Some(twice) = addresses.iter().find(|ip| !known.insert(**ip)) {
            return Err(format!("the egress addresses have {twice} twice"));
        }
        if let Some(ip) = addresses.iter().find(|ip| ip.is_unspecified() || ip.is_multicast()) {
            return Err(format!("{ip} can't be an egress address"));
        }
        let v4: Vec<Ipv4Addr> = addresses
            .iter()
            .filter_map(|ip| if let IpAddr::V4(ip) = ip { Some(*ip) } else { None })
            .collect();
        let v6: Vec<Ipv6Addr> = addresses
            .iter()
            .filter_map(|ip| if let IpAddr::V6(ip) = ip { Some(*ip) } else { None })
            .collect();
        if v4.len() != v6.len() {
            return Err(format!(
                "as many IPv4 as IPv6 egress addresses are needed, since apps get them in pairs; there are {} and {}",
                v4.len(),
                v6.len()
            ));
        }
        Ok(Self(v4.into_iter().zip(v6).map(|(v4, v6)| AddressPair { v4, v6 }).collect()))
    }
}

impl From<EgressPool> for Vec<IpAddr> {
    fn from(EgressPool(pairs): EgressPool) -> Self {
        pairs.into_iter().flat_map(|pair| [IpAddr::V4(pair.v4), IpAddr::V6(pair.v6)]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::load;
    use super::*;

    fn pool(addresses: &str) -> Result<EgressPool, String> {
        let text =
            format!("name = \"a\"\nregion = \"iad\"\ndata_dir = \"/d\"\negress_addresses = {addresses}\n");
        load(&text).map(|config| config.egress_addresses).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn addresses_form_pairs_in_their_order() {
        let pairs = pool(r#"["192.0.2.7", "192.0.2.8", "2001:db8::7", "2001:db8::8"]"#).unwrap().pairs();
        let expected = [7, 8].map(|number: u16| AddressPair {
            v4: Ipv4Addr::new(192, 0, 2, number as u8),
            v6: Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, number),
        });
        assert_eq!(pairs, expected);
    }

    #[test]
    fn wrong_addresses_are_refused_with_the_reason() {
        for (addresses, named) in [
            (r#"["192.0.2.7"]"#, "in pairs; there are 1 and 0"),
            (r#"["192.0.2.7", "192.0.2.7"]"#, "192.0.2.7 twice"),
            (r#"["0.0.0.0", "2001:db8::7"]"#, "0.0.0.0"),
            (r#"["192.0.2.0/24"]"#, "192.0.2.0/24"),
        ] {
            let error = pool(addresses).unwrap_err();
            assert!(error.contains(named), "{error}");
        }
    }
}
