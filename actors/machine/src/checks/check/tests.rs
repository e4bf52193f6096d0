use proptest::prelude::*;

use super::*;

fn config(json: &str) -> MachineConfig {
    serde_json::from_str(json).unwrap()
}

fn service_check(json: &str) -> Result<Spec, MachineError> {
    specs(&config(&format!(r#"{{"services":[{{"internal_port":8080,"checks":[{json}]}}]}}"#)))
        .map(|mut specs| specs.remove(0))
}

#[test]
fn defaults_are_applied_and_durations_are_clamped() {
    let spec = service_check(r#"{"type":"http"}"#).unwrap();
    assert_eq!((spec.interval.as_secs(), spec.timeout.as_secs(), spec.grace.as_secs()), (15, 2, 1));
    assert_eq!(
        spec.kind,
        Kind::Http(HttpRequest { method: "GET".into(), path: "/".into(), headers: vec![], tls: None })
    );
    assert_eq!((spec.name.as_str(), spec.port, spec.routing), ("servicecheck-00-http-8080", 8080, true));
    let spec =
        service_check(r#"{"type":"tcp","port":9,"interval":"10ms","timeout":"5m","grace_period":"0s"}"#)
            .unwrap();
    assert_eq!((spec.interval, spec.timeout, spec.grace), (TIME_RANGE.0, TIME_RANGE.1, Duration::ZERO));
    assert_eq!(spec.port, 9);
    let spec = service_check(r#"{"type":"tcp","grace_period":"10ms"}"#).unwrap();
    assert_eq!(spec.grace, TIME_RANGE.0);
}

#[test]
fn checks_of_a_port_with_h2_backend_use_http2() {
    let config = config(
        r#"{"services":[{"internal_port":50051,"ports":[{"port":443,"http_options":{"h2_backend":true}}],
            "checks":[{"type":"http"},{"type":"http","port":8080}]}],"checks":{"top":{"type":"http"}}}"#,
    );
    assert_eq!(
        specs(&config).unwrap().iter().map(|spec| spec.is_http2).collect::<Vec<_>>(),
        [true, false, true]
    );
}

#[test]
fn invalid_check_is_refused_with_its_name() {
    for bad in [
        r#"{"type":"donut"}"#,
        r#"{"type":"http","path":"no-slash"}"#,
        r#"{"type":"http","method":"A B"}"#,
        r#"{"type":"http","headers":[{"name":"a b","values":[]}]}"#,
        r#"{"type":"http","headers":[{"name":"a","values":["\n"]}]}"#,
        r#"{"type":"http","protocol":"gopher"}"#,
        r#"{"type":"http","protocol":"https","tls_server_name":"a b"}"#,
    ] {
        assert_eq!(service_check(bad).unwrap_err().status(), 400, "{bad}");
    }
    assert_eq!(specs(&config(r#"{"checks":{"a":{"type":"tcp"}}}"#)).unwrap_err().status(), 400);
}

#[test]
fn tls_server_name_defaults_to_the_host_header() {
    let tls = |more: &str| match service_check(&format!(r#"{{"type":"http","protocol":"https"{more}}}"#))
        .unwrap()
        .kind
    {
        Kind::Http(HttpRequest { tls, .. }) => tls.unwrap(),
        Kind::Tcp => panic!("it is HTTP"),
    };
    let named = |name: &'static str| Some(ServerName::try_from(name).unwrap());
    assert_eq!(tls(""), Tls { name: None, verify: true });
    let host = r#","headers":[{"name":"Host","values":["a.test:8443"]}]"#;
    assert_eq!(tls(host).name, named("a.test"));
    assert_eq!(tls(&format!(r#"{host},"tls_server_name":"b.test""#)).name, named("b.test"));
    assert!(!tls(r#","tls_skip_verify":true"#).verify);
}

#[test]
fn only_top_level_checks_for_readiness_decide_routing() {
    for (kind, routing) in
        [("", false), (r#","kind":"informational""#, false), (r#","kind":"readiness""#, true)]
    {
        let specs =
            specs(&config(&format!(r#"{{"checks":{{"a":{{"type":"tcp","port":7{kind}}}}}}}"#))).unwrap();
        assert_eq!((specs[0].name.as_str(), specs[0].routing), ("a", routing), "{kind}");
    }
}

fn now() -> Instant {
    skein_clock::now()
}

#[test]
fn a_failure_counts_after_the_grace_period_and_a_pass_counts_at_once() {
    let spec = service_check(r#"{"type":"tcp","grace_period":"10s","interval":"5s"}"#).unwrap();
    let start = now();
    let mut state = CheckState::new(&spec, start);
    let not_listening = || Err(Failure::NotListening("connection refused".into()));
    assert_eq!(state.record_probe(start, not_listening()), FIRST_PAUSE);
    assert_eq!(state.record_probe(start, not_listening()), FIRST_PAUSE * 2);
    assert_eq!(state.status().0, Status::Unknown);
    assert_eq!(state.record_probe(start, Ok("ok".into())), spec.interval);
    assert_eq!(state.status(), (Status::Passing, "ok"));
    state.record_probe(start + Duration::from_secs(9), Err(Failure::Unhealthy("500".into())));
    assert_eq!(state.status().0, Status::Passing, "still in grace");
    state.record_probe(start + Duration::from_secs(10), Err(Failure::Unhealthy("500".into())));
    assert_eq!(state.status(), (Status::Critical, "500"));
    state.record_probe(start + Duration::from_secs(15), Ok("ok".into()));
    assert_eq!(state.status().0, Status::Passing);
}

#[test]
fn failed_check_is_probed_at_once_and_then_every_second() {
    let spec = service_check(r#"{"type":"http"}"#).unwrap();
    let pauses_ms = |spec: &Spec| {
        let mut state = CheckState::new(spec, now());
        [true, false, false, false, true, false].map(|passes| {
            let outcome = if passes { Ok("200".into()) } else { Err(Failure::Unhealthy("late".into())) };
            state.record_probe(now() + spec.grace, outcome).as_millis()
        })
    };
    assert_eq!(pauses_ms(&spec), [15_000, 50, 1_000, 1_000, 100, 50]);
    assert_eq!(pauses_ms(&Spec { routing: false, ..spec }), [15_000; 6]);
}

proptest! {
    #[test]
    fn after_grace_the_status_is_that_of_the_last_probe_and_pauses_stay_in_bounds(outcomes: Vec<(bool, bool)>) {
        let spec = service_check(r#"{"type":"tcp"}"#).unwrap();
        let start = now();
        let mut state = CheckState::new(&spec, start);
        let mut at = start + spec.grace;
        for (passed, listening) in outcomes {
            let outcome = match (passed, listening) {
                (true, _) => Ok(String::new()),
                (false, true) => Err(Failure::Unhealthy(String::new())),
                (false, false) => Err(Failure::NotListening(String::new())),
            };
            let pause = state.record_probe(at, outcome);
            prop_assert!(pause >= FIRST_PAUSE && pause <= spec.interval);
            prop_assert_eq!(state.status().0 == Status::Passing, passed);
            at += pause;
        }
    }
}
