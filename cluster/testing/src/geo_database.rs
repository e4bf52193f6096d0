//! Writes a small database in the format of MaxMind (<https://maxmind.github.io/MaxMind-DB/>).

use std::net::Ipv4Addr;

use skein_model::region::Regions;

#[derive(Clone, Copy)]
enum Branch {
    Empty,
    Node(usize),
    /// The offset in the section of data.
    Data(usize),
}

fn text(text: &str) -> Vec<u8> {
    [&[0x40 | text.len() as u8], text.as_bytes()].concat()
}

fn map(entries: &[(&str, Vec<u8>)]) -> Vec<u8> {
    let pairs = entries.iter().flat_map(|(key, value)| text(key).into_iter().chain(value.iter().copied()));
    [0xe0 | entries.len() as u8].into_iter().chain(pairs).collect()
}

/// The bytes of a database that has each IPv4 network, such as `192.0.2.0/24`, at the place of a region.
pub fn geo_database(networks: &[(&str, &str)]) -> Vec<u8> {
    let mut tree = vec![[Branch::Empty; 2]];
    let mut data = Vec::new();
    for (network, region) in networks {
        let (ip, bits) = network.split_once('/').unwrap();
        let ip = ip.parse::<Ipv4Addr>().unwrap().to_bits();
        let bits = bits.parse::<u32>().unwrap();
        let mut node = 0;
        let side = |depth: u32| (ip >> (31 - depth)) as usize & 1;
        for depth in 0..bits - 1 {
            if let Branch::Node(next) = tree[node][side(depth)] {
                node = next;
            } else {
                tree[node][side(depth)] = Branch::Node(tree.len());
                node = tree.len();
                tree.push([Branch::Empty; 2]);
            }
        }
        tree[node][side(bits - 1)] = Branch::Data(data.len());
        let place = Regions::default().place(region.parse().unwrap()).unwrap();
        let double = |value: f64| [&[0x68][..], &value.to_be_bytes()].concat();
        let location = map(&[("latitude", double(place.latitude)), ("longitude", double(place.longitude))]);
        data.extend(map(&[("location", location)]));
    }
    let records = tree.iter().flatten().flat_map(|branch| {
        let value = match branch {
            Branch::Empty => tree.len(),
            Branch::Node(node) => *node,
            Branch::Data(offset) => tree.len() + 16 + offset,
        };
        (value as u32).to_be_bytes()
    });
    let short = |value: u8| vec![0xa1, value];
    let metadata = map(&[
        ("binary_format_major_version", short(2)),
        ("binary_format_minor_version", short(0)),
        ("build_epoch", vec![0x01, 0x02, 1]),
        ("database_type", text("Test-City")),
        ("description", map(&[("en", text("a test"))])),
        ("ip_version", short(4)),
        ("languages", vec![0x00, 0x04]),
        ("node_count", [&[0xc4][..], &(tree.len() as u32).to_be_bytes()].concat()),
        ("record_size", short(32)),
    ]);
    records.chain([0; 16]).chain(data).chain(*b"\xab\xcd\xefMaxMind.com").chain(metadata).collect()
}
