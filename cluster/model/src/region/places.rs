//! Airports that are not regions, so that an error for such a name can suggest the nearest regions.

/// Code, city, latitude (degrees north), longitude (degrees east), and whether the platform once had a region
/// there. Old configurations may still name such regions.
pub(super) type AirportRow = (&'static str, &'static str, f64, f64, bool);

#[rustfmt::skip]
const AIRPORTS: [AirportRow; 44] = [
    ("akl", "Auckland",        -37.01,  174.79, false),
    ("atl", "Atlanta",          33.64,  -84.43, true),
    ("bkk", "Bangkok",          13.69,  100.75, false),
    ("blr", "Bangalore",        13.20,   77.71, false),
    ("bog", "Bogota",            4.70,  -74.15, true),
    ("bos", "Boston",           42.37,  -71.02, true),
    ("cai", "Cairo",            30.12,   31.41, false),
    ("cph", "Copenhagen",       55.62,   12.65, false),
    ("del", "Delhi",            28.57,   77.10, false),
    ("den", "Denver",           39.86, -104.67, true),
    ("dub", "Dublin",           53.42,   -6.27, false),
    ("dxb", "Dubai",            25.25,   55.36, true),
    ("eze", "Buenos Aires",    -34.82,  -58.54, true),
    ("fco", "Rome",             41.80,   12.25, false),
    ("gdl", "Guadalajara",      20.52, -103.31, true),
    ("gig", "Rio de Janeiro",  -22.81,  -43.25, true),
    ("hel", "Helsinki",         60.32,   24.96, false),
    ("hkg", "Hong Kong",        22.31,  113.91, true),
    ("icn", "Seoul",            37.46,  126.44, false),
    ("ist", "Istanbul",         41.28,   28.75, true),
    ("jfk", "New York",         40.64,  -73.78, false),
    ("kix", "Osaka",            34.43,  135.24, false),
    ("lis", "Lisbon",           38.77,   -9.13, false),
    ("los", "Lagos",             6.58,    3.32, false),
    ("mad", "Madrid",           40.47,   -3.57, true),
    ("mel", "Melbourne",       -37.67,  144.84, true),
    ("mia", "Miami",            25.80,  -80.29, true),
    ("muc", "Munich",           48.35,   11.79, false),
    ("nbo", "Nairobi",          -1.32,   36.93, false),
    ("osl", "Oslo",             60.19,   11.10, false),
    ("otp", "Bucharest",        44.57,   26.10, true),
    ("per", "Perth",           -31.94,  115.97, false),
    ("phx", "Phoenix",          33.43, -112.01, true),
    ("prg", "Prague",           50.10,   14.26, false),
    ("qro", "Queretaro",        20.62, -100.19, true),
    ("scl", "Santiago",        -33.39,  -70.79, true),
    ("sea", "Seattle",          47.45, -122.31, true),
    ("sfo", "San Francisco",    37.62, -122.38, false),
    ("tlv", "Tel Aviv",         32.01,   34.89, false),
    ("vie", "Vienna",           48.11,   16.57, false),
    ("waw", "Warsaw",           52.17,   20.97, true),
    ("yul", "Montreal",         45.47,  -73.74, true),
    ("yvr", "Vancouver",        49.19, -123.18, false),
    ("zrh", "Zurich",           47.46,    8.55, false),
];

/// Returns the place with this code or city. Case does not matter.
pub(super) fn find(text: &str) -> Option<&'static AirportRow> {
    let text = text.trim();
    AIRPORTS
        .iter()
        .find(|(code, city, ..)| text.eq_ignore_ascii_case(code) || text.eq_ignore_ascii_case(city))
}
