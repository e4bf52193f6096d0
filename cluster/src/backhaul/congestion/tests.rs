//! The rates here are those of simulated time.

use super::line::{Flow, Line, Shape};
use super::*;

const CLEAN: Shape = Shape {
    mbit: 20.0,
    rtt_ms: 80.0,
    queue_ms: 50.0,
    is_policer: false,
    jitter_ms: 0.0,
    loss: 0.0,
    reorder: 0.0,
};

async fn connect(line: &Line) -> Flow {
    let mut transport = TransportConfig::default();
    configure(&mut transport);
    line.connect(transport).await
}

/// Sends what an idle link does.
async fn probe(flow: &Flow, seconds: u64) {
    for _ in 0..seconds * 4 {
        flow.sender.send_datagram(vec![0; 20].into()).unwrap();
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn random_loss_does_not_throttle_a_link() {
    for shape in [Shape { loss: 0.03, ..CLEAN }, Shape { loss: 0.01, jitter_ms: 10.0, ..CLEAN }] {
        let mbit = connect(&Line::new(shape)).await.download(8).await;
        assert!(mbit > 12.0, "{mbit} with {shape:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn reordered_packets_do_not_count_as_lost() {
    let flow = connect(&Line::new(Shape { reorder: 0.1, queue_ms: 500.0, ..CLEAN })).await;
    assert!(flow.download(4).await > 12.0);
    // A packet that overtakes the end of the handshake cannot be read.
    assert!(flow.loss() < 0.002, "{}", flow.loss());
}

#[tokio::test(start_paused = true)]
async fn longer_route_is_not_taken_for_a_queue() {
    let line = Line::new(Shape { rtt_ms: 20.0, ..CLEAN });
    let flow = connect(&line).await;
    flow.download(1).await;
    line.set(Shape { loss: 0.01, ..CLEAN });
    let mbit = flow.download(15).await;
    assert!(mbit > 10.0, "{mbit}");
}

#[tokio::test(start_paused = true)]
async fn window_grows_quickly_on_a_route_that_has_just_become_long() {
    let line = Line::new(Shape { rtt_ms: 1.0, ..CLEAN });
    let flow = connect(&line).await;
    probe(&flow, 1).await;
    line.set(Shape { rtt_ms: 150.0, ..CLEAN });
    let mbit = flow.download(4).await;
    assert!(mbit > 10.0, "{mbit}");
}

#[tokio::test(start_paused = true)]
async fn packet_that_crosses_a_change_of_the_route_does_not_throttle_the_link() {
    let long = Shape { mbit: 50.0, rtt_ms: 150.0, ..CLEAN };
    let line = Line::new(Shape { rtt_ms: 20.0, ..long });
    let flow = connect(&line).await;
    probe(&flow, 1).await;
    flow.sender.send_datagram(vec![0; 20].into()).unwrap();
    tokio::time::sleep(Duration::from_millis(10)).await;
    line.set(long);
    let slowest = flow.slowest_page(4).await;
    assert!(slowest < Duration::from_millis(1_500), "{slowest:?}");
}

#[tokio::test(start_paused = true)]
async fn outage_of_an_idle_link_does_not_throttle_it_later() {
    let line = Line::new(CLEAN);
    let flow = connect(&line).await;
    for loss in [0.0, 1.0, 0.0] {
        line.set(Shape { loss, ..CLEAN });
        probe(&flow, 2).await;
    }
    let mbit = flow.download(3).await;
    assert!(mbit > 10.0, "{mbit}");
}

#[tokio::test(start_paused = true)]
async fn bottleneck_is_not_overrun_with_or_without_a_queue() {
    for (queue_ms, most) in [(50.0, 0.03), (5.0, 0.08)] {
        let flow = connect(&Line::new(Shape { queue_ms, ..CLEAN })).await;
        assert!(flow.download(10).await > 12.0);
        assert!(flow.loss() < most, "{} with a queue of {queue_ms} ms", flow.loss());
    }
}

#[tokio::test(start_paused = true)]
async fn small_window_does_not_wait_for_delayed_acknowledgements() {
    // The path and its queue hold about ten packets.
    let mbit = connect(&Line::new(Shape { rtt_ms: 2.0, queue_ms: 4.0, ..CLEAN })).await.download(4).await;
    assert!(mbit > 15.0, "{mbit}");
}

#[tokio::test(start_paused = true)]
async fn link_shares_the_line_with_ordinary_cubic() {
    let line = Line::new(CLEAN);
    let flow = connect(&line).await;
    flow.download(3).await;
    let rival = line.connect(TransportConfig::default()).await;
    let (own, other) = tokio::join!(flow.download(20), rival.download(20));
    assert!(own.min(other) > CLEAN.mbit / 4.0, "{own} and {other}");
}

#[tokio::test(start_paused = true)]
async fn link_shares_a_policer_with_ordinary_cubic() {
    for rtt_ms in [2.0, 20.0, 80.0] {
        let line = Line::new(Shape { rtt_ms, is_policer: true, ..CLEAN });
        let flow = connect(&line).await;
        let rival = line.connect(TransportConfig::default()).await;
        let (own, other) = tokio::join!(flow.download(12), rival.download(12));
        // `bench wan` requires a tenth too. At 80 ms, the share depends much on the first losses.
        assert!(own.min(other) > CLEAN.mbit / 10.0, "{own} and {other} at {rtt_ms} ms");
        assert!(flow.loss() < rival.loss() + 0.08, "{} and {} at {rtt_ms} ms", flow.loss(), rival.loss());
    }
}
