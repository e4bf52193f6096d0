use skein_clock as clock;
use skein_otlp::Signal;

use super::*;
use crate::environment::tests::environment;
use crate::forward::outlet::lane_limits;

const MS: Duration = Duration::from_millis(1);

fn queue() -> Queue {
    Queue::new(lane_limits(Signal::Logs, &environment(&[], &[]).logs))
}

fn push(queue: &mut Queue, app: &str, bytes: usize, since: Instant) -> usize {
    let source = Source { app: Some(app.to_owned()), kind: SourceKind::Output };
    queue.push(&source, Queued { encoded: vec![0; bytes].into(), items: 1, since })
}

/// Lets the time pass until a batch is due.
fn next_batch(queue: &mut Queue, now: &mut Instant) -> Batch {
    loop {
        match queue.next(*now) {
            Next::Send(batch) => return batch,
            Next::Wait(until) => *now = until.unwrap(),
        }
    }
}

/// Apps write so many lines of a length each millisecond, for five seconds. Returns the lines of each that arrive.
fn delivered(apps: &[(usize, usize)], round_trip: Duration) -> Vec<usize> {
    let start = clock::now();
    let mut queue = queue();
    let mut in_flight: VecDeque<(Instant, Batch)> = VecDeque::new();
    let mut delivered = vec![0; apps.len()];
    let mut missing = 0;
    for ms in 0..10_000 {
        let now = start + MS * ms;
        if ms < 5_000 {
            for (app, (lines, bytes)) in apps.iter().enumerate() {
                missing += lines;
                (0..*lines).for_each(|_| missing -= push(&mut queue, &app.to_string(), *bytes, now));
            }
        }
        while let Some((_, batch)) = in_flight.pop_front_if(|(answered, _)| *answered <= now) {
            delivered[batch.source.app.as_ref().unwrap().parse::<usize>().unwrap()] += batch.items();
            missing -= batch.items();
            queue.on_ended(&batch, Some(now));
        }
        while let Next::Send(batch) = queue.next(now) {
            in_flight.push_back((now + round_trip, batch));
        }
    }
    assert_eq!(missing, 0, "each line has arrived or was counted");
    delivered
}

#[test]
fn distant_collector_keeps_up_with_5000_lines_a_second() {
    assert_eq!(delivered(&[(5, 400)], MS * 150), [25_000]);
}

#[test]
fn apps_that_flood_lose_only_their_own_lines() {
    let delivered = delivered(&[(1, 400), (8, 100), (8, 100), (4, 8_000), (4, 8_000), (4, 8_000)], MS * 500);
    assert_eq!(delivered[0], 5_000);
    assert!(delivered[1] < 40_000 && delivered[3] < 20_000, "{delivered:?}");
}

#[test]
fn batch_waits_for_an_absent_collector_with_growing_pauses() {
    let mut now = clock::now();
    let mut queue = queue();
    push(&mut queue, "shop", 1, now);
    let mut pauses = Vec::new();
    for _ in 0..100 {
        let before = now;
        let batch = next_batch(&mut queue, &mut now);
        pauses.push((now - before).as_millis());
        assert!(!queue.is_hopeless(&batch));
        queue.on_busy(batch, None, 0.0, now);
    }
    assert_eq!(pauses[1..9], [100, 200, 400, 800, 1_600, 3_200, 5_000, 5_000]);
}

#[test]
fn pause_that_the_collector_asks_for_holds_for_all_sources() {
    let mut now = clock::now();
    let mut queue = queue();
    push(&mut queue, "shop", 1, now);
    let batch = next_batch(&mut queue, &mut now);
    let end = now + MS * 30_000;
    queue.on_busy(batch, Some(end - now), 1.0, now);
    push(&mut queue, "other", 1, now);
    next_batch(&mut queue, &mut now);
    assert_eq!(now, end);
}

#[test]
fn batch_that_alone_keeps_failing_delays_no_other_and_is_given_up() {
    let mut now = clock::now();
    let mut queue = queue();
    push(&mut queue, "bad", 1, now);
    push(&mut queue, "good", 1, now);
    let is_given_up = (0..1_000).any(|_| {
        let batch = next_batch(&mut queue, &mut now);
        let is_hopeless = queue.is_hopeless(&batch);
        if batch.source.app.as_deref() == Some("bad") {
            queue.on_busy(batch, None, 0.5, now);
        } else {
            assert_eq!(now - batch.messages[0].since, queue.limits.batch_delay);
            queue.on_ended(&batch, Some(now));
            push(&mut queue, "good", 1, now);
        }
        is_hopeless
    });
    assert!(is_given_up);
}
