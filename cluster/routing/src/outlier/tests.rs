use super::*;

/// When the Machine's current state began.
const STATE_MS: u64 = 1;
const GET: Repetition = Repetition::Concurrent;

/// A Machine with a known usual response time of 1 ms.
fn machine_with_known_response_time() -> Outlier {
    let machine = Outlier::default();
    for now in 0..u64::from(MIN_RESPONSES) {
        machine.record_request(STATE_MS, now);
        machine.record_response(now, 1);
    }
    machine
}

#[test]
fn ejection_time_doubles_with_each_failure_to_connect() {
    let machine = Outlier::default();
    assert!(!machine.is_ejected(STATE_MS, 1, GET));
    machine.record_connect_failure(STATE_MS, 1_000);
    assert!(machine.is_ejected(STATE_MS, 1_999, GET) && !machine.is_ejected(STATE_MS, 2_000, GET));
    machine.record_connect_failure(STATE_MS, 2_000);
    assert!(machine.is_ejected(STATE_MS, 3_999, GET) && !machine.is_ejected(STATE_MS, 4_000, GET));
    machine.failures.store(40, Ordering::Relaxed);
    machine.record_connect_failure(STATE_MS, 5_000);
    assert!(
        machine.is_ejected(STATE_MS, 34_999, GET) && !machine.is_ejected(STATE_MS, 35_000, GET),
        "never longer than {MAX_EJECTION:?}"
    );
    machine.record_request(STATE_MS, 35_000);
    machine.record_response(35_001, 1);
    machine.record_connect_failure(STATE_MS, 36_000);
    assert!(
        machine.is_ejected(STATE_MS, 36_999, GET) && !machine.is_ejected(STATE_MS, 37_000, GET),
        "a response resets the number of failures"
    );
}

#[test]
fn change_of_state_ends_the_ejection() {
    let machine = Outlier::default();
    machine.record_connect_failure(STATE_MS, 1_000);
    machine.record_connect_failure(STATE_MS, 2_000);
    assert!(machine.is_ejected(STATE_MS, 2_500, GET) && !machine.is_ejected(STATE_MS + 1, 2_500, GET));
    machine.record_connect_failure(STATE_MS + 1, 3_000);
    assert!(!machine.is_ejected(STATE_MS + 1, 4_000, GET), "it is the first failure of this state");
}

#[test]
fn single_request_probes_a_machine_after_its_ejection() {
    let machine = Outlier::default();
    machine.record_request(STATE_MS, 500);
    machine.record_request(STATE_MS, 500);
    assert!(!machine.is_ejected(STATE_MS, 501, GET), "no connection has failed yet");
    machine.record_missing_response(600);
    machine.record_missing_response(600);
    machine.record_connect_failure(STATE_MS, 1_000);
    assert!(!machine.is_ejected(STATE_MS, 2_000, GET), "the next request may probe the Machine");
    machine.record_request(STATE_MS, 2_000);
    assert!(
        machine.is_ejected(STATE_MS, 2_000, GET) && machine.is_ejected(STATE_MS, 6_999, GET),
        "other requests avoid the Machine during the probe"
    );
    assert!(!machine.is_ejected(STATE_MS, 7_000, GET), "the request may be a slow one");
    machine.record_connect_failure(STATE_MS, 7_000);
    machine.record_missing_response(7_000);
    assert!(machine.is_ejected(STATE_MS, 8_999, GET) && !machine.is_ejected(STATE_MS, 9_000, GET));
    machine.record_request(STATE_MS, 9_000);
    machine.record_response(9_001, 1);
    machine.record_request(STATE_MS, 9_001);
    assert!(!machine.is_ejected(STATE_MS, 9_001, GET), "the Machine responded");
}

#[test]
fn machine_that_hangs_gets_only_its_tests() {
    let machine = machine_with_known_response_time();
    let mut sent = Vec::new();
    for now in (1_000..20_000).step_by(500) {
        if !machine.is_ejected(STATE_MS, now, GET) {
            machine.record_request(STATE_MS, now);
            sent.push(now);
        }
    }
    assert_eq!(sent, [1_000, 1_500, 2_000, 3_000, 5_000, 9_000, 14_000, 19_000]);
    sent.iter().for_each(|_| machine.record_missing_response(20_000));
    assert!(machine.is_ejected(STATE_MS, 24_999, GET) && !machine.is_ejected(STATE_MS, 25_000, GET));
    machine.record_request(STATE_MS, 25_000);
    assert!(machine.is_ejected(STATE_MS, 25_000, GET), "requests that have timed out still count");
    machine.record_response(25_010, 10);
    assert!(!machine.is_ejected(STATE_MS, 25_010, GET));
}

#[test]
fn machine_with_long_polls_gets_each_ordinary_request() {
    let machine = machine_with_known_response_time();
    machine.record_request(STATE_MS, 1_000);
    machine.record_request(STATE_MS, 1_000);
    for now in [3_000, 3_002, 9_000, 60_000] {
        assert!(!machine.is_ejected(STATE_MS, now, GET) && !machine.is_silent(STATE_MS, now, GET));
        machine.record_request(STATE_MS, now);
        machine.record_response(now + 1, 1);
    }
}

#[test]
fn upload_neither_waits_nor_tests() {
    let machine = machine_with_known_response_time();
    let upload = |now| {
        machine.record_request(STATE_MS, now);
        machine.pause_wait(now);
    };
    upload(1_000);
    upload(1_000);
    assert!(!machine.is_suspected(9_000));
    machine.begin_wait(9_000);
    machine.begin_wait(9_000);
    assert!(!machine.is_suspected(9_750) && machine.is_suspected(9_751));
    upload(10_000);
    assert!(!machine.is_ejected(STATE_MS, 10_001, GET));
}

