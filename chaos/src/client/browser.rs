//! One client of a workload or a probe. It stays in its region and keeps its cookies, and it never repeats a request.

use std::time::Duration;

use bytes::Bytes;
use cookie_store::{CookieStore, RawCookie};
use http::{Request, header};
use skein_events::SpanRef;
use skein_model::{RegionCode, TraceId};
use url::Url;

use super::{Connection, Endpoint, Problem, RequestTemplate, Response, SendError, Variables};
use crate::run::RunError;

#[derive(Clone)]
pub(crate) struct Browser {
    pub(crate) number: u32,
    pub(crate) region: RegionCode,
    pub(crate) variables: Variables,
    connection: Connection,
    cookies: CookieStore,
    timeout: Duration,
}

/// A request and what came of it.
pub(crate) struct Exchange {
    /// The method and the path.
    pub(crate) request: String,
    pub(crate) trace_id: TraceId,
    pub(crate) answer: Result<Response, Problem>,
}

fn problem(text: impl ToString) -> Problem {
    Problem { text: text.to_string(), code: None }
}

impl Browser {
    pub(crate) fn new(
        number: u32,
        region: RegionCode,
        endpoint: &Endpoint,
        timeout: Duration,
    ) -> Result<Self, RunError> {
        Ok(Self {
            number,
            region,
            variables: [("client".to_owned(), number.to_string()), ("region".to_owned(), region.to_string())]
                .into(),
            connection: Connection::new(endpoint).map_err(|error| RunError::Client(error.to_string()))?,
            cookies: CookieStore::default(),
            timeout,
        })
    }

    pub(crate) async fn send(&mut self, template: &RequestTemplate) -> Exchange {
        // The client begins the trace, so that it knows the id although no answer comes.
        let span = skein_events::new_id();
        let filled = template.fill(&self.variables);
        let target = filled.as_ref().ok().and_then(|request| request.uri().path_and_query());
        let request = format!("{} {}", template.method, target.map_or("", |target| target.as_str()));
        let timeout = self.timeout;
        let answer =
            tokio::time::timeout(timeout, async { self.fetch(filled.map_err(problem)?, span).await }).await;
        let answer = answer.unwrap_or_else(|_| Err(SendError::Timeout(timeout).into()));
        Exchange { request, trace_id: span.trace_id, answer }
    }

    async fn fetch(&mut self, mut request: Request<Bytes>, span: SpanRef) -> Result<Response, Problem> {
        let host = request
            .headers_mut()
            .entry(header::HOST)
            .or_insert(self.connection.host().parse().map_err(problem)?)
            .clone();
        // Browsers take names below `localhost` for secure, and send them `Secure` cookies without TLS too.
        let url = Url::parse(&format!("https://{}{}", host.to_str().map_err(problem)?, request.uri().path()))
            .map_err(problem)?;
        let headers = request.headers_mut();
        let given = headers.get(header::COOKIE).and_then(|cookie| cookie.to_str().ok()).map(str::to_owned);
        let cookies: Vec<String> = self
            .cookies
            .get_request_values(&url)
            .map(|(name, value)| format!("{name}={value}"))
            .chain(given)
            .collect();
        if !cookies.is_empty() {
            headers.insert(header::COOKIE, cookies.join("; ").parse().map_err(problem)?);
        }
        let context = format!("00-{}-{}-01", span.trace_id, String::from(span.span_id));
        headers.insert("traceparent", context.parse().map_err(problem)?);
        let response = self.connection.send(request).await?;
        let headers = response.headers().clone();
        // As in a browser, a cookie that can't be read is ignored.
        let cookies = headers
            .get_all(header::SET_COOKIE)
            .iter()
            .filter_map(|cookie| RawCookie::parse(cookie.to_str().ok()?.to_owned()).ok());
        self.cookies.store_response_cookies(cookies, &url);
        let status = response.status().as_u16();
        let body = Connection::read(response.into_body()).await?;
        Ok(Response {
            status,
            headers,
            body: String::from_utf8_lossy(&body).trim_start_matches('\u{feff}').to_owned(),
        })
    }
}
