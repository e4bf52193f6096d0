//! Types for names and ids.
//!
//! Each type parses with [`FromStr`] and prints with `Display`, and both round-trip. Every value is valid,
//! including deserialized values.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use http::HeaderValue;
use serde::{Deserialize, Serialize};
use ulid::Ulid;

use crate::region::RegionCode;

/// Why a string is not a valid name or id. The caller of the API or command caused the error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{kind} {value:?} is not valid: {rule}")]
pub struct InvalidId {
    /// The kind of name or id that was expected.
    pub kind: &'static str,
    /// The given text, truncated to 80 characters.
    pub value: String,
    /// The rule that the text breaks.
    pub rule: &'static str,
}

impl InvalidId {
    fn new(kind: &'static str, value: &str, rule: &'static str) -> Self {
        Self { kind, value: value.chars().take(80).collect(), rule }
    }
}

macro_rules! text_id {
    ($(#[$doc:meta])* $name:ident, $kind:literal, $rule:literal, $valid:expr) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(Arc<str>);

        impl $name {
            /// The name or id as text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }
        impl FromStr for $name {
            type Err = InvalidId;
            fn from_str(value: &str) -> Result<Self, InvalidId> {
                let valid: fn(&str) -> bool = $valid;
                if valid(value) {
                    Ok(Self(value.into()))
                } else {
                    Err(InvalidId::new($kind, value, $rule))
                }
            }
        }
        impl TryFrom<String> for $name {
            type Error = InvalidId;
            fn try_from(value: String) -> Result<Self, InvalidId> {
                value.parse()
            }
        }
        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.0.as_ref().to_owned()
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:?}", &*self.0)
            }
        }
    };
}

fn is_label(value: &str, max: usize) -> bool {
    !value.is_empty()
        && value.len() <= max
        && value.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
        && !value.starts_with('-')
        && !value.ends_with('-')
}

text_id!(
    /// An app's name, unique in the cluster. It is a DNS label (`<app>.internal`).
    AppName,
    "app name",
    "use 1 to 63 lower-case letters, digits and inner dashes",
    |v| is_label(v, 63)
);
/// `AppName` has the order, equality and hash of its text, so maps can be searched with `&str`.
impl std::borrow::Borrow<str> for AppName {
    fn borrow(&self) -> &str {
        &self.0
    }
}
text_id!(
    /// A host name at which clients reach an app, or a wildcard: `*.` and a host name, which matches exactly
    /// one more label.
    HostName,
    "host name",
    "use two or more labels of lower-case letters, digits and inner dashes, 253 characters at most; the first may be *",
    |v| {
        let name = v.strip_prefix("*.").unwrap_or(v);
        let last = name.rsplit('.').next().unwrap_or_default();
        v.len() <= 253
            && name.contains('.')
            && name.split('.').all(|part| is_label(part, 63))
            // A numeric last label would make the name an IP address.
            && !last.bytes().all(|b| b.is_ascii_digit())
    }
);
/// `HostName` has the order, equality and hash of its text, so maps can be searched with `&str`.
impl std::borrow::Borrow<str> for HostName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

/// Quotes a host name for a command that users paste into a shell, which would expand the `*` of a wildcard.
pub fn quote_wildcard(hostname: &str) -> Cow<'_, str> {
    if hostname.starts_with('*') { Cow::Owned(format!("'{hostname}'")) } else { Cow::Borrowed(hostname) }
}

text_id!(OrgSlug, "organization", "use 1 to 63 lower-case letters, digits and inner dashes", |v| is_label(
    v, 63
));
text_id!(
    /// The name of a network inside an organization.
    NetworkName,
    "network name",
    "use 1 to 63 letters, digits and dashes, beginning with a letter",
    |v| v.len() <= 63
        && v.starts_with(|c: char| c.is_ascii_alphabetic())
        && v.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
);
text_id!(
    /// A node's name, unique in the cluster, for example `iad-1`.
    NodeName,
    "node name",
    "use 1 to 63 lower-case letters, digits and inner dashes",
    |v| is_label(v, 63)
);
text_id!(
    /// A process group of an app, for example `app` or `worker`.
    ProcessGroup,
    "process group",
    "use 1 to 63 letters, digits, dashes and underscores",
    |v| !v.is_empty()
        && v.len() <= 63
        && v.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
);

text_id!(
    /// A WireGuard peer's name, unique in its organization. It is a DNS label (`<name>._peer.internal`).
    PeerName,
    "peer name",
    "use 1 to 63 lower-case letters, digits and inner dashes",
    |v| is_label(v, 63)
);

