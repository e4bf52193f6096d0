//! Passes the direct connections of Machines to other hosts on to the next process of the node, through the socket keeper.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};
use skein_model::codec::{CodecError, Format};
use skein_model::sixpn::{FlowAddresses, PrivateAddress};
use skein_splice::{Checkpoint, EndState};
use skein_wireguard::{KeptConnection, OutboundFlow, PacketRouter, TcpNamespace};
use socket_keeper::{KeptSockets, Parcel};
use tokio::task::spawn_blocking;

/// Its version also stands for the addresses in the namespace. A process resets the connections of an unknown version.
const FORMAT: Format<Manifest> = Format::new("kept connections");

/// The bytes of a parcel. Its descriptors are the interface, the listener, and then the sockets of each connection.
#[derive(Debug, Serialize, Deserialize)]
struct Manifest {
    next_number: u32,
    connections: Vec<ConnectionRow>,
}

#[derive(Debug, Serialize, Deserialize)]
struct ConnectionRow {
    machine: Ipv6Addr,
    from: SocketAddr,
    to: SocketAddr,
    number: u32,
    first_sequence: u32,
    /// Whether a socket to the other host follows the one in the namespace.
    has_server: bool,
    client: EndRow,
    server: EndRow,
}

#[derive(Debug, Serialize, Deserialize)]
struct EndRow {
    /// The bytes themselves follow the manifest, in the order of the rows.
    unwritten: usize,
    is_closed: bool,
    is_gone: bool,
}

#[derive(Debug, thiserror::Error)]
enum TakeError {
    #[error(transparent)]
    Keeper(#[from] io::Error),
    #[error(transparent)]
    Format(#[from] CodecError),
    #[error("their list does not match the bytes and sockets that were kept")]
    Mismatch,
}

/// Gives the keeper the connections that can go on. If that fails, they are reset.
pub(crate) async fn leave(router: &PacketRouter, sockets: KeptSockets) {
    let leaving = async {
        let Some(namespace) = router.hand_over().await? else { return Ok(()) };
        let count = namespace.connections.len();
        spawn_blocking(move || sockets.leave_parcel(pack(namespace))).await??;
        tracing::info!(count, "connections of Machines to other hosts wait for the next process");
        io::Result::Ok(())
    };
    if let Err(error) = leaving.await {
        tracing::warn!(%error, "the connections of Machines to other hosts can't be kept, and are reset");
    }
}

/// The namespace of the previous process with its connections, if it has left any.
pub(crate) fn take(sockets: &KeptSockets) -> Option<TcpNamespace> {
    let taken =
        sockets.take_parcel().map_err(TakeError::from).and_then(|parcel| parcel.map(unpack).transpose());
    taken.unwrap_or_else(|error| {
        tracing::warn!(%error, "the connections of Machines from before the restart can't be taken over, and are reset");
        None
    })
}

fn pack(namespace: TcpNamespace) -> Parcel {
    let mut descriptors = vec![namespace.device, namespace.listener];
    let mut unwritten = Vec::new();
    let mut end_row = |end: EndState| {
        unwritten.extend_from_slice(&end.unwritten);
        EndRow { unwritten: end.unwritten.len(), is_closed: end.is_closed, is_gone: end.is_gone }
    };
    let mut connections = Vec::new();
    for kept in namespace.connections {
        connections.push(ConnectionRow {
            machine: kept.flow.caller.address(),
            from: kept.flow.addresses.from,
            to: kept.flow.addresses.to,
            number: kept.number,
            first_sequence: kept.first_sequence,
            has_server: kept.server.is_some(),
            client: end_row(kept.checkpoint.client),
            server: end_row(kept.checkpoint.server),
        });
        descriptors.push(kept.client);
        descriptors.extend(kept.server);
    }

    let manifest = FORMAT.encode(&Manifest { next_number: namespace.next_number, connections });
    let length = (manifest.len() as u64).to_le_bytes();
    Parcel { bytes: [&length[..], &manifest, &unwritten].concat(), descriptors }
}

fn unpack(parcel: Parcel) -> Result<TcpNamespace, TakeError> {
    let (length, rest) = parcel.bytes.split_first_chunk().ok_or(TakeError::Mismatch)?;
    let (manifest, mut unwritten) =
        rest.split_at_checked(u64::from_le_bytes(*length) as usize).ok_or(TakeError::Mismatch)?;
    let Manifest { next_number, connections: rows } = FORMAT.decode(manifest)?;

    let mut descriptors = parcel.descriptors.into_iter();
    let mut next_descriptor = || descriptors.next().ok_or(TakeError::Mismatch);
    let mut end_state = |row: EndRow| {
        let bytes = unwritten.split_off(..row.unwritten).ok_or(TakeError::Mismatch)?;
        Ok::<_, TakeError>(EndState {
            unwritten: bytes.to_vec(),
            is_closed: row.is_closed,
            is_gone: row.is_gone,
        })
    };
    let device = next_descriptor()?;
    let listener = next_descriptor()?;
    let mut connections = Vec::new();
    for row in rows {
        let caller = PrivateAddress::of(row.machine).ok_or(TakeError::Mismatch)?;
        connections.push(KeptConnection {
            flow: OutboundFlow { caller, addresses: FlowAddresses { from: row.from, to: row.to } },
            number: row.number,
            first_sequence: row.first_sequence,
            client: next_descriptor()?,
            server: row.has_server.then(&mut next_descriptor).transpose()?,
            checkpoint: Checkpoint { client: end_state(row.client)?, server: end_state(row.server)? },
        });
    }
    Ok(TcpNamespace { device, listener, next_number, connections })
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::OwnedFd;

    use super::*;

    /// One connection as version 1 of the format has it. Later binaries must read these bytes, or refuse their version.
    fn first_version() -> Parcel {
        let machine: Ipv6Addr = "fdaa:0:1:0:1:0:3:2".parse().unwrap();
        let addresses = [0, 172, 19, 0, 2, 200, 0, 192, 0, 2, 1, 80];
        let manifest = [&[1, 9, 1][..], &machine.octets(), &addresses, &[8, 7, 1, 0, 1, 0, 3, 0, 1]].concat();
        let bytes = [&(manifest.len() as u64).to_le_bytes()[..], &manifest, b"end"].concat();
        let descriptors = (0..4).map(|_| OwnedFd::from(File::open("/dev/null").unwrap())).collect();
        Parcel { bytes, descriptors }
    }

    #[test]
    fn first_version_is_read_and_written() {
        let namespace = unpack(first_version()).unwrap();

        let [kept] = &namespace.connections[..] else { panic!("{namespace:?}") };
        assert_eq!((namespace.next_number, kept.number, kept.first_sequence), (9, 8, 7));
        assert_eq!(kept.flow.addresses.to, "192.0.2.1:80".parse().unwrap());
        assert_eq!(kept.checkpoint.client, EndState { is_closed: true, ..EndState::default() });
        assert_eq!(
            kept.checkpoint.server,
            EndState { unwritten: b"end".into(), is_closed: false, is_gone: true }
        );
        assert_eq!(pack(namespace).bytes, first_version().bytes);
    }

    #[test]
    fn parcel_that_lacks_a_byte_or_a_socket_or_has_another_version_is_refused() {
        let damages: [fn(&mut Parcel); 3] = [
            |parcel| parcel.bytes.truncate(parcel.bytes.len() - 1),
            |parcel| parcel.descriptors.truncate(3),
            |parcel| parcel.bytes[8] = 2,
        ];
        for damage in damages {
            let mut parcel = first_version();
            damage(&mut parcel);
            assert!(unpack(parcel).is_err());
        }
    }
}
