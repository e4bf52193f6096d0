//! A client and its login.

use std::time::Duration;

use skein_consistency::Outcome;
use tokio::time::Instant;

use super::inspect::Inspection;
use super::recorder::Recorder;
use crate::client::{Browser, RequestTemplate, offload};

/// How long a client waits before it asks an app again.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The shortest timeout of a request for set-up. Checking a password is slow on purpose.
const SETUP_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(super) struct Session {
    pub(super) browser: Browser,
    /// Whether its login may have ended.
    pub(super) has_ended: bool,
}

/// A request for set-up that has failed.
pub(super) struct SetupFailure {
    pub(super) inspection: Inspection,
    /// The variable that its response lacks, if nothing else is wrong with it.
    pub(super) missing: Option<String>,
}

impl SetupFailure {
    pub(super) fn is_outage(&self) -> bool {
        self.inspection.trail.is_outage()
    }
}

impl Session {
    /// Sends the requests for set-up. Those that may be repeated wait for the app until `deadline`.
    pub(super) async fn set_up(
        &mut self,
        recorder: &Recorder<'_>,
        deadline: Instant,
    ) -> Result<(), Box<SetupFailure>> {
        let timeout = self.browser.timeout;
        self.browser.timeout = timeout.max(SETUP_TIMEOUT);
        for template in &recorder.workload.setup {
            while let Err(failure) = self.send(recorder, template).await {
                if !failure.is_outage() || !template.renews_login() || Instant::now() >= deadline {
                    return Err(failure);
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
        self.browser.timeout = timeout;
        Ok(())
    }

    /// Repeats the logins of the set-up, if there are signs that they have ended.
    pub(super) async fn renew_if_ended(&mut self, recorder: &Recorder<'_>) {
        if !std::mem::take(&mut self.has_ended) {
            return;
        }
        for template in recorder.workload.setup.iter().filter(|template| template.renews_login()) {
            // An app refuses to create an account twice, or to log in a client that is logged in. If it can't answer,
            // the next operation fails too, and the history shows that.
            if let Err(failure) = self.send(recorder, template).await
                && failure.is_outage()
            {
                self.has_ended = true;
                return;
            }
        }
    }

    /// Sends a request that is no operation of the history, and keeps the variables that it saves.
    pub(super) async fn send(
        &mut self,
        recorder: &Recorder<'_>,
        template: &RequestTemplate,
    ) -> Result<(), Box<SetupFailure>> {
        let exchange = self.browser.send(template).await;
        let (exchange, inspection) = recorder.inspect(&self.browser, template, exchange, None).await;
        if inspection.judgement.outcome != Outcome::Done {
            return Err(Box::new(SetupFailure { inspection, missing: None }));
        }

        let browser = self.browser.clone();
        let sources = template.save.clone();
        let taken = offload(move || {
            Vec::from_iter(sources.into_iter().map(|(name, source)| (name, browser.take(&exchange, &source))))
        });
        for (name, value) in taken.await {
            let Some(value) = value else {
                return Err(Box::new(SetupFailure { inspection, missing: Some(name) }));
            };
            self.browser.variables.insert(name, value);
        }
        Ok(())
    }
}