text_id!(
    /// The name of a secret, which is also the name of its environment variable.
    SecretName,
    "secret",
    "use 1 to 255 letters, digits and underscores, not beginning with a digit",
    |v| (1..=255).contains(&v.len())
        && !v.starts_with(|c: char| c.is_ascii_digit())
        && v.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
);
text_id!(VolumeName, "volume name", "use 1 to 30 letters, digits and underscores", |v| (1..=30)
    .contains(&v.len())
    && v.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_'));
text_id!(
    /// The id of a volume, for example `vol_01hmx5q9`. It is used as a directory name.
    VolumeId,
    "volume id",
    "it begins with vol_, and 8 to 40 lower-case letters and digits follow",
    |v| v.strip_prefix("vol_").is_some_and(is_directory_name)
);

text_id!(
    /// The id of a volume snapshot, for example `vs_01macyhjtkm2ptxgx90qxmmjht3`. It is used as a directory
    /// name, and ends with the number of the node that stores the snapshot.
    SnapshotId,
    "snapshot id",
    "it begins with vs_, and 27 or more lower-case letters and digits follow",
    |v| v.strip_prefix("vs_").is_some_and(|rest| {
        is_directory_name(rest) && rest.get(ulid::ULID_LEN..).is_some_and(|node| node.parse::<u32>().is_ok())
    })
);

fn is_directory_name(text: &str) -> bool {
    (8..=40).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit())
}

/// Text from the wall clock (milliseconds since the Unix epoch) and random bits. Newer strings sort after older
/// ones.
fn directory_name(unix_ms: u64, rng: &mut impl crate::Random) -> String {
    let random = (u128::from(rng.next_u64()) << 64) | u128::from(rng.next_u64());
    Ulid::from_parts(unix_ms, random).to_string().to_lowercase()
}

impl std::borrow::Borrow<str> for ProcessGroup {
    fn borrow(&self) -> &str {
        self.as_str()
    }
}

impl std::borrow::Borrow<str> for VolumeId {
    fn borrow(&self) -> &str {
        self.as_str()
    }
}

impl VolumeId {
    /// Generates an id from the wall clock (milliseconds since the Unix epoch) and random bits.
    pub fn generate(unix_ms: u64, rng: &mut impl crate::Random) -> Self {
        Self(format!("vol_{}", directory_name(unix_ms, rng)).into())
    }
}

impl SnapshotId {
    /// Generates an id from the node's number, the wall clock (milliseconds since the Unix epoch) and random
    /// bits.
    pub fn generate(node: NodeNumber, unix_ms: u64, rng: &mut impl crate::Random) -> Self {
        Self(format!("vs_{}{node}", directory_name(unix_ms, rng)).into())
    }

    pub fn node(&self) -> NodeNumber {
        // Parsing has checked that the id ends with a number.
        NodeNumber(
            self.0.get("vs_".len() + ulid::ULID_LEN..).and_then(|node| node.parse().ok()).unwrap_or_default(),
        )
    }
}

impl NetworkName {
    pub fn default_network() -> Self {
        Self("default".into())
    }
}

impl ProcessGroup {
    /// The process group of an app that names none. flyctl uses the same default.
    pub fn default_group() -> Self {
        Self("app".into())
    }
}

/// A Machine's id: 14 lower-case hexadecimal digits, unique in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct MachineId(u64);

impl MachineId {
    /// The id with the low 56 bits of `bits`.
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits & 0x00ff_ffff_ffff_ffff)
    }

    /// The 56 bits of the id.
    pub fn bits(self) -> u64 {
        self.0
    }
}

impl fmt::Display for MachineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:014x}", self.0)
    }
}
impl fmt::Debug for MachineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:014x}", self.0)
    }
}
impl FromStr for MachineId {
    type Err = InvalidId;
    fn from_str(value: &str) -> Result<Self, InvalidId> {
        let hex = |b: u8| b.is_ascii_digit() || (b'a'..=b'f').contains(&b);
        let rule = "a Machine id is 14 lower-case hexadecimal digits";
        if value.len() != 14 || !value.bytes().all(hex) {
            return Err(InvalidId::new("Machine id", value, rule));
        }
        u64::from_str_radix(value, 16).map(Self).map_err(|_| InvalidId::new("Machine id", value, rule))
    }
}
impl TryFrom<String> for MachineId {
    type Error = InvalidId;
    fn try_from(value: String) -> Result<Self, InvalidId> {
        value.parse()
    }
}
impl From<MachineId> for String {
    fn from(value: MachineId) -> Self {
        value.to_string()
    }
}

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident, $kind:literal, $inner:ty) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
        impl FromStr for $name {
            type Err = InvalidId;
            fn from_str(value: &str) -> Result<Self, InvalidId> {
                value.parse().map(Self).map_err(|_| InvalidId::new($kind, value, "a whole number is needed"))
            }
        }
    };
}
number_id!(
    /// A node's number. The cluster store assigns numbers from 1 and never reuses them. The number is part of the
    /// addresses in the private network (6PN), and the node's id in Raft.
    NodeNumber,
    "node number",
    u32
);
number_id!(
    /// A network's id. The cluster store assigns ids from 1 and never reuses them.
    NetworkId,
    "network id",
    u32
);

