//! The headers that the Machine gets, for several attempts.
//!
//! An attempt consumes the map, because hyper takes ownership of it. Most requests have one attempt, so only
//! a compact copy of the client's headers is kept, in one allocation; another map is built from it when
//! needed. Cloning the map itself would cost many times as much.

use http::header::TRANSFER_ENCODING;
use http::{HeaderMap, HeaderName, HeaderValue};
use skein_routing::headers;
use skein_routing::headers::{Forward, RequestLoop};

/// Bytes that the copy needs for a header in addition to its name and value: the length of the name, the
/// length of the value, and the sensitive flag.
const HEADER_OVERHEAD: usize = 4 + 4 + 1;

#[derive(Debug)]
pub(crate) struct MachineHeaders<'c> {
    /// `None` after an attempt has taken the map.
    map: Option<HeaderMap>,
    copy: Vec<u8>,
    forward: Forward<'c>,
    /// Whether the request has a body of unknown length.
    chunked: bool,
    /// The protocol of an upgrade. Boxed: most requests have none.
    protocol: Option<Box<HeaderValue>>,
}

impl<'c> MachineHeaders<'c> {
    /// Converts the client's headers to those for the Machine.
    ///
    /// # Errors
    /// [`RequestLoop`] if the request has passed this cluster too often, with the client's headers.
    pub(crate) fn new(
        map: HeaderMap,
        forward: Forward<'c>,
        chunked: bool,
        protocol: Option<HeaderValue>,
    ) -> Result<Self, (RequestLoop, HeaderMap)> {
        let mut machine_headers =
            Self { map: None, copy: pack(&map), forward, chunked, protocol: protocol.map(Box::new) };
        let mut map = map;
        match machine_headers.convert(&mut map) {
            Ok(()) => machine_headers.map = Some(map),
            Err(passes) => return Err((passes, map)),
        }
        Ok(machine_headers)
    }

    pub(crate) fn id(&self) -> &HeaderValue {
        &self.forward.request_id
    }

    pub(crate) fn map(&mut self) -> &HeaderMap {
        if self.map.is_none() {
            self.map = Some(self.rebuild());
        }
        self.map.get_or_insert_default()
    }

    /// The client's headers with these names. This costs much less than [`Self::map`] once the map is taken.
    pub(crate) fn select(&self, names: &[HeaderName]) -> HeaderMap {
        unpack(&self.copy, |name| names.iter().any(|wanted| wanted.as_str().as_bytes() == name))
    }

    /// Takes the map for an attempt. The first map may have spare capacity. Later calls build the map again.
    pub(crate) fn take(&mut self) -> HeaderMap {
        self.map.take().unwrap_or_else(|| self.rebuild())
    }

    fn convert(&self, map: &mut HeaderMap) -> Result<(), RequestLoop> {
        headers::to_machine(map, &self.forward)?;
        if self.chunked {
            map.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        if let Some(protocol) = &self.protocol {
            headers::set_upgrade(map, (**protocol).clone());
        }
        Ok(())
    }

    /// Builds a further map, for an attempt beside the one that has taken the first.
    pub(crate) fn rebuild(&self) -> HeaderMap {
        let mut map = unpack(&self.copy, |_| true);
        // `new` has converted the same headers without an error.
        let _same: Result<(), RequestLoop> = self.convert(&mut map);
        map
    }
}

/// Copies headers into one allocation.
fn pack(map: &HeaderMap) -> Vec<u8> {
    let size =
        |(name, value): (&HeaderName, &HeaderValue)| HEADER_OVERHEAD + name.as_str().len() + value.len();
    let mut copy = Vec::with_capacity(map.iter().map(size).sum());
    for (name, value) in map {
        let name = name.as_str().as_bytes();
        // The lengths fit: the limit for a head in node.toml is a 32-bit number.
        copy.extend_from_slice(&(name.len() as u32).to_le_bytes());
        copy.extend_from_slice(&(value.len() as u32).to_le_bytes());
        copy.push(value.is_sensitive().into());
        copy.extend_from_slice(name);
        copy.extend_from_slice(value.as_bytes());
    }
    copy
}

fn unpack(mut copy: &[u8], is_wanted: impl Fn(&[u8]) -> bool) -> HeaderMap {
    let wanted = std::iter::from_fn(|| next_header(&mut copy)).filter(|header| is_wanted(header.name));
    let parse = |header: PackedHeader<'_>| {
        let mut value = HeaderValue::from_bytes(header.value).ok()?;
        value.set_sensitive(header.is_sensitive);
        Some((HeaderName::from_bytes(header.name).ok()?, value))
    };
    wanted.filter_map(parse).collect()
}

struct PackedHeader<'a> {
    name: &'a [u8],
    value: &'a [u8],
    is_sensitive: bool,
}

/// The next header of a copy; `None` at its end.
fn next_header<'a>(copy: &mut &'a [u8]) -> Option<PackedHeader<'a>> {
    let (name, rest) = copy.split_first_chunk()?;
    let (value, rest) = rest.split_first_chunk()?;
    let (sensitive, rest) = rest.split_first()?;
    let (name, rest) = rest.split_at_checked(u32::from_le_bytes(*name) as usize)?;
    let (value, rest) = rest.split_at_checked(u32::from_le_bytes(*value) as usize)?;
    *copy = rest;
    Some(PackedHeader { name, value, is_sensitive: *sensitive != 0 })
}

#[cfg(test)]
mod tests {
    use http::Version;
    use proptest::prelude::*;
    use skein_routing::headers::SharedHeaders;

    use super::*;

    proptest! {
        #[test]
        fn taken_headers_can_be_built_again(
            headers in proptest::collection::vec(
                (
                    prop_oneof![Just("via".to_owned()), Just("x-forwarded-for".to_owned()), "[a-z][a-z0-9-]{0,12}"],
                    proptest::collection::vec(prop_oneof![Just(9u8), 32..127u8, 128..=255u8], 0..40),
                    any::<bool>(),
                ),
                0..20,
            ),
            chunked: bool,
            upgrades: bool,
        ) {
            let mut map = HeaderMap::new();
            for (name, value, sensitive) in &headers {
                let mut value = HeaderValue::from_bytes(value).unwrap();
                value.set_sensitive(*sensitive);
                map.append(HeaderName::from_bytes(name.as_bytes()).unwrap(), value);
            }
            let shared =
                SharedHeaders::new("[::1]:5".parse().unwrap(), "[::2]:80".parse().unwrap(), "iad".parse().unwrap());
            let request_id = HeaderValue::from_static("id");
            let forward =
                Forward { shared: &shared, request_id, tls: false, version: Version::HTTP_11, start_us: 7 };
            let protocol = upgrades.then_some(HeaderValue::from_static("websocket"));
            let vias: Vec<_> = map.get_all("via").iter().cloned().collect();
            let mut machine_headers = MachineHeaders::new(map, forward, chunked, protocol).unwrap();
            prop_assert_eq!(machine_headers.select(&[http::header::VIA]).values().cloned().collect::<Vec<_>>(), vias);
            let first = machine_headers.take();
            prop_assert!(machine_headers.map.is_none());
            prop_assert_eq!(first.contains_key(TRANSFER_ENCODING), chunked);
            prop_assert_eq!(first.get("upgrade").is_some(), upgrades);
            prop_assert_eq!(machine_headers.map(), &first);
            let second = machine_headers.take();
            prop_assert_eq!(&second, &first);
            let sensitive = |map: &HeaderMap| map.values().map(HeaderValue::is_sensitive).collect::<Vec<_>>();
            prop_assert_eq!(sensitive(&second), sensitive(&first));
        }
    }
}
