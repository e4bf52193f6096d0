use tokio::io::duplex;
use tokio_util::sync::CancellationToken;

use tokio::io::AsyncReadExt as _;

use super::*;

const WEBSOCKET: RelayOptions = RelayOptions { websocket: true, idle: None };

struct TestRelay {
    client: tokio::io::DuplexStream,
    machine: tokio::io::DuplexStream,
    stopping: CancellationToken,
    relayed: tokio::task::JoinSet<RelayResult>,
    /// Cancelled when the relay gives up its slot.
    slot: CancellationToken,
}

fn start_relay(relay_options: RelayOptions) -> TestRelay {
    let (client, client_side) = duplex(1 << 16);
    let (machine, machine_side) = duplex(1 << 16);
    let stopping = CancellationToken::new();
    let stop_signal = stopping.clone();
    let mut relayed = tokio::task::JoinSet::new();
    let slot = CancellationToken::new();
    let guard = slot.clone().drop_guard();
    relayed.spawn(async move {
        relay(
            client_side,
            machine_side,
            relay_options,
            guard,
            stop_signal.cancelled(),
            std::future::pending(),
        )
        .await
    });
    TestRelay { client, machine, stopping, relayed, slot }
}

/// An unmasked text frame.
fn text(payload: &[u8]) -> Vec<u8> {
    [&[0x81, payload.len() as u8][..], payload].concat()
}

async fn expect(stream: &mut tokio::io::DuplexStream, bytes: &[u8]) {
    let mut read = vec![0; bytes.len()];
    stream.read_exact(&mut read).await.unwrap();
    assert_eq!(read, bytes);
}

#[tokio::test]
async fn close_frame_is_inserted_between_frames_in_both_directions() {
    let TestRelay { mut client, mut machine, stopping, mut relayed, .. } = start_relay(WEBSOCKET);
    let frame = text(b"hello");
    machine.write_all(&frame[..3]).await.unwrap();
    expect(&mut client, &frame[..3]).await;
    stopping.cancel();
    // The client is between two frames, so the Machine gets a masked close frame at once.
    let mut close = [0; 8];
    machine.read_exact(&mut close).await.unwrap();
    assert_eq!(close[..2], [0x88, 0x82]);
    let mask = [close[2], close[3], close[4], close[5]];
    assert_eq!(&close[..], close_frame(SERVICE_RESTART, Some(mask)));
    // The Machine first completes its current frame. Bytes after that frame are not relayed.
    machine.write_all(&[&frame[3..], &text(b"too late")].concat()).await.unwrap();
    expect(&mut client, &[&frame[3..], &close_frame(SERVICE_RESTART, None)].concat()).await;
    // Both sides answer the close frame, which ends the relay.
    client.write_all(&close_frame(SERVICE_RESTART, Some([1, 2, 3, 4]))).await.unwrap();
    machine.write_all(&close_frame(SERVICE_RESTART, None)).await.unwrap();
    let result = relayed.join_next().await.unwrap().unwrap();
    assert_eq!((result.end, result.sent, result.received), (RelayEnd::Stopping, frame.len() as u64, 0));
    let mut rest = Vec::new();
    client.read_to_end(&mut rest).await.unwrap();
    machine.read_to_end(&mut rest).await.unwrap();
    assert_eq!(rest, b"");
}

#[tokio::test(start_paused = true)]
async fn relay_ends_without_an_answer_to_the_close_frame() {
    let TestRelay { mut client, mut machine, stopping, mut relayed, .. } = start_relay(WEBSOCKET);
    stopping.cancel();
    expect(&mut client, &close_frame(SERVICE_RESTART, None)).await;
    let result = relayed.join_next().await.unwrap().unwrap();
    assert_eq!(result.end, RelayEnd::Stopping);
    let mut rest = Vec::new();
    machine.read_to_end(&mut rest).await.unwrap();
    assert_eq!(rest.len(), 8, "a close frame, then the end");
}

#[tokio::test]
async fn relay_adds_no_close_frame_to_a_regular_close() {
    let TestRelay { mut client, mut machine, stopping, mut relayed, .. } = start_relay(WEBSOCKET);
    let close = close_frame(1000, None);
    machine.write_all(&close).await.unwrap();
    expect(&mut client, &close).await;
    stopping.cancel();
    client.write_all(&close_frame(1000, Some([1, 2, 3, 4]))).await.unwrap();
    relayed.join_next().await.unwrap().unwrap();
    let mut rest = Vec::new();
    client.read_to_end(&mut rest).await.unwrap();
    assert_eq!(rest, b"", "no second close frame");
}

#[tokio::test]
async fn raw_connection_keeps_half_close_and_survives_a_drain() {
    let TestRelay { mut client, mut machine, stopping, mut relayed, .. } =
        start_relay(RelayOptions { websocket: false, idle: None });
    stopping.cancel();
    client.write_all(b"\x81 any bytes").await.unwrap();
    client.shutdown().await.unwrap();
    let mut received = Vec::new();
    machine.read_to_end(&mut received).await.unwrap();
    assert_eq!(received, b"\x81 any bytes");
    machine.write_all(b"later").await.unwrap();
    expect(&mut client, b"later").await;
    drop(machine);
    let result = relayed.join_next().await.unwrap().unwrap();
    assert_eq!((result.end, result.received, result.sent), (RelayEnd::Done, 11, 5));
}

#[tokio::test(start_paused = true)]
async fn idle_half_closed_connection_gives_up_its_slot_and_stays_usable_until_a_drain() {
    let TestRelay { mut client, mut machine, stopping, mut relayed, slot } =
        start_relay(RelayOptions { websocket: false, idle: None });
    machine.shutdown().await.unwrap();
    let began = tokio::time::Instant::now();
    client.read_to_end(&mut Vec::new()).await.unwrap();
    slot.cancelled().await;
    assert!(began.elapsed() >= HALF_CLOSED_TIMEOUT);

    tokio::time::sleep(HALF_CLOSED_TIMEOUT * 10).await;
    client.write_all(b"late").await.unwrap();
    expect(&mut machine, b"late").await;

    stopping.cancel();
    assert_eq!(relayed.join_next().await.unwrap().unwrap().end, RelayEnd::Done);
}

#[tokio::test]
async fn idle_timeout_resets_a_connection_whose_bytes_are_not_taken() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    client.write_all(b"more than the Machine takes").await.unwrap();
    let (client_side, _) = listener.accept().await.unwrap();
    client_side.readable().await.unwrap();
    let (_machine, machine_side) = duplex(1);
    let options = RelayOptions { websocket: false, idle: Some(Duration::from_millis(50)) };
    let never = std::future::pending;
    assert_eq!(relay(client_side, machine_side, options, (), never(), never()).await.end, RelayEnd::Idle);
    assert_eq!(client.read(&mut [0]).await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
}