macro_rules! ulid_id {
    ($(#[$doc:meta])* $name:ident, $kind:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(pub Ulid);
        impl $name {
            /// Generates an id from the wall clock (milliseconds since the Unix epoch) and 80 random bits.
            pub fn generate(unix_ms: u64, rng: &mut impl crate::Random) -> Self {
                let random = (u128::from(rng.next_u64()) << 64) | u128::from(rng.next_u64());
                Self(Ulid::from_parts(unix_ms, random))
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
        impl FromStr for $name {
            type Err = InvalidId;
            fn from_str(value: &str) -> Result<Self, InvalidId> {
                Ulid::from_string(value)
                    .ok()
                    // The `ulid` crate also accepts lower case and overflowing values, which would not
                    // round-trip.
                    .filter(|ulid| ulid.to_string() == value)
                    .map(Self)
                    .ok_or_else(|| InvalidId::new($kind, value, "26 characters of Crockford's base 32 are needed"))
            }
        }
        impl TryFrom<String> for $name {
            type Error = InvalidId;
            fn try_from(value: String) -> Result<Self, InvalidId> {
                value.parse()
            }
        }
        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.to_string()
            }
        }
    };
}
ulid_id!(
    /// An app's id. The app's name is only used to look up the id.
    AppId,
    "app id"
);
ulid_id!(OrgId, "organization id");
ulid_id!(
    /// An API token's public id, not the secret.
    TokenId,
    "token id"
);
ulid_id!(PolicyId, "network policy id");
ulid_id!(
    /// One version of a Machine's configuration (`instance_id` in the API).
    VersionId,
    "version id"
);

/// A request's id, as in `Fly-Request-Id`: a ULID, `-` and the edge's region.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RequestId {
    /// Timestamp and random bits.
    pub ulid: Ulid,
    /// The region of the edge that received the request.
    pub region: RegionCode,
}

impl From<RequestId> for HeaderValue {
    fn from(id: RequestId) -> Self {
        // The `std::fmt` machinery is several times slower, and every request needs this value.
        let mut text = [0; ulid::ULID_LEN + 1 + 8];
        let mut ulid = [0; ulid::ULID_LEN];
        let region = id.region.as_str().as_bytes();
        let end = ulid::ULID_LEN + 1 + region.len();
        text[..ulid::ULID_LEN].copy_from_slice(id.ulid.array_to_str(&mut ulid).as_bytes());
        text[ulid::ULID_LEN] = b'-';
        text[ulid::ULID_LEN + 1..end].copy_from_slice(region);
        // Both parts are ASCII.
        Self::from_bytes(&text[..end]).unwrap_or(Self::from_static(""))
    }
}
impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut buffer = [0; ulid::ULID_LEN];
        write!(f, "{}-{}", self.ulid.array_to_str(&mut buffer), self.region)
    }
}
impl From<RequestId> for String {
    fn from(id: RequestId) -> Self {
        id.to_string()
    }
}
impl TryFrom<String> for RequestId {
    type Error = InvalidId;
    fn try_from(value: String) -> Result<Self, InvalidId> {
        value.parse()
    }
}
impl FromStr for RequestId {
    type Err = InvalidId;
    fn from_str(value: &str) -> Result<Self, InvalidId> {
        let invalid = || InvalidId::new("request id", value, "it looks like 01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad");
        let (ulid, region) = value.split_once('-').ok_or_else(invalid)?;
        let ulid = Ulid::from_string(ulid).ok().filter(|u| u.to_string() == ulid).ok_or_else(invalid)?;
        Ok(Self { ulid, region: region.parse().map_err(|_| invalid())? })
    }
}

/// A trace id (W3C Trace Context): 32 lower-case hexadecimal digits, not all 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TraceId(pub u128);

impl fmt::Display for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}
impl FromStr for TraceId {
    type Err = InvalidId;
    fn from_str(value: &str) -> Result<Self, InvalidId> {
        let digits = value.len() == 32
            && value.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte));
        digits
            .then(|| u128::from_str_radix(value, 16).ok())
            .flatten()
            .filter(|number| *number != 0)
            .map(Self)
            .ok_or_else(|| InvalidId::new("trace id", value, "32 lower-case hexadecimal digits are needed"))
    }
}
impl From<TraceId> for String {
    fn from(id: TraceId) -> Self {
        id.to_string()
    }
}
impl TryFrom<String> for TraceId {
    type Error = InvalidId;
    fn try_from(value: String) -> Result<Self, InvalidId> {
        value.parse()
    }
}

