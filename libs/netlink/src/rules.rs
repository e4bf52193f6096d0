//! Rules that choose the routing table of a forwarded IPv6 packet (`man 8 ip-rule`).

use std::io;
use std::net::Ipv6Addr;

use netlink_packet_core::NLM_F_ACK;
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::socket::{CREATE, Netlink};

/// Packets that arrive at an interface from a network are looked up in a table. If it has no route for them, the next rule
/// applies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourceRule {
    /// Lower numbers apply first.
    pub priority: u32,
    pub interface: String,
    pub network: Ipv6Addr,
    pub prefix_bits: u8,
    pub table: u8,
}

impl SourceRule {
    fn message(&self) -> RuleMessage {
        let mut rule = RuleMessage::default();
        rule.header.family = AddressFamily::Inet6;
        rule.header.src_len = self.prefix_bits;
        rule.header.table = self.table;
        rule.header.action = RuleAction::ToTable;
        rule.attributes = vec![
            RuleAttribute::Priority(self.priority),
            RuleAttribute::IifName(self.interface.clone()),
            RuleAttribute::Source(self.network.into()),
        ];
        rule
    }
}

impl Netlink {
    pub fn add_rule(&self, rule: &SourceRule) -> io::Result<()> {
        self.ask(RouteNetlinkMessage::NewRule(rule.message()), CREATE).map(drop)
    }

    /// Removes a rule. It outlives its interface.
    pub fn remove_rule(&self, rule: &SourceRule) -> io::Result<()> {
        self.ask(RouteNetlinkMessage::DelRule(rule.message()), NLM_F_ACK).map(drop)
    }
}
