//! The messages for one client that watches the cluster.

use std::sync::Arc;

use skein_model::id::OrgId;

use super::{Period, RecentEvents, RecentRequests, Tables};
use crate::events::{EventJson, EventRow};

/// The activity of the cluster at one moment. All clients share it.
#[derive(Debug, Clone, Default)]
pub struct Activity {
    /// The time in milliseconds since 1970.
    pub at_ms: u64,
    pub tables: Tables,
    pub recent: RecentRequests,
    pub events: RecentEvents,
    /// The sums of the last period.
    pub period: Arc<Period>,
    /// The number of periods so far.
    pub periods: u64,
}

/// What a client may see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Everything.
    Cluster,
    /// The apps of an organization, and all nodes, regions and links.
    Org(OrgId),
}

impl Scope {
    fn can_see(self, org: Option<OrgId>) -> bool {
        match self {
            Self::Cluster => true,
            Self::Org(own) => org == Some(own),
        }
    }
}

/// Remembers what a client knows, and makes the next message from the differences. A slow client skips states: it gets
/// the latest version of each changed row, but it can miss requests and the traffic of some periods.
#[derive(Debug)]
pub struct View {
    scope: Scope,
    tables: Tables,
    /// The number of the first request that the client has not received; see [`RecentRequests::end`].
    requests: u64,
    /// The same for events.
    events: u64,
    /// The value of [`Activity::periods`] in the last message.
    periods: u64,
}

impl View {
    /// The view of a client that knows nothing. Its first message has all rows.
    pub fn new(scope: Scope) -> Self {
        Self { scope, tables: Tables::default(), requests: 0, events: 0, periods: 0 }
    }

    /// Returns the next message; `None` if nothing has changed for the client.
    pub fn next(&mut self, activity: &Activity) -> Option<EventJson> {
        let can_see = |org| self.scope.can_see(org);
        let mut event = EventJson::default();
        activity.tables.since(&self.tables).add_to(&mut event, can_see);
        let requests = activity.recent.since(self.requests).iter();
        event.requests.extend(requests.filter(|request| can_see(request.org_id)).cloned());
        event.requests.iter_mut().for_each(|request| request.org_id = None);
        let events =
            activity.events.since(self.events).filter(|event| event.is_public() || can_see(event.org_id));
        event.events.extend(events.map(|event| EventRow { org_id: None, ..event.clone() }));
        if activity.periods > self.periods {
            let is_operator = self.scope == Scope::Cluster;
            event.traffic = Some(activity.period.json(&activity.tables, is_operator, can_see));
        }
        self.tables = activity.tables.clone();
        self.requests = activity.recent.end();
        self.events = activity.events.end();
        self.periods = activity.periods;
        (event != EventJson::default()).then_some(EventJson { at_ms: activity.at_ms, ..event })
    }
}

#[cfg(test)]
mod tests {
    use skein_model::id::NodeNumber;
    use skein_testing as testing;
    use smallvec::SmallVec;
    use ulid::Ulid;

    use super::*;
    use crate::activity::request::tests::record;
    use crate::activity::{NodeReport, RequestSummary, Traffic};

    fn report(traffic: &mut Traffic, numbers: std::ops::Range<u128>) {
        let request = |number| RequestSummary::new(&record(number, 200, SmallVec::new()), NodeNumber(1));
        let requests = numbers.map(request).collect();
        traffic.add(NodeNumber(1), NodeReport { requests, ..NodeReport::default() });
        traffic.update_recent();
    }

    #[test]
    fn each_request_is_in_one_message_and_only_for_its_organization() {
        let mut traffic = Traffic::default();
        let mut views = [Scope::Cluster, Scope::Org(testing::ORG), Scope::Org(OrgId(Ulid(9)))].map(View::new);
        let mut next = |traffic: &Traffic| {
            let activity = Activity { recent: traffic.recent(), ..Activity::default() };
            views.each_mut().map(|view| view.next(&activity).map_or(0, |event| event.requests.len()))
        };
        report(&mut traffic, 0..5);
        assert_eq!(next(&traffic), [5, 5, 0]);
        assert_eq!(next(&traffic), [0, 0, 0]);
        report(&mut traffic, 5..7);
        report(&mut traffic, 7..8);
        assert_eq!(next(&traffic), [3, 3, 0]);
    }

    #[test]
    fn message_is_made_only_after_a_change() {
        let mut view = View::new(Scope::Org(testing::ORG));
        let mut activity = Activity { periods: 1, at_ms: 7, ..Activity::default() };
        let event = view.next(&activity).unwrap();
        assert!(event.traffic.is_some() && event.at_ms == 7);
        activity.at_ms = 8;
        assert_eq!(view.next(&activity), None);
    }
}