/// The first 16 bytes of the SHA-256 of a Machine's configuration in canonical JSON. Gossip carries this hash
/// instead of the configuration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ConfigHash(pub [u8; 16]);

impl fmt::Display for ConfigHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}
impl fmt::Debug for ConfigHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
impl FromStr for ConfigHash {
    type Err = InvalidId;
    fn from_str(value: &str) -> Result<Self, InvalidId> {
        let invalid =
            || InvalidId::new("configuration hash", value, "32 lower-case hexadecimal digits are needed");
        let mut bytes = [0; 16];
        let digits = value.as_bytes();
        if digits.len() != 32 || digits.iter().any(u8::is_ascii_uppercase) {
            return Err(invalid());
        }
        for (byte, pair) in bytes.iter_mut().zip(digits.as_chunks::<2>().0) {
            let text = std::str::from_utf8(pair).map_err(|_| invalid())?;
            if text.starts_with('+') {
                return Err(invalid());
            }
            *byte = u8::from_str_radix(text, 16).map_err(|_| invalid())?;
        }
        Ok(Self(bytes))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn round_trips<T: FromStr<Err = InvalidId> + fmt::Display + PartialEq + fmt::Debug>(value: &str) {
        let parsed: T = value.parse().unwrap();
        assert_eq!(parsed.to_string(), value);
    }

    #[test]
    fn snapshot_id_names_its_node() {
        let id: SnapshotId = "vs_01macyhjtkm2ptxgx90qxmmjht42".parse().unwrap();
        assert_eq!(id.node(), NodeNumber(42));
        assert!(
            "vs_01macyhjtkm2ptxgx90qxmmjht".parse::<SnapshotId>().is_err(),
            "the node's number is missing"
        );
    }

    #[test]
    fn names_and_ids_round_trip() {
        round_trips::<AppName>("my-app-2");
        round_trips::<HostName>("www.example.org");
        round_trips::<HostName>("*.example.org");
        round_trips::<NetworkName>("Blue-7");
        round_trips::<NodeName>("iad-1");
        round_trips::<MachineId>("0123456789abcd");
        round_trips::<SnapshotId>("vs_01macyhjtkm2ptxgx90qxmmjht3");
        round_trips::<AppId>("01JNRQ9VVKJ7HZFMJWJB3M3RYN");
        round_trips::<RequestId>("01JNRQ9VVKJ7HZFMJWJB3M3RYN-iad");
        round_trips::<TraceId>("0af7651916cd43dd8448eb211c80319c");
        round_trips::<ConfigHash>("000102030405060708090a0b0c0d0e0f");
    }

    #[test]
    fn invalid_names_are_rejected_with_the_rule() {
        for bad in ["", "A", "-a", "a-", "a_b", "a.b", &"a".repeat(64)] {
            assert!(bad.parse::<AppName>().is_err(), "{bad}");
        }
        let long = format!("{}.org", "a.".repeat(126));
        for bad in [
            "",
            "org",
            "*.org",
            "*",
            "*.*.org",
            "www.*.org",
            "a..org",
            ".org",
            "a.org.",
            "A.org",
            "192.0.2.1",
            &long,
        ] {
            assert!(bad.parse::<HostName>().is_err(), "{bad}");
        }
        assert!("7blue".parse::<NetworkName>().is_err());
        assert!("0123456789ABCD".parse::<MachineId>().is_err());
        let error = "x".parse::<MachineId>().unwrap_err();
        assert_eq!(
            error.to_string(),
            "Machine id \"x\" is not valid: a Machine id is 14 lower-case hexadecimal digits"
        );
    }

    proptest! {
        #[test]
        fn every_machine_id_round_trips(bits: u64) {
            let id = MachineId::from_bits(bits);
            prop_assert_eq!(id.to_string().parse::<MachineId>().unwrap(), id);
            prop_assert_eq!(id.to_string().len(), 14);
        }

        #[test]
        fn parsing_arbitrary_text_never_panics_and_round_trips(text in ".{0,80}") {
            if let Ok(id) = text.parse::<HostName>() { prop_assert_eq!(id.as_str(), &text); }
            if let Ok(id) = text.parse::<AppName>() { prop_assert_eq!(id.as_str(), &text); }
            if let Ok(id) = text.parse::<RequestId>() {
                prop_assert_eq!(id.to_string(), text.clone());
                let header = HeaderValue::from(id);
                prop_assert_eq!(header.as_bytes(), text.as_bytes());
            }
            if let Ok(id) = text.parse::<ConfigHash>() { prop_assert_eq!(id.to_string(), text.clone()); }
            if let Ok(id) = text.parse::<VersionId>() { prop_assert_eq!(id.to_string(), text); }
        }
    }
}
