//! Finds the place of an address in the operator's database, which has the format of MaxMind.

use std::convert::Infallible;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use maxminddb::{MaxMindDbError, Reader};
use serde::Deserialize;
use skein_cluster::metrics::Families;
use skein_model::region::Place;
use tokio::task::spawn_blocking;

/// How often the file is checked for a change.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The largest file, in bytes. The common databases of cities have about 100 MB.
const MAX_BYTES: u64 = 1 << 30;

/// The place of each continent's users, for databases that have only countries.
const CONTINENTS: [(&str, f64, f64); 6] = [
    ("AF", 2.0, 22.0),
    ("AS", 25.0, 105.0),
    ("EU", 50.0, 10.0),
    ("NA", 39.0, -92.0),
    ("OC", -31.0, 148.0),
    ("SA", -18.0, -56.0),
];

#[derive(Deserialize)]
struct Entry<'a> {
    location: Option<Location>,
    #[serde(borrow)]
    continent: Option<Continent<'a>>,
}

#[derive(Deserialize)]
struct Location {
    latitude: Option<f64>,
    longitude: Option<f64>,
}

#[derive(Deserialize)]
struct Continent<'a> {
    code: Option<&'a str>,
}

impl Entry<'_> {
    fn place(self) -> Option<Place> {
        let exact = self.location.and_then(|location| location.latitude.zip(location.longitude));
        let code = self.continent.and_then(|continent| continent.code);
        let rough = CONTINENTS
            .iter()
            .find(|(known, ..)| Some(*known) == code)
            .map(|(_, north, east)| (*north, *east));
        exact.or(rough).map(|(latitude, longitude)| Place { latitude, longitude })
    }
}

#[derive(Default)]
pub(crate) struct Places {
    /// A copy in memory, so that a file that is overwritten harms no lookup.
    database: ArcSwapOption<Reader<Vec<u8>>>,
    /// Why the file can't be used now.
    pub(crate) problem: ArcSwapOption<String>,
    failed_lookups: AtomicU64,
}

impl Places {
    pub(crate) fn has_database(&self) -> bool {
        self.database.load().is_some()
    }

    /// The place of an address, and the length of the prefix that has this place.
    pub(crate) fn find(&self, ip: IpAddr) -> Option<(Place, u8)> {
        let database = self.database.load();
        let database =
            database.as_ref().filter(|database| ip.is_ipv4() || database.metadata().ip_version == 6)?;
        let find = || -> Result<_, MaxMindDbError> {
            let found = database.lookup(ip)?;
            let Some(place) = found.decode::<Entry<'_>>()?.and_then(Entry::place) else { return Ok(None) };
            Ok(Some((place, found.network()?.prefix())))
        };
        find().unwrap_or_else(|error| {
            if self.failed_lookups.fetch_add(1, Ordering::Relaxed).is_multiple_of(10_000) {
                tracing::error!(%error, "an entry of `dns.geo_database` is damaged; replace the file");
            }
            None
        })
    }

    /// Reads the file whenever it has changed. While it is missing or damaged, the last good version stays in use.
    pub(crate) async fn follow(&self, file: &Path) -> Infallible {
        let mut known = None;
        loop {
            let metadata = tokio::fs::metadata(file).await;
            let version = metadata.ok().map(|file| (file.ino(), file.len(), file.ctime(), file.ctime_nsec()));
            if known.replace(version) != Some(version) {
                self.load(file).await;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn load(&self, file: &Path) {
        let path = file.to_owned();
        match spawn_blocking(move || read(path)).await.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(database) => {
                tracing::info!(file = %file.display(), "the database of places is loaded");
                self.database.store(Some(Arc::new(database)));
                self.problem.store(None);
            }
            Err(error) => {
                let instead = match self.has_database() {
                    true => "its last good version stays in use",
                    false => "clients get the edges of this name server's region",
                };
                let problem =
                    format!("`dns.geo_database` {} can't be used ({error}), so {instead}", file.display());
                tracing::error!("{problem}");
                self.problem.store(Some(Arc::new(problem)));
            }
        }
    }

    pub(crate) fn metrics(&self) -> Families {
        let mut families = Families::default();
        let help = "1 while the file of `dns.geo_database` is missing or damaged.";
        families.gauges(
            "skein_dns_geo_database_unusable",
            help,
            [(vec![], f64::from(self.problem.load().is_some()))],
        );
        let help = "Lookups in that database that met a damaged entry.";
        families.counters(
            "skein_dns_geo_failed_lookups",
            help,
            [(vec![], self.failed_lookups.load(Ordering::Relaxed))],
        );
        families
    }
}

fn read(file: PathBuf) -> Result<Reader<Vec<u8>>, String> {
    let metadata = std::fs::metadata(&file).map_err(|error| error.to_string())?;
    if !metadata.is_file() || metadata.len() > MAX_BYTES {
        return Err("it is no file of at most 1 GiB".to_owned());
    }
    let bytes = std::fs::read(file).map_err(|error| error.to_string())?;
    if bytes.starts_with(&[0x1f, 0x8b]) {
        return Err("it is compressed; unpack the .mmdb file".to_owned());
    }
    Reader::from_source(bytes).map_err(|error| error.to_string())
}
