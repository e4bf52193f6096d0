//! Fetches all pages of a list, as one operation.

use std::borrow::Cow;

use skein_consistency::{Action, Outcome};

use super::inspect::Inspection;
use super::outcome::{Judgement, Objection};
use super::pages::{Listing, Next, Walk};
use super::recorder::{Observed, Recorder};
use crate::client::{Browser, RequestTemplate};
use crate::record::Phase;
use crate::workloads::Paging;

/// The statuses with which apps say that a page number is too high.
const PAST_THE_END: [u16; 5] = [400, 404, 410, 416, 422];

/// A walk through the pages.
struct Walked {
    /// `None` if a page has failed.
    listing: Option<Listing>,
    /// That of the page that has failed, or else of the first one, with the times of all.
    inspection: Inspection,
}

impl<'a> Recorder<'a> {
    pub(super) async fn list(&self, browser: &mut Browser) -> Observed {
        let expected = self.log.borrow().ledger.acknowledged.clone();
        let is_quiet = self.phase.get() == Some(Phase::AfterHealing);

        let mut walked = self.walk(browser).await;
        if let Some(first) = walked.listing.take_if(|listing| listing.needs_second_walk(&expected, is_quiet))
        {
            let mut second = self.walk(browser).await;
            second.inspection.trail.started = walked.inspection.trail.started;
            second.inspection.trail.waited =
                second.inspection.trail.waited.max(walked.inspection.trail.waited);
            walked = Walked { listing: second.listing.map(|second| first.confirmed_by(second)), ..second };
        }

        let Walked { listing, inspection } = walked;
        let size = listing.as_ref().map(|listing| listing.size);
        let action =
            listing.map_or(Action::list(Vec::new()), |listing| listing.into_action(&expected, is_quiet));
        Observed { action, inspection, size }
    }

    /// The request of an action, which for a list is that of its first page.
    pub(super) fn first_request(&self, action: &Action) -> Cow<'a, RequestTemplate> {
        let template = self.template(action);
        match (action, &self.workload.paging) {
            (Action::List { .. }, Paging::Cursor(_)) => Cow::Owned(template.without("cursor")),
            _ => Cow::Borrowed(template),
        }
    }

    async fn walk(&self, browser: &mut Browser) -> Walked {
        let action = Action::list(Vec::new());
        let template = self.template(&action);
        let paging = &self.workload.paging;
        let mut walk = Walk::new(paging.clone(), self.log.borrow().ledger.last_value());

        self.prepare(browser, &action);
        let exchange = browser.send(&self.first_request(&action)).await;
        let (_, mut first) = self.inspect(browser, template, exchange, Some(action.clone())).await;
        if first.judgement.outcome != Outcome::Done {
            return Walked { listing: None, inspection: first };
        }

        let mut page = std::mem::take(&mut first.page);
        loop {
            let exchange = match walk.on_page(page) {
                Ok(Next::End) => break,
                Ok(Next::Link(link)) => browser.open(link, template).await,
                Ok(Next::Variable(name, value)) => {
                    browser.variables.insert(name.to_owned(), value);
                    browser.send(template).await
                }
                Err(error) => {
                    first.trail.text = error.to_string();
                    let objection = Some(Objection::Unsent(error.to_string()));
                    first.judgement = Judgement { outcome: Outcome::Unknown, objection };
                    return Walked { listing: None, inspection: first };
                }
            };
            // A link that leaves the scenario's apps ends the list, which then counts as one with a cap.
            if exchange.own.is_none() && matches!(paging, Paging::Links(_)) {
                break;
            }

            let (_, mut next) = self.inspect(browser, template, exchange, Some(action.clone())).await;
            first.trail.ended = next.trail.ended;
            first.trail.waited = first.trail.waited.max(next.trail.waited);
            if paging.is_numbered() && is_past_the_end(&first, &next) {
                break;
            }
            if next.judgement.outcome != Outcome::Done {
                next.trail.started = first.trail.started;
                next.trail.waited = first.trail.waited;
                return Walked { listing: None, inspection: next };
            }
            page = next.page;
        }
        Walked { listing: Some(walk.finish()), inspection: first }
    }
}

/// Apps refuse a page that does not exist, or redirect to one that does.
fn is_past_the_end(first: &Inspection, next: &Inspection) -> bool {
    match next.judgement.objection {
        Some(Objection::Refused) => next.trail.status.is_some_and(|status| PAST_THE_END.contains(&status)),
        None => next.trail.is_redirected && !first.trail.is_redirected,
        Some(_) => false,
    }
}
