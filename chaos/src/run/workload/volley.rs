//! Sends one write from each of several clients, so that the requests reach the app's data at the same time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use skein_model::RegionCode;
use tokio::time::Instant;

use super::recorder::{Performed, Recorder};
use super::session::Session;
use crate::client::Exchange;

#[derive(Default)]
pub(super) struct Volleys {
    /// The shortest time in which the app has answered a write from each region.
    response_times: RefCell<BTreeMap<RegionCode, Duration>>,
}

impl Volleys {
    /// Returns when all writes have ended.
    pub(super) async fn send(
        &self,
        recorder: &Recorder<'_>,
        clients: &mut [Session],
        key: u32,
    ) -> Vec<Performed> {
        // Logins and the pages of forms take different times, so all of them come first.
        let stage = async |session: &mut Session| {
            session.renew_if_ended(recorder).await;
            let action = recorder.log.borrow_mut().ledger.new_write(key);
            recorder.prepare(&mut session.browser, &action);
            (action, session.browser.stage(&recorder.workload.write).await)
        };
        let staged = join_all(clients.iter_mut().map(&stage)).await;

        let start = Instant::now();
        let writes = clients.iter_mut().zip(staged).map(|(session, (action, staged))| {
            let due = start + self.delay(session.browser.region);
            async move {
                let exchange = match staged {
                    Ok(staged) => {
                        tokio::time::sleep_until(due).await;
                        session.browser.submit(staged).await
                    }
                    Err(unsent) => unsent,
                };
                self.measure(session.browser.region, &exchange);
                recorder.judge(session, action, exchange).await
            }
        });
        join_all(writes).await
    }

    /// How long a region waits for the farthest one. A request is on its way for half of its response time.
    fn delay(&self, region: RegionCode) -> Duration {
        let times = self.response_times.borrow();
        match (times.values().max(), times.get(&region)) {
            (Some(longest), Some(own)) => (*longest - *own) / 2,
            (None, _) | (_, None) => Duration::ZERO,
        }
    }

    /// An error of the server or of the login may come before the request has travelled all the way.
    fn measure(&self, region: RegionCode, exchange: &Exchange) {
        let Some(own) = exchange.own() else { return };
        let Ok(response) = &own.response else { return };
        if response.is_of_proxy() || matches!(response.status, 401 | 419 | 429 | 500..) {
            return;
        }

        let took = own.ended - own.sent;
        let mut times = self.response_times.borrow_mut();
        let shortest = times.entry(region).or_insert(took);
        *shortest = took.min(*shortest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn near_region_waits_for_half_the_difference_to_the_farthest() {
        let region = |name: &str| name.parse::<RegionCode>().unwrap();
        let times = [("iad", 10), ("lhr", 90), ("nrt", 170)]
            .map(|(name, ms)| (region(name), Duration::from_millis(ms)));
        let volleys = Volleys { response_times: RefCell::new(times.into()) };

        let delays = ["iad", "lhr", "nrt", "syd"].map(|name| volleys.delay(region(name)).as_millis());

        assert_eq!(delays, [80, 40, 0, 0]);
    }
}
