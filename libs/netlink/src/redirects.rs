//! Filters that move IPv6 packets from one interface to another (`man 8 tc-u32`, `man 8 tc-mirred`).

use std::io;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{
    TcAction, TcActionAttribute, TcActionGeneric, TcActionMirror, TcActionMirrorOption, TcActionOption,
    TcActionType, TcAttribute, TcFilterU32, TcFilterU32Option, TcHandle, TcMessage, TcMirror,
    TcMirrorActionType, TcOption, TcU32Key, TcU32Selector, TcU32SelectorFlags,
};

use crate::socket::{CREATE, Netlink};

/// The offset of the four bytes of an IPv6 header that end with the hop limit.
const HOP_LIMIT_WORD: i32 = 4;
/// All filters have this priority, because no packet matches two of them.
const PRIORITY: u32 = 1;

/// Packets that another interface takes over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Redirected {
    /// All that arrive. They seem to have arrived at the other interface.
    Received,
    /// Those that are about to be sent with this hop limit. The other interface sends them.
    SentWithHopLimit(u8),
}

impl Netlink {
    /// Adds the filters of the interface `from`, which has none yet.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if the kernel lacks one of the modules `sch_ingress`, `cls_u32` and `act_mirred`.
    pub fn redirect(&self, from: u32, packets: &[Redirected], to: u32) -> io::Result<()> {
        let mut qdisc = TcMessage::with_index(from.cast_signed());
        qdisc.header.handle = TcHandle::new(TcHandle::CLSACT.major, 0);
        qdisc.header.parent = TcHandle::CLSACT;
        qdisc.attributes = vec![TcAttribute::Kind("clsact".to_owned())];
        self.ask(RouteNetlinkMessage::NewQdisc(qdisc), CREATE)?;

        for packets in packets {
            self.ask(RouteNetlinkMessage::NewFilter(filter(from, *packets, to)), CREATE)?;
        }
        Ok(())
    }
}

fn filter(from: u32, packets: Redirected, to: u32) -> TcMessage {
    // A key without a mask matches all packets.
    let mut key = TcU32Key::default();
    let (hook, direction) = match packets {
        Redirected::Received => (TcHandle::MIN_INGRESS, TcMirrorActionType::IngressRedir),
        Redirected::SentWithHopLimit(limit) => {
            key.off = HOP_LIMIT_WORD;
            key.mask = u8::MAX.into();
            key.val = limit.into();
            (TcHandle::MIN_EGRESS, TcMirrorActionType::EgressRedir)
        }
    };
    let mut selector = TcU32Selector::default();
    selector.flags = TcU32SelectorFlags::Terminal;
    selector.keys = vec![key];

    let mut filter = TcMessage::with_index(from.cast_signed());
    filter.header.parent = TcHandle::new(TcHandle::CLSACT.major, hook);
    filter.header.info = PRIORITY << 16 | u32::from((libc::ETH_P_IPV6 as u16).to_be());
    let options =
        [TcFilterU32Option::Selector(selector), TcFilterU32Option::Action(vec![action(direction, to)])];
    filter.attributes = vec![
        TcAttribute::Kind(TcFilterU32::KIND.to_owned()),
        TcAttribute::Options(options.map(TcOption::U32).into()),
    ];
    filter
}

fn action(direction: TcMirrorActionType, to: u32) -> TcAction {
    let mut generic = TcActionGeneric::default();
    generic.action = TcActionType::Stolen;
    let mirror = TcMirror::new(generic, direction, to);

    let mut action = TcAction::default();
    action.attributes = vec![
        TcActionAttribute::Kind(TcActionMirror::KIND.to_owned()),
        TcActionAttribute::Options(vec![TcActionOption::Mirror(TcActionMirrorOption::Params(mirror))]),
    ];
    action
}
