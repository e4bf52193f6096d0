//! Tests of network policies: selectors, validation, and the decision about a connection.

use proptest::prelude::*;
use ulid::Ulid;

use super::*;

fn range(protocol: Transport, first: u16, last: u16) -> PortRange {
    PortRange { protocol, first, last }
}

fn policy(id: u128, rules: Vec<Rule>) -> NetworkPolicy {
    NetworkPolicy {
        id: PolicyId(Ulid(id)),
        app: AppId(Ulid(1)),
        name: String::new(),
        selector: Selector { all: true, ..Selector::default() },
        rules,
        created_ms: 0,
        updated_ms: 0,
    }
}

fn egress(ports: &[PortRange]) -> Rule {
    Rule { direction: Direction::Egress, ports: ports.to_vec() }
}

#[test]
fn rule_closes_its_direction_except_for_its_ports() {
    let web = policy(1, vec![egress(&[range(Transport::Tcp, 80, 80), range(Transport::Tcp, 443, 443)])]);
    let filter = PacketFilter::new([&web]).unwrap();
    let closing = RuleRef { policy: web.id, rule: 0 };
    for (direction, port, denied_by) in [
        (Direction::Egress, Some((Transport::Tcp, 443)), None),
        (Direction::Egress, Some((Transport::Tcp, 22)), Some(closing)),
        (Direction::Egress, Some((Transport::Udp, 443)), Some(closing)),
        (Direction::Egress, None, Some(closing)),
        (Direction::Ingress, Some((Transport::Tcp, 22)), None),
        (Direction::Ingress, None, None),
    ] {
        assert_eq!(filter.denies(direction, port), denied_by, "{direction:?} {port:?}");
    }
}

#[test]
fn several_policies_allow_what_any_of_them_allows() {
    let nothing = policy(1, vec![egress(&[])]);
    let dns = policy(2, vec![egress(&[range(Transport::Udp, 53, 53)])]);
    assert_eq!(
        decide([&nothing, &dns], Direction::Egress, Some((Transport::Udp, 53))),
        PolicyDecision::Allowed(RuleRef { policy: dns.id, rule: 0 })
    );
    assert_eq!(
        decide([&nothing, &dns], Direction::Egress, Some((Transport::Tcp, 53))),
        PolicyDecision::Denied(RuleRef { policy: nothing.id, rule: 0 })
    );
    assert_eq!(decide([&nothing], Direction::Ingress, None), PolicyDecision::Open);
    assert_eq!(PacketFilter::new(std::iter::empty::<&NetworkPolicy>()), None);
}

#[test]
fn selector_matches_machines_that_meet_all_criteria() {
    let [one, two] = [1, 2].map(MachineId::from_bits);
    let web = BTreeMap::from([("role".to_owned(), "web".to_owned())]);
    let other = BTreeMap::new();
    let selector = |all, machines: &[MachineId], metadata: &BTreeMap<String, String>| Selector {
        all,
        machines: machines.iter().copied().collect(),
        metadata: metadata.clone(),
    };
    for (selector, selected) in [
        (selector(true, &[], &other), [true, true]),
        (selector(false, &[one], &other), [true, false]),
        (selector(false, &[one, two], &web), [true, false]),
        (selector(true, &[two], &web), [false, false]),
        (selector(false, &[], &other), [false, false]),
    ] {
        assert_eq!([selector.selects(one, &web), selector.selects(two, &other)], selected, "{selector:?}");
    }
}

#[test]
fn invalid_policies_are_refused_with_the_place_of_the_mistake() {
    let check = |rules: Vec<Rule>| policy(1, rules).check().map_err(|error| error.to_string());
    assert_eq!(check(vec![egress(&[])]), Ok(()));
    assert!(check(vec![]).unwrap_err().contains("rules is empty"));
    let zero = check(vec![egress(&[]), egress(&[range(Transport::Tcp, 0, 0)])]).unwrap_err();
    assert!(zero.starts_with("rules[1]: port 0"), "{zero}");
    let reversed = check(vec![egress(&[range(Transport::Tcp, 90, 80)])]).unwrap_err();
    assert!(reversed.contains("90-80"), "{reversed}");
    let many = check(vec![egress(&[]); MAX_RULES + 1]).unwrap_err();
    assert!(many.contains("101 rules") && many.contains("100"), "{many}");
    let ranges = check(vec![egress(&[range(Transport::Tcp, 80, 90); MAX_PORT_RANGES + 1])]).unwrap_err();
    assert!(ranges.contains("1001 port ranges"), "{ranges}");
    let nothing = NetworkPolicy { selector: Selector::default(), ..policy(1, vec![egress(&[])]) };
    assert_eq!(nothing.check(), Err(InvalidPolicy::EmptySelector));
}

proptest! {
    #[test]
    fn filter_agrees_with_the_rules_for_every_port(
        ranges in proptest::collection::vec((any::<bool>(), 1u16.., 0u16..2_000), 0..20),
        port in 1u16..,
    ) {
        let protocol = |is_tcp| if is_tcp { Transport::Tcp } else { Transport::Udp };
        let ranges: Vec<PortRange> = ranges
            .into_iter()
            .map(|(is_tcp, first, length)| range(protocol(is_tcp), first, first.saturating_add(length)))
            .collect();
        let policy = policy(1, vec![egress(&ranges)]);
        let filter = PacketFilter::new([&policy]).unwrap();
        for tested in [port, ranges.first().map_or(port, |range| range.last)] {
            for is_tcp in [true, false] {
                let connection = Some((protocol(is_tcp), tested));
                let is_denied = filter.denies(Direction::Egress, connection).is_some();
                let by_rules = decide([&policy], Direction::Egress, connection);
                prop_assert_eq!(is_denied, matches!(by_rules, PolicyDecision::Denied(_)));
            }
        }
    }
}
