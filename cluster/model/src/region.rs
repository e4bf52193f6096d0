//! Regions: codes, coordinates, distances and aliases.
//!
//! Source: `reference/regions` of `superfly/docs`. The coordinates are those of the airport that gives the
//! region its code.

mod places;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A region's code: 2 to 8 lower-case letters or digits, for example `iad`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RegionCode([u8; 8]);

impl RegionCode {
    pub fn as_str(&self) -> &str {
        let end = self.0.iter().position(|b| *b == 0).unwrap_or(self.0.len());
        // Valid by construction: only ASCII bytes are ever stored.
        std::str::from_utf8(&self.0[..end]).unwrap_or_default()
    }

    /// Whether `text` is this code. The comparison avoids parsing `text`.
    fn equals(&self, text: &str) -> bool {
        let (begin, rest) = self.0.split_at(text.len().min(self.0.len()));
        // Codes are padded with zeros, which must not match a zero in `text`.
        begin == text.as_bytes() && !text.ends_with('\0') && rest.first().is_none_or(|next| *next == 0)
    }
}

/// Why a string is not a region code.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("region {0:?} is not valid: use 2 to 8 lower-case letters or digits, for example iad")]
pub struct InvalidRegion(pub String);

impl FromStr for RegionCode {
    type Err = InvalidRegion;
    fn from_str(value: &str) -> Result<Self, InvalidRegion> {
        let bytes = value.as_bytes();
        let valid = (2..=8).contains(&bytes.len())
            && bytes.iter().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
        if !valid {
            return Err(InvalidRegion(value.chars().take(40).collect()));
        }
        let mut code = [0; 8];
        code[..bytes.len()].copy_from_slice(bytes);
        Ok(Self(code))
    }
}
impl TryFrom<String> for RegionCode {
    type Error = InvalidRegion;
    fn try_from(value: String) -> Result<Self, InvalidRegion> {
        value.parse()
    }
}
impl From<RegionCode> for String {
    fn from(value: RegionCode) -> Self {
        value.as_str().to_owned()
    }
}
impl fmt::Display for RegionCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}
impl fmt::Debug for RegionCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A continent in the sense of the region aliases of `fly-replay`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Continent {
    Africa,
    /// Asia and the Pacific, including Oceania.
    AsiaPacific,
    Europe,
    NorthAmerica,
    SouthAmerica,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Region {
    pub code: RegionCode,
    /// The city, for display.
    pub name: String,
    /// Latitude in degrees north.
    pub latitude: f64,
    /// Longitude in degrees east.
    pub longitude: f64,
    /// Whether WireGuard peers can be created in the region.
    pub gateway: bool,
    /// The continent, which determines the region's aliases.
    pub continent: Continent,
    /// Whether the aliases `us` and `usa` include the region.
    pub united_states: bool,
}

type Row = (&'static str, &'static str, f64, f64, bool, Continent, bool);

use Continent::{Africa, AsiaPacific, Europe, NorthAmerica, SouthAmerica};

#[rustfmt::skip]
const TABLE: [Row; 18] = [
    ("ams", "Amsterdam, Netherlands",       52.31,    4.76, true,  Europe,       false),
    ("arn", "Stockholm, Sweden",            59.65,   17.92, true,  Europe,       false),
    ("bom", "Mumbai, India",                19.09,   72.87, true,  AsiaPacific,  false),
    ("cdg", "Paris, France",                49.01,    2.55, true,  Europe,       false),
    ("dfw", "Dallas, Texas (US)",           32.90,  -97.04, true,  NorthAmerica, true),
    ("ewr", "Secaucus, NJ (US)",            40.69,  -74.17, true,  NorthAmerica, true),
    ("fra", "Frankfurt, Germany",           50.03,    8.57, true,  Europe,       false),
    ("gru", "Sao Paulo, Brazil",           -23.43,  -46.47, false, SouthAmerica, false),
    ("iad", "Ashburn, Virginia (US)",       38.95,  -77.46, true,  NorthAmerica, true),
    ("jnb", "Johannesburg, South Africa",  -26.14,   28.25, false, Africa,       false),
    ("lax", "Los Angeles, California (US)", 33.94, -118.41, true,  NorthAmerica, true),
    ("lhr", "London, United Kingdom",       51.47,   -0.45, true,  Europe,       false),
    ("nrt", "Tokyo, Japan",                 35.76,  140.39, true,  AsiaPacific,  false),
    ("ord", "Chicago, Illinois (US)",       41.98,  -87.90, true,  NorthAmerica, true),
    ("sin", "Singapore, Singapore",          1.36,  103.99, true,  AsiaPacific,  false),
    ("sjc", "San Jose, California (US)",    37.36, -121.93, true,  NorthAmerica, true),
    ("syd", "Sydney, Australia",           -33.95,  151.18, true,  AsiaPacific,  false),
    ("yyz", "Toronto, Canada",              43.68,  -79.63, true,  NorthAmerica, false),
];

/// Whether the code belongs to a region that the platform has retired, so an old configuration may still name
/// it.
pub fn is_retired(code: RegionCode) -> bool {
    places::find(code.as_str()).is_some_and(|(.., was_region)| *was_region)
}

/// The regions of a cluster: the documented regions and those that the configuration adds.
#[derive(Debug, Clone, PartialEq)]
pub struct Regions(BTreeMap<RegionCode, Region>);

/// An unknown region code. The message suggests similar codes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("there is no region {code:?}; near ones are {}; `skein regions` lists all", near.join(", "))]
pub struct UnknownRegion {
    pub code: String,
    /// Up to three region codes: the nearest regions if the text names a place without a region. Otherwise
    /// regions whose name contains the text, and then the codes with the most similar spelling.
    pub near: Vec<String>,
}

/// A place on the earth, in degrees north and east.
#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
pub struct Place {
    pub latitude: f64,
    pub longitude: f64,
}

impl Place {
    /// The great-circle distance in kilometres.
    pub fn distance_km(self, other: Self) -> f64 {
        let la = self.latitude.to_radians();
        let lb = other.latitude.to_radians();
        let dlat = lb - la;
        let dlon = (other.longitude - self.longitude).to_radians();
        let h = (dlat / 2.0).sin().powi(2) + la.cos() * lb.cos() * (dlon / 2.0).sin().powi(2);
        2.0 * 6371.0 * h.sqrt().min(1.0).asin()
    }
}

impl Default for Regions {
    fn default() -> Self {
        let row = |&(code, name, latitude, longitude, gateway, continent, united_states): &Row| {
            let code: RegionCode = code.parse().ok()?;
            let name = name.to_owned();
            Some((code, Region { code, name, latitude, longitude, gateway, continent, united_states }))
        };
        Self(TABLE.iter().filter_map(row).collect())
    }
}

impl Regions {
    /// Returns the table with `region` added or replaced.
    pub fn with(mut self, region: Region) -> Self {
        self.0.insert(region.code, region);
        self
    }

