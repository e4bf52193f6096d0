//! The ports of a testbed. They follow from names, so a cluster has the same ones at each start and on each host.

/// The first port. Linux takes those of outgoing connections from 32,768 on.
const FIRST: u32 = 20_000;
const COUNT: u32 = 12_000;
/// How many ports are tried before the system chooses one.
const TRIES: u32 = 4;

/// What stands for the app in the words of the shared address.
pub const SHARED: &str = "*";

/// The usual port of the thing with these names, and then those to try if it is in use.
pub fn candidates(words: &[&str]) -> impl Iterator<Item = u16> + use<> {
    // FNV-1a. Users write these ports into their files, so the function must never change.
    let bytes = words.iter().flat_map(|word| word.bytes().chain([0]));
    let hash = bytes.fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    (0..TRIES).map(move |more| (FIRST + (hash % COUNT + more) % COUNT) as u16)
}

/// The ports for a public port of an app at a node. `app` is [`SHARED`] for the shared address.
pub fn of_edge(
    cluster: &str,
    node: &str,
    app: &str,
    public: std::net::SocketAddr,
) -> impl Iterator<Item = u16> + use<> {
    candidates(&[cluster, node, app, if public.is_ipv4() { "4" } else { "6" }, &public.port().to_string()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_of_the_default_cluster_never_change() {
        let port =
            |public: &str| of_edge("default", "iad-1", SHARED, public.parse().unwrap()).next().unwrap();
        assert_eq!([port("203.0.113.1:80"), port("203.0.113.1:443")], [26_852, 28_375]);
    }
}
