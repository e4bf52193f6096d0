use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

use super::*;
use crate::packets::summary::{Segment, Summary};

fn wide() -> Option<OwnedSemaphorePermit> {
    Arc::new(tokio::sync::Semaphore::new(1)).try_acquire_owned().ok()
}

/// The two ends of a connection between two stacks, and their drivers.
async fn connection() -> (impl Stream, impl Stream, JoinSet<()>) {
    let from = "[fdaa::1]:40000".parse().unwrap();
    let to = "[fdaa::2]:80".parse().unwrap();
    let (to_client, client_packets) = mpsc::channel(256);
    let (to_server, mut server_packets) = mpsc::channel(256);
    let sending = |to: mpsc::Sender<Vec<u8>>| move |bytes: &[u8]| to.try_send(bytes.to_vec()).is_ok();
    let (client, client_driver) = open(
        FlowAddresses { from: to, to: from },
        Opening::Connect,
        client_packets,
        sending(to_server),
        wide(),
    )
    .unwrap();
    let opening = Opening::Accept(server_packets.recv().await.unwrap());
    let (server, server_driver) =
        open(FlowAddresses { from, to }, opening, server_packets, sending(to_client), wide()).unwrap();
    let mut drivers = JoinSet::new();
    drivers.spawn(client_driver);
    drivers.spawn(server_driver);
    client.accepted().await.unwrap();
    (client, server, drivers)
}

#[tokio::test(start_paused = true)]
async fn received_bytes_can_be_read_long_after_the_last_packet() {
    let (mut client, mut server, drivers) = connection().await;
    server.shutdown().await.unwrap();
    assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    client.write_all(&[7; 50_000]).await.unwrap();
    client.shutdown().await.unwrap();
    drivers.join_all().await;
    tokio::time::sleep(TIMEOUT * 2).await;
    assert_eq!(server.read_to_end(&mut Vec::new()).await.unwrap(), 50_000);
}

/// The Machine's end of a connection, played packet by packet.
struct Machine {
    to_stack: mpsc::Sender<Vec<u8>>,
    from_stack: mpsc::Receiver<Vec<u8>>,
    addresses: FlowAddresses,
    next_to_send: TcpSeqNumber,
    next_to_receive: TcpSeqNumber,
    _driver: JoinSet<()>,
}

impl Machine {
    async fn accept(window: u16) -> (Self, impl Stream) {
        let addresses =
            FlowAddresses { from: "[fdaa::2]:80".parse().unwrap(), to: "[fdaa::1]:40000".parse().unwrap() };
        let (to_stack, packets) = mpsc::channel(256);
        let (to_machine, mut from_stack) = mpsc::channel(256);
        let deliver = move |bytes: &[u8]| to_machine.try_send(bytes.to_vec()).is_ok();
        let (stream, driver) = open(addresses, Opening::Connect, packets, deliver, wide()).unwrap();
        let next_to_receive = segment(&from_stack.recv().await.unwrap()).seq_number() + 1;
        let mut machine = Self {
            to_stack,
            from_stack,
            addresses,
            next_to_send: TcpSeqNumber(0),
            next_to_receive,
            _driver: JoinSet::from_iter([driver]),
        };
        machine.send(TcpControl::Syn, window).await;
        (machine, stream)
    }

