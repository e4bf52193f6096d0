//! Compact serialization of ids, for `#[serde(with = ..)]` in the frames that every request sends. The text
//! form that other frames use costs some microseconds for each request.

use std::fmt;

use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serializer};

pub(super) mod app {
    use ulid::Ulid;

    use super::{Deserialize, Deserializer, Serializer};
    use crate::id::AppId;

    pub(in super::super) fn serialize<S: Serializer>(id: &AppId, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u128(id.0.0)
    }

    pub(in super::super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<AppId, D::Error> {
        u128::deserialize(deserializer).map(|bits| AppId(Ulid(bits)))
    }
}

pub(super) mod machine {
    use super::{Deserialize, Deserializer, Serializer};
    use crate::id::MachineId;

    pub(in super::super) fn serialize<S: Serializer>(
        id: &MachineId,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(id.bits())
    }

    pub(in super::super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<MachineId, D::Error> {
        u64::deserialize(deserializer).map(MachineId::from_bits)
    }
}

pub(super) mod region {
    use super::{Deserializer, RegionCodeVisitor, Serializer};
    use crate::region::RegionCode;

    pub(in super::super) fn serialize<S: Serializer>(
        region: &RegionCode,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(region.as_str())
    }

    pub(in super::super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<RegionCode, D::Error> {
        deserializer.deserialize_str(RegionCodeVisitor)
    }
}

struct RegionCodeVisitor;

impl Visitor<'_> for RegionCodeVisitor {
    type Value = crate::region::RegionCode;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a region's code")
    }

    fn visit_str<E: Error>(self, code: &str) -> Result<Self::Value, E> {
        code.parse().map_err(E::custom)
    }
}