    /// All regions, ordered by code.
    pub fn iter(&self) -> impl Iterator<Item = &Region> {
        self.0.values()
    }

    pub fn get(&self, code: RegionCode) -> Option<&Region> {
        self.0.get(&code)
    }

    /// Returns the region whose code is `text`.
    ///
    /// # Errors
    /// [`UnknownRegion`] with similar codes.
    pub fn find(&self, text: &str) -> Result<&Region, UnknownRegion> {
        if let Some(region) = text.parse().ok().and_then(|code| self.0.get(&code)) {
            return Ok(region);
        }
        let name = text.to_lowercase();
        // Limits the time for the comparison. Codes are short, so the rest of a long string cannot match.
        let spelling: String = text.chars().take(64).flat_map(char::to_lowercase).collect();
        let place = places::find(text)
            .map(|(_, _, latitude, longitude, _)| Place { latitude: *latitude, longitude: *longitude });
        let distance = |region: &Region| match place {
            Some(place) => {
                place.distance_km(Place { latitude: region.latitude, longitude: region.longitude }) as usize
            }
            None if name.len() > 3 && region.name.to_lowercase().contains(&name) => 0,
            None => strsim::osa_distance(&spelling, region.code.as_str()),
        };
        let mut near: Vec<(usize, &str)> =
            self.0.values().map(|region| (distance(region), region.code.as_str())).collect();
        near.sort_unstable();
        Err(UnknownRegion {
            code: text.chars().take(40).collect(),
            near: near.into_iter().take(3).map(|(_, code)| code.to_owned()).collect(),
        })
    }

    /// Great-circle distance in kilometres, or 0 if either region is unknown.
    pub fn distance_km(&self, a: RegionCode, b: RegionCode) -> f64 {
        self.place(a).zip(self.place(b)).map_or(0.0, |(a, b)| a.distance_km(b))
    }

    pub fn place(&self, code: RegionCode) -> Option<Place> {
        self.get(code).map(|region| Place { latitude: region.latitude, longitude: region.longitude })
    }

    /// The simulated round-trip time between two regions: 4 ms plus 1 ms for each 75 km. Zero within a
    /// region.
    pub fn simulated_rtt(&self, a: RegionCode, b: RegionCode) -> Duration {
        if a == b {
            return Duration::ZERO;
        }
        Duration::from_micros(((4.0 + self.distance_km(a, b) / 75.0) * 1000.0) as u64)
    }