    async fn send(&mut self, control: TcpControl, window: u16) {
        let FlowAddresses { from, to } = self.addresses;
        let ack = Some(self.next_to_receive);
        let packet = reply::empty_segment(from, to, control, self.next_to_send, ack, window).unwrap();
        self.next_to_send += control.len();
        self.to_stack.send(packet).await.unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    /// Opens the window, and takes the segments that come in order, up to the end of the stream.
    async fn read_to_end(&mut self) -> Vec<u8> {
        let mut received = Vec::new();
        self.send(TcpControl::None, 9_000).await;
        loop {
            let packet = tokio::time::timeout(KEEP_ALIVE / 2, self.from_stack.recv()).await;
            let packet = packet.expect("the connection stalls").unwrap();
            let segment = segment(&packet);
            if segment.seq_number() == self.next_to_receive && segment.segment_len() > 0 {
                received.extend(segment.payload());
                if segment.fin() {
                    return received;
                }
                self.next_to_receive += segment.segment_len();
                self.send(TcpControl::None, 9_000).await;
            }
        }
    }
}

fn segment(packet: &[u8]) -> TcpPacket<&[u8]> {
    TcpPacket::new_checked(parse_ip(packet).unwrap().3).unwrap()
}

#[tokio::test(start_paused = true)]
async fn faults_do_not_take_a_keep_alive_for_data() {
    let (mut machine, mut stream) = Machine::accept(9_000).await;
    let mut next_with_a_byte = async || loop {
        let packet = machine.from_stack.recv().await.unwrap();
        if segment(&packet).payload() == [0] {
            return Summary::of(&packet).unwrap().segment;
        }
    };
    assert_eq!(next_with_a_byte().await, Some(Segment::Empty));
    stream.write_all(&[0]).await.unwrap();
    assert_eq!(next_with_a_byte().await, Some(Segment::CarriesData));
}

#[tokio::test(start_paused = true)]
async fn end_of_a_segment_that_exceeds_the_window_is_not_the_end_of_the_stream() {
    let (mut machine, mut stream) = Machine::accept(9_000).await;
    // This Machine does not scale windows, so the second segment exceeds the window.
    let FlowAddresses { from, to } = machine.addresses;
    for control in [TcpControl::None, TcpControl::Fin] {
        let mut packet = reply::empty_segment(
            from,
            to,
            control,
            machine.next_to_send,
            Some(machine.next_to_receive),
            9_000,
        )
        .unwrap();
        packet.extend([7; 40_000]);
        let mut ip = smoltcp::wire::Ipv6Packet::new_unchecked(&mut packet);
        ip.set_payload_len(ip.payload_len() + 40_000);
        TcpPacket::new_unchecked(ip.payload_mut()).fill_checksum(&from.ip().into(), &to.ip().into());
        machine.to_stack.try_send(packet).unwrap();
        machine.next_to_send += 40_000;
    }
    let mut received = Vec::new();
    tokio::time::timeout(Duration::from_secs(1), stream.read_to_end(&mut received)).await.unwrap_err();
    assert_eq!(received.len(), usize::from(u16::MAX));
}

/// Linux discards segments and closes the window when a socket is out of memory.
async fn assert_discarded_bytes_are_sent_again(control_of_machine: TcpControl) {
    let (mut machine, mut stream) = Machine::accept(9_000).await;
    machine.send(control_of_machine, 9_000).await;
    stream.write_all(&[7; 3_000]).await.unwrap();
    stream.shutdown().await.unwrap();
    tokio::time::sleep(Duration::from_millis(1)).await;

    machine.next_to_receive += 1_000;
    machine.send(TcpControl::None, 0).await;
    while machine.from_stack.try_recv().is_ok() {}

    assert_eq!(machine.read_to_end().await, [7; 2_000]);
}

#[tokio::test(start_paused = true)]
async fn discarded_bytes_are_sent_again_when_the_window_opens() {
    assert_discarded_bytes_are_sent_again(TcpControl::None).await;
}

#[tokio::test(start_paused = true)]
async fn discarded_bytes_are_sent_again_to_a_machine_that_has_half_closed() {
    assert_discarded_bytes_are_sent_again(TcpControl::Fin).await;
}

#[tokio::test(start_paused = true)]
async fn machine_that_has_half_closed_can_pause_for_longer_than_the_timeout() {
    let (mut machine, mut stream) = Machine::accept(0).await;
    machine.send(TcpControl::Fin, 0).await;
    stream.write_all(&[7; 3_000]).await.unwrap();
    drop(stream);

    let resumes_at = Instant::now() + TIMEOUT * 3;
    while let Ok(packet) = tokio::time::timeout_at(resumes_at, machine.from_stack.recv()).await {
        if segment(&packet.expect("the connection has ended")).segment_len() > 0 {
            machine.send(TcpControl::None, 0).await;
        }
    }

    assert_eq!(machine.read_to_end().await, [7; 3_000]);
}