#[test]
fn checking_for_an_ejection_does_not_change_the_state() {
    let machine = machine_with_known_response_time();
    machine.record_request(STATE_MS, 1_000);
    machine.record_request(STATE_MS, 1_000);
    machine.record_request(STATE_MS, 5_000);
    assert!(machine.is_ejected(STATE_MS, 5_000, GET));
    machine.record_response(5_001, 4_000);
    assert!(!machine.is_ejected(STATE_MS, 5_002, GET), "the response ended the ejection");
}

#[test]
fn machine_is_silent_after_two_client_timeouts() {
    let machine = Outlier::default();
    let client_disconnects = |sent: u64, after: u64| {
        machine.record_request(STATE_MS, sent);
        machine.record_client_disconnect(sent + after, sent);
    };
    client_disconnects(1_000, 400);
    client_disconnects(2_000, 400);
    client_disconnects(3_000, 400);
    assert!(!machine.is_silent(STATE_MS, 3_400, GET), "the silences were short");
    client_disconnects(4_000, 3_000);
    assert!(!machine.is_silent(STATE_MS, 8_000, GET), "the request may have been a slow one");
    machine.record_request(STATE_MS, 8_000);
    assert!(
        !machine.is_silent(STATE_MS, 8_700, GET) && machine.is_silent(STATE_MS, 8_751, GET),
        "the next request gets no response either"
    );
    machine.record_client_disconnect(11_000, 8_000);
    assert!(
        machine.is_silent(STATE_MS, 15_999, GET) && !machine.is_silent(STATE_MS, 16_000, GET),
        "a later request probes the Machine"
    );
    assert!(machine.is_ejected(STATE_MS, 12_000, GET), "it is too slow for its clients");
    machine.record_request(STATE_MS, 16_000);
    assert!(machine.is_silent(STATE_MS, 16_000, GET), "other requests avoid the Machine during the test");
    machine.record_response(16_800, 800);
    assert!(!machine.is_silent(STATE_MS, 16_800, GET) && !machine.is_silent(STATE_MS, 60_000, GET));
    // Other requests were answered meanwhile.
    machine.record_request(STATE_MS, 20_000);
    machine.record_request(STATE_MS, 20_000);
    machine.record_response(20_500, 500);
    machine.record_client_disconnect(21_000, 20_000);
    assert_eq!(machine.abandoned.load(Ordering::Relaxed), 0, "500 ms of silence");
}

#[test]
fn machine_without_a_usual_response_time_is_silent_and_not_ejected() {
    let machine = Outlier::default();
    for now in 1..u64::from(MIN_RESPONSES) {
        machine.record_request(STATE_MS, now);
        machine.record_response(now, 1);
    }
    machine.record_request(STATE_MS, 1_000);
    machine.record_request(STATE_MS, 1_000);
    machine.record_request(STATE_MS, 60_000);
    assert!(
        !machine.is_ejected(STATE_MS, 60_000, GET) && machine.is_silent(STATE_MS, 60_000, GET),
        "its requests may take long"
    );
    machine.record_response(60_000, 59_000);
    assert!(!machine.is_ejected(STATE_MS, 60_100, GET) && !machine.is_silent(STATE_MS, 60_100, GET));
}

#[test]
fn slow_machine_is_ejected_only_after_an_unusual_silence() {
    let machine = Outlier::default();
    for now in (0..20).map(|n| n * 10_000) {
        machine.record_request(STATE_MS, now);
        machine.record_response(now + 5_000, 5_000);
    }
    machine.record_request(STATE_MS, 300_000);
    machine.record_request(STATE_MS, 300_000);
    machine.record_request(STATE_MS, 330_000);
    assert!(!machine.is_ejected(STATE_MS, 330_000, GET), "its usual response takes 5 s");
    machine.record_request(STATE_MS, 360_000);
    assert!(machine.is_ejected(STATE_MS, 360_000, GET));
}

#[test]
fn connections_that_fail_together_count_once() {
    let machine = Outlier::default();
    for now in 1_000..1_020 {
        machine.record_connect_failure(STATE_MS, now);
    }
    assert!(!machine.is_ejected(STATE_MS, 2_000, GET));
}

#[test]
fn requests_that_cannot_be_hedged_test_ever_more_rarely() {
    let machine = machine_with_known_response_time();
    let mut sent = Vec::new();
    for second in (6..500).step_by(6) {
        if !machine.is_ejected(STATE_MS, second * 1_000, Repetition::Unsafe) {
            machine.record_request(STATE_MS, second * 1_000);
            sent.push(second);
        }
    }
    assert_eq!(sent, [6, 12, 18, 42, 114, 234, 354, 474]);
    assert!(!machine.is_ejected(STATE_MS, 480_000, GET));
}

#[test]
fn test_fails_only_if_the_machine_answers_nothing_at_all() {
    let machine = machine_with_known_response_time();
    for now in [1_000, 1_000, 3_000] {
        machine.record_request(STATE_MS, now);
    }
    assert!(!machine.has_failed_test(3_000, 3_750) && machine.has_failed_test(3_000, 3_751));
    machine.record_response(3_800, 1);
    assert!(!machine.has_failed_test(3_000, 60_000));
}