    /// Whether the alias or code `name` includes the region `code`. False if `name` is neither an alias nor a
    /// code.
    pub fn covers(&self, name: &str, code: RegionCode) -> bool {
        code.equals(name) || (is_alias(name) && self.matches(name, code) == Some(true))
    }

    /// Like [`Self::covers`], but returns `None` if `name` is neither an alias nor a known code.
    ///
    /// The aliases are `apac`, `eu`, `na`, `sa`, `us`, `usa` and `any`.
    pub fn matches(&self, name: &str, code: RegionCode) -> Option<bool> {
        let is_in = |continent| self.get(code).is_some_and(|region| region.continent == continent);
        match name {
            // Fast path: most names are codes of a known region.
            _ if code.equals(name) && self.get(code).is_some() => Some(true),
            "any" => Some(true),
            "apac" => Some(is_in(AsiaPacific)),
            "eu" => Some(is_in(Europe)),
            "na" => Some(is_in(NorthAmerica)),
            "sa" => Some(is_in(SouthAmerica)),
            "us" | "usa" => Some(self.get(code).is_some_and(|region| region.united_states)),
            other => Some(self.get(other.parse().ok()?)?.code == code),
        }
    }
}

/// Whether `name` is an alias. Compared as text, since a request that names regions checks this for every
/// Machine in another region.
fn is_alias(name: &str) -> bool {
    matches!(name, "any" | "apac" | "eu" | "na" | "sa" | "us" | "usa")
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALIASES: [&str; 7] = ["any", "apac", "eu", "na", "sa", "us", "usa"];

    fn code(text: &str) -> RegionCode {
        text.parse().unwrap()
    }

    #[test]
    fn default_table_has_all_documented_regions() {
        assert_eq!(Regions::default().iter().count(), 18);
    }

    #[test]
    fn covers_agrees_with_matches() {
        let regions = Regions::default();
        for region in regions.iter() {
            let codes = regions.iter().map(|region| region.code.as_str());
            for name in codes.chain(ALIASES).chain(["", "xyz", "any "]) {
                let matches = regions.matches(name, region.code) == Some(true);
                assert_eq!(regions.covers(name, region.code), matches, "{name} {}", region.code);
            }
        }
        assert!(!regions.covers("iad\0", code("iad")));
        assert_eq!(regions.matches("iad\0", code("iad")), None);
        assert!(ALIASES.iter().all(|alias| regions.matches(alias, code("iad")).is_some()));
    }

    #[test]
    fn unknown_code_is_an_error_with_similar_codes() {
        let error = Regions::default().find("lhx").unwrap_err();
        assert_eq!(error.near.len(), 3);
        assert!(error.near.contains(&"lhr".to_owned()), "{error}");
        for wrong in ["lrh", "LHR "] {
            let error = Regions::default().find(wrong).unwrap_err();
            assert_eq!(error.near[0], "lhr", "{error}");
        }
        assert_eq!(
            Regions::default().find("Tokyo").unwrap_err().near[0],
            "nrt",
            "the name of a city is recognized"
        );
    }

    #[test]
    fn name_of_a_place_suggests_the_nearest_regions() {
        let near = |text| Regions::default().find(text).unwrap_err().near;
        assert_eq!(near("den"), ["dfw", "lax", "ord"]);
        assert_eq!(near("Madrid")[0], "cdg");
        assert_eq!(near("sea")[0], "sjc");
    }

    #[test]
    fn simulated_round_trip_grows_with_distance() {
        let regions = Regions::default();
        let rtt = |a, b| regions.simulated_rtt(code(a), code(b));
        assert!(rtt("iad", "lhr") < rtt("iad", "nrt"));
        assert!((rtt("iad", "lhr").as_millis() as i64 - 83).abs() <= 3, "{:?}", rtt("iad", "lhr"));
        assert_eq!(rtt("iad", "iad"), Duration::ZERO);
        assert_eq!(rtt("iad", "nrt"), rtt("nrt", "iad"));
    }

    #[test]
    fn aliases_match_continents_and_unknown_names_match_nothing() {
        let regions = Regions::default();
        assert_eq!(regions.matches("us", code("iad")), Some(true));
        assert_eq!(regions.matches("us", code("yyz")), Some(false));
        assert_eq!(regions.matches("na", code("yyz")), Some(true));
        assert_eq!(regions.matches("eu", code("lhr")), Some(true));
        assert_eq!(regions.matches("lhr", code("lhr")), Some(true));
        assert_eq!(regions.matches("zzz", code("lhr")), None);
    }
}
