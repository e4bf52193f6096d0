use std::time::Duration;

use proptest::prelude::*;

use super::super::Fallback;
use super::*;

fn read(text: &str) -> Result<Replay, ReplayError> {
    parse(text.as_bytes(), &Regions::default())
}

fn regions(replay: Replay) -> Vec<String> {
    replay.regions
}

/// Instructions as existing clients send them.
#[test]
fn instructions_of_existing_clients_are_parsed() {
    assert_eq!(regions(read("region=iad").unwrap()), ["iad"]);
    let fly_ruby = read("region=iad;state=captured_write").unwrap();
    assert_eq!(fly_ruby.state.as_deref(), Some("captured_write"));
    let litefs = read("instance=0123456789abcd").unwrap();
    assert_eq!(litefs.instance.as_deref(), Some("0123456789abcd"));
    let plain = read("app=other,region=lhr").unwrap();
    assert_eq!((plain.app.as_deref(), regions(plain.clone())), (Some("other"), vec!["lhr".to_owned()]));
    assert!(read("elsewhere=true").unwrap().elsewhere);
    assert_eq!(regions(read("region=\"iad, lhr\"; app=web").unwrap()), ["iad", "lhr"]);
    assert_eq!(regions(read("region=iad,lhr;elsewhere=false").unwrap()), ["iad", "lhr"]);
    assert_eq!(read("Region=us;state=a,b=c").unwrap().state.as_deref(), Some("a"));
    assert_eq!(read("region=any;state=a,b").unwrap().state.as_deref(), Some("a,b"));
}

#[test]
fn invalid_values_are_errors_and_unknown_fields_are_ignored() {
    assert_eq!(read("region=zzz"), Err(ReplayError::Region("zzz".into())));
    assert!(matches!(read("elsewhere=maybe"), Err(ReplayError::Value { field: "elsewhere", .. })));
    assert!(matches!(read("app=Not Valid"), Err(ReplayError::Value { field: "app", .. })));
    assert_eq!(read("donuts=7"), Err(ReplayError::Empty));
    assert_eq!(read(""), Err(ReplayError::Empty));
    assert_eq!(read("state=x"), Err(ReplayError::Empty));
    assert_eq!(parse(b"region=\xff", &Regions::default()), Err(ReplayError::NotText));
    assert!(read("instance=not-an-id").is_ok(), "an id that does not exist");
    let long = vec![b'a'; MAX_INSTRUCTION + 1];
    assert_eq!(parse(&long, &Regions::default()), Err(ReplayError::TooLong(MAX_INSTRUCTION + 1)));
}

#[test]
fn last_value_of_a_repeated_field_counts() {
    let instruction = "region=\"iad,ord,us,na\";instance=00bb33ff;prefer_instance=1;app=my-worker;state=s;\
                       elsewhere=true;timeout=10s;fallback=force_self";
    let replay = read(instruction).unwrap();
    assert_eq!(replay.regions, ["iad", "ord", "us", "na"]);
    assert_eq!(replay.instance.as_deref(), Some("00bb33ff"));
    assert_eq!(replay.prefer_instance.as_deref(), Some("1"));
    assert_eq!((replay.app.as_deref(), replay.state.as_deref()), (Some("my-worker"), Some("s")));
    assert!(replay.elsewhere);
    assert_eq!(replay.timeout, Some(Duration::from_secs(10)));
    assert_eq!(replay.fallback, Some(Fallback::ForceSelf));
    let repeated = read(
        "region=iad;state=a;timeout=1s;region=lhr;state=b;timeout=800ms;fallback=force_self;fallback=prefer_self",
    );
    let repeated = repeated.unwrap();
    assert_eq!((repeated.regions, repeated.state.as_deref()), (vec!["lhr".to_owned()], Some("b")));
    assert_eq!(repeated.timeout, Some(Duration::from_millis(800)));
    assert_eq!(repeated.fallback, Some(Fallback::PreferSelf));
}

/// The documentation says: "A comma-separated list of regions must be quoted". An unquoted list is accepted,
/// too, if no other field interrupts it.
#[test]
fn list_of_regions_needs_no_quotes() {
    assert_eq!(regions(read("region=\"iad,ord,us,na\"").unwrap()), ["iad", "ord", "us", "na"]);
    assert_eq!(regions(read("region=\"sjc,any\";app=target-app").unwrap()), ["sjc", "any"]);
    assert_eq!(regions(read("region=iad;app=a,lhr").unwrap()), ["iad"]);
}

#[test]
fn timeout_and_fallback_accept_only_documented_values() {
    for bad in ["timeout=", "timeout=5", "timeout=-1s", "timeout=0s", "timeout=soon"] {
        assert!(
            matches!(read(&format!("region=iad;{bad}")), Err(ReplayError::Value { field: "timeout", .. })),
            "{bad}"
        );
    }
    let bad = read("region=iad;fallback=self").unwrap_err();
    assert_eq!(bad.to_string(), "\"self\" is not a value of the field fallback: force_self or prefer_self");
    assert_eq!(read("timeout=1s;fallback=prefer_self"), Err(ReplayError::Empty));
}

#[test]
fn long_state_is_accepted() {
    let text = |length: usize| format!("region=iad;state={}", "x".repeat(length));
    let longest = MAX_INSTRUCTION - text(0).len();
    assert_eq!(read(&text(longest)).unwrap().state.unwrap().len(), longest);
    assert_eq!(read(&text(longest + 1)), Err(ReplayError::TooLong(MAX_INSTRUCTION + 1)));
    assert!(matches!(read("region=iad;state=a\r\nb"), Err(ReplayError::Value { field: "state", .. })));
    assert!(matches!(read("region=iad;state=a,\0"), Err(ReplayError::Value { field: "state", .. })));
    let commas = read(&format!("region=iad;state={}", ",".repeat(longest))).unwrap();
    assert_eq!(commas.state.unwrap().len(), longest);
}

proptest! {
    #[test]
    fn printed_instructions_round_trip(
        names in proptest::sample::subsequence(vec!["iad", "lhr", "nrt", "eu", "any"], 0..5),
        instance in proptest::option::of("[a-z0-9]{1,20}"),
        prefer_instance in proptest::option::of("[a-z0-9]{1,20}"),
        timeout in proptest::option::of(1u64..10_000_000),
        fallback in proptest::option::of(proptest::sample::select(vec![Fallback::ForceSelf, Fallback::PreferSelf])),
        app in proptest::option::of("[a-z]([a-z0-9-]{0,10}[a-z0-9])?"),
        state in proptest::option::of("[ -!#-~]{0,40}"),
        elsewhere: bool,
    ) {
        let state = state.map(|s| s.trim().to_owned());
        let regions = names.into_iter().map(str::to_owned).collect();
        let timeout = timeout.map(Duration::from_millis);
        let fields = Replay { regions, instance, prefer_instance, app, state, elsewhere, ..Replay::default() };
        let replay = Replay { timeout, fallback, ..fields };
        match read(&replay.to_string()) {
            Ok(parsed) => prop_assert_eq!(parsed, replay),
            Err(error) => prop_assert_eq!(error, ReplayError::Empty),
        }
    }

    #[test]
    fn parsing_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(replay) = parse(&bytes, &Regions::default()) {
            prop_assert!(!replay.kind().is_empty());
            prop_assert!(replay.regions.iter().all(|name| Regions::default().matches(name, "iad".parse().unwrap()).is_some()));
        }
    }
}
