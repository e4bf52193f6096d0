//! The current activity of the cluster, for the dashboard and other live views: `GET /skein/v1/events`.
//!
//! While a live view is open, the answering node asks every node for its activity. Each node answers with a
//! [`NodeReport`]: the sums of its traffic since the last report, the state of its links, and a sample of its requests.
//! [`Traffic`] adds the reports up, and [`Tables`] holds the rows that change seldom. Both form an [`Activity`], from
//! which a [`View`] makes the messages for each client. Every list is bounded, however many requests, apps and Machines
//! there are.

mod filter;
mod links;
mod recent_events;
mod report;
mod request;
mod sums;
mod tables;
mod traffic;
mod view;

pub use filter::{InvalidFilter, RequestFilter, StatusFilter};
pub use links::{LinkReport, PeerState};
pub use recent_events::RecentEvents;
pub use report::{MAX_REPORTED_APPS, MAX_REPORTED_MACHINES, NodeReport, ObservedActivity, Reporter};
pub use request::{Hop, HopEnd, MAX_HOPS, RequestSummary};
pub use sums::Sums;
pub use tables::{Changes, Tables};
pub use traffic::{Period, RecentRequests, Traffic};
pub use view::{Activity, Scope, View};

/// The maximum number of requests in a node's report, except in the first one after a live view was opened. Further
/// requests are only counted.
pub const MAX_REPORTED_REQUESTS: usize = 16;
/// The maximum number of requests in this first report. They may have ended before the view was opened.
pub const MAX_EARLIER_REQUESTS: usize = 50;
/// The maximum number of events in a node's report; the newest ones.
pub const MAX_REPORTED_EVENTS: usize = 100;
