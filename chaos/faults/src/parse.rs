//! Splits the text of a fault, such as `latency iad lhr 200ms --jitter 20ms`, and gives it to the parser of its family.

use std::str::FromStr;

use crate::catalog;
use crate::fault::Fault;
use crate::form::{Arguments, Form};
use crate::place_word::InvalidPlace;

/// The reason why a string is not a valid fault.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseFaultError {
    /// The first word does not name a fault.
    #[error("there is no fault {0:?}; the faults are:\n{forms}", forms = forms())]
    Kind(String),
    /// The remaining words do not match the form of the fault.
    #[error("{problem}; usage: {form}")]
    Form { problem: String, form: &'static str },
    #[error(transparent)]
    Place(#[from] InvalidPlace),
}

fn forms() -> String {
    Vec::from_iter(catalog::usages().iter().map(|usage| format!("  {usage}"))).join("\n")
}

impl FromStr for Fault {
    type Err = ParseFaultError;

    fn from_str(text: &str) -> Result<Self, ParseFaultError> {
        // People put spaces after the commas of a list.
        let text = text.split(',').map(str::trim).collect::<Vec<_>>().join(",");
        let mut words = text.split_whitespace();
        let name = words.next().unwrap_or_default();
        let Some((form, parse)) = catalog::find(name) else {
            return Err(ParseFaultError::Kind(name.chars().take(80).collect()));
        };

        let form_error = |problem: String| ParseFaultError::Form { problem, form: form.usage };
        let arguments = split(form, words).map_err(form_error)?;
        let fault = parse(&arguments).map_err(form_error)?;

        if arguments.one_way && fault.places().is_none() {
            return Err(form_error(format!("{name} has no option --one-way")));
        }
        fault.check_places()?;
        match fault.problem() {
            Some(problem) => Err(form_error(problem.to_owned())),
            None => Ok(fault),
        }
    }
}

/// Separates the options from the other words after the name of a fault.
fn split<'a>(form: Form, mut words: impl Iterator<Item = &'a str>) -> Result<Arguments<'a>, String> {
    let name = form.name();
    let mut arguments = Arguments { name, ..Arguments::default() };
    while let Some(word) = words.next() {
        if word == "--one-way" {
            arguments.one_way = true;
        } else if catalog::options_with_values().any(|option| option == word) {
            arguments.options.insert(word, words.next().unwrap_or_default());
        } else if word.starts_with("--") {
            return Err(format!("{name} has no option {word}"));
        } else {
            arguments.words.push(word);
        }
    }

    let mut given = catalog::options_with_values().filter(|option| arguments.options.contains_key(option));
    if let Some(option) = given.find(|option| form.options_with_values().all(|own| own != *option)) {
        return Err(format!("{name} has no option {option}"));
    }
    Ok(arguments)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Expire, Inside, Link, LinkFault, Machine, MachineFault, Node, NodeFault, ProcessFault};

    fn parsed(text: &str) -> Fault {
        text.parse().unwrap()
    }

    /// Examples as on the command line.
    #[test]
    fn faults_are_parsed_and_printed_in_the_same_form() {
        for text in [
            "kill iad-1",
            "pause nrt-1",
            "restart lhr-1",
            "restore lhr-1",
            "drain lhr-1",
            "partition iad lhr",
            "partition iad-1 lhr --one-way",
            "partition nrt everyone",
            "latency iad lhr 200ms --jitter 20ms",
            "latency iad everyone 1500us --one-way",
            "loss iad lhr 10%",
            "duplicate iad lhr 0.5%",
            "reorder iad lhr 25%",
            "rate iad lhr 1mbit",
            "jitter iad lhr 50ms --one-way",
            "crash hello",
            "hang hello lhr",
            "slow 0123456789abcd 90%",
            "slow hello lhr-1 90%",
            "fail-checks hello lhr",
            "skew lhr-1 +5s",
            "skew lhr-1 -1500ms",
            "disk leader full",
            "disk lhr-1 slow 200ms",
            "dns lhr-1 dead",
            "dns lhr-1 slow 2s",
            "expire hello.localhost",
            "poison lhr-1",
            "stall lhr-1",
            "overload lhr-1 90%",
            "freeze lhr-1",
            "age lhr-1 3650d",
            "clone lhr-1",
            "crash-actor lhr-1 listener tcp",
        ] {
            assert_eq!(parsed(text).to_string(), text);
        }
        assert_eq!(parsed("skew lhr-1 5s"), parsed("skew lhr-1 +5s"));
        assert_eq!(parsed("expire Hello.localhost."), parsed("expire hello.localhost"));
        assert_eq!(parsed("latency iad lhr 0ms --jitter 5ms"), parsed("jitter iad lhr 5ms"));
        assert_eq!(parsed("partition nrt"), parsed("partition nrt everyone"));
        assert_eq!(parsed("latency iad lhr 1.5s"), parsed("latency iad lhr 1500ms"));
        assert_eq!(parsed("rate iad lhr 1mbit"), parsed("rate iad lhr 125kB/s"));
    }

    #[test]
    fn crash_with_a_duration_lasts_and_is_printed_as_it_was_written() {
        let lasting = parsed("crash db iad").lasting();
        assert!(parsed("crash db iad").is_momentary() && !lasting.is_momentary());
        assert_eq!(lasting.to_string(), "crash db iad");
    }

    #[test]
    fn invalid_fault_is_refused_with_the_correct_form() {
        for (text, expected) in [
            ("", "partition PLACE"),
            ("explode iad-1", "kill NODE"),
            ("kill", "kill NODE"),
            ("kill iad-1 lhr-1", "kill NODE"),
            ("kill iad-1 --one-way", "no option --one-way"),
            ("loss iad lhr", "10%"),
            ("loss iad lhr 10", "write 10%"),
            ("loss iad lhr 110%", "0% to 100%"),
            ("loss iad lhr NaN%", "write 10%"),
            ("loss iad lhr 10% --jitter 1ms", "no option --jitter"),
            ("latency iad lhr fast", "write 200ms"),
            ("latency iad lhr -1ms", "write 200ms"),
            ("latency iad lhr 2h", "an hour"),
            ("latency iad lhr 1ms --jitter", "write 200ms"),
            ("rate iad lhr 0mbit", "at least one byte"),
            ("partition iad lhr --two-way", "--two-way"),
            ("jitter iad lhr 50ms --jitter 5ms", "no option --jitter"),
            ("crash", "crash MACHINE|APP"),
            ("crash hello iad lhr", "too many"),
            ("crash hello --one-way", "no option --one-way"),
            ("crash-actor lhr-1", "crash-actor NODE ACTOR"),
            ("slow hello", "slow MACHINE|APP [REGION] 90%"),
            ("slow hello lhr", "write 10%"),
            ("slow hello 100%", "less than 100%"),
            ("skew lhr-1 --5s", "no option --5s"),
            ("skew lhr-1 -+5s", "write +5s"),
            ("skew lhr-1 0s", "1ms"),
            ("skew lhr-1 9000h", "a year"),
            ("overload lhr-1 100%", "less than 100%"),
            ("age lhr-1 10y", "write 3650d"),
            ("age lhr-1 0d", "between 1d"),
            ("disk lhr-1", "disk NODE slow 200ms"),
            ("disk lhr-1 slow 0ms", "1ms"),
            ("dns lhr-1 late", "dns NODE dead"),
        ] {
            let error = text.parse::<Fault>().unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    fn any_link() -> impl Strategy<Value = LinkFault> {
        // The text form carries percentages with four decimal places.
        let share = (0u32..=1_000_000).prop_map(|millionths| f64::from(millionths) / 10_000.0 / 100.0);
        prop_oneof![
            Just(LinkFault::Partition),
            (0u64..=3_600_000_000, 0u64..=3_600_000_000)
                .prop_map(|(delay_us, jitter_us)| LinkFault::Latency { delay_us, jitter_us }),
            (share.clone(), proptest::option::of(1..=1_000u64))
                .prop_map(|(share, burst)| LinkFault::Loss { share, burst }),
            share.clone().prop_map(|share| LinkFault::Duplicate { share }),
            share.prop_map(|share| LinkFault::Reorder { share }),
            (1u64..1_000_000_000).prop_map(|bytes| LinkFault::Rate { bytes }),
        ]
    }

    fn any_machine_fault() -> impl Strategy<Value = MachineFault> {
        prop_oneof![
            Just(MachineFault::Crash),
            Just(MachineFault::Hang),
            Just(MachineFault::FailChecks),
            (1u32..1_000_000).prop_map(|millionths| MachineFault::Slow {
                share: f64::from(millionths) / 10_000.0 / 100.0
            }),
        ]
    }

    fn any_node_fault() -> impl Strategy<Value = NodeFault> {
        prop_oneof![
            (1i64..31_536_000_000, any::<bool>())
                .prop_map(|(ms, ahead)| NodeFault::Skew { ahead_ms: if ahead { ms } else { -ms } }),
            Just(NodeFault::DiskFull),
            (1u64..=3_600_000).prop_map(|delay_ms| NodeFault::DiskSlow { delay_ms }),
            Just(NodeFault::DnsDead),
            (1u64..=3_600_000).prop_map(|delay_ms| NodeFault::DnsSlow { delay_ms }),
            Just(NodeFault::Poison),
        ]
    }

    fn any_fault() -> impl Strategy<Value = Fault> {
        let node = "[a-z]{3}-[1-9]";
        let place = proptest::option::of("[a-z]{3}(-[1-9])?");
        prop_oneof![
            ("[a-z]{3,9}|[0-9a-f]{14}", place, any_machine_fault())
                .prop_map(|(machine, place, effect)| Fault::Machine(Machine { machine, place, effect })),
            (node, any_node_fault()).prop_map(|(node, effect)| Fault::Inside(Inside { node, effect })),
            "[a-z]{3,9}[.]localhost".prop_map(|host| Fault::Expire(Expire { host })),
            node.prop_map(|node| Fault::Node(Node { effect: ProcessFault::Kill, node })),
            node.prop_map(|node| Fault::Node(Node { effect: ProcessFault::Pause, node })),
            node.prop_map(|node| Fault::Node(Node { effect: ProcessFault::Restart, node })),
            node.prop_map(|node| Fault::Node(Node { effect: ProcessFault::Drain, node })),
            (node, "[a-z]{3}|everyone", any::<bool>(), any_link()).prop_map(|(from, to, one_way, effect)| {
                Fault::Link(Link { from: from.into(), to: to.into(), one_way, effect })
            }),
        ]
    }

    proptest! {
        #[test]
        fn fault_survives_conversion_to_text_and_json(fault in any_fault()) {
            prop_assert_eq!(&fault.to_string().parse::<Fault>().unwrap(), &fault);
            let json = serde_json::to_string(&fault).unwrap();
            // JSON can change the last bit of a number. The text form does not show that bit.
            prop_assert_eq!(serde_json::from_str::<Fault>(&json).unwrap().to_string(), fault.to_string(), "{}", json);
        }

        #[test]
        fn parser_accepts_any_text_without_a_panic(text in ".{0,80}") {
            if let Ok(fault) = text.parse::<Fault>() {
                let printed = fault.to_string();
                prop_assert!(printed.parse::<Fault>().is_ok(), "{}", printed);
            }
        }
    }
}
