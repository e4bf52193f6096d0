//! One client of a workload or a probe. It stays in its region and keeps its cookies, and it never repeats a request.

use std::time::Duration;

use bytes::Bytes;
use cookie_store::{CookieStore, RawCookie};
use http::{HeaderMap, Request, header};
use percent_encoding::percent_decode_str;
use skein_events::SpanRef;
use skein_model::{RegionCode, TraceId};
use url::Url;

use super::client::{self, Endpoint};
use super::error::RunError;
use super::traffic::{Problem, millis};
use crate::scenario::{RequestTemplate, Source, Variables};
use crate::units::seconds;

/// How much of an answer a report quotes, in characters.
const QUOTED: usize = 120;

#[derive(Clone)]
pub(super) struct Browser {
    pub(super) number: u32,
    pub(super) region: RegionCode,
    pub(super) variables: Variables,
    endpoint: Endpoint,
    http: skein_http::Client,
    cookies: CookieStore,
    timeout: Duration,
}

/// A request and what came of it.
pub(super) struct Exchange {
    /// The method and the path.
    pub(super) request: String,
    pub(super) trace_id: TraceId,
    pub(super) answer: Result<Answer, Problem>,
}

pub(super) struct Answer {
    pub(super) status: u16,
    headers: HeaderMap,
    pub(super) body: String,
}

impl Answer {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    pub(super) fn is_of_proxy(&self) -> bool {
        self.headers.contains_key("skein-error")
    }

    /// The beginning of the body, on one line.
    pub(super) fn quote(&self) -> String {
        if let Some(code) = self.header("skein-error") {
            return format!("{code} from the proxy");
        }
        let words = self.body.split_whitespace().flat_map(|word| [" ", word]).skip(1);
        words.flat_map(str::chars).take(QUOTED).collect()
    }

    pub(super) fn take(&self, source: &Source) -> Option<String> {
        match source {
            Source::Location => {
                let path = self.header("location")?.split(['?', '#']).next()?;
                let last = path.rsplit('/').find(|segment| !segment.is_empty())?;
                Some(percent_decode_str(last).decode_utf8_lossy().into_owned())
            }
            Source::Json(pointer) => {
                let json: serde_json::Value = serde_json::from_str(&self.body).ok()?;
                let field = json.pointer(pointer)?;
                field.as_str().map(str::to_owned).or(field.as_number().map(ToString::to_string))
            }
        }
    }
}

fn problem(text: impl ToString) -> Problem {
    Problem { text: text.to_string(), code: None }
}

impl Browser {
    pub(super) fn new(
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
            endpoint: endpoint.clone(),
            http: endpoint.client().map_err(|error| RunError::Client(error.to_string()))?,
            cookies: CookieStore::default(),
            timeout,
        })
    }

    pub(super) async fn send(&mut self, template: &RequestTemplate) -> Exchange {
        // The client begins the trace, so that it knows the id although no answer comes.
        let span = skein_events::new_id();
        let filled = template.fill(&self.endpoint.origin(), &self.variables);
        let target = filled.as_ref().ok().and_then(|request| request.uri().path_and_query());
        let request = format!("{} {}", template.method, target.map_or("", |target| target.as_str()));
        let timeout = self.timeout;
        let answer =
            tokio::time::timeout(timeout, async { self.fetch(filled.map_err(problem)?, span).await }).await;
        let answer = answer.unwrap_or_else(|_| {
            Err(problem(format!("no complete answer within {}", seconds(millis(timeout)))))
        });
        Exchange { request, trace_id: span.trace_id, answer }
    }

    async fn fetch(&mut self, mut request: Request<String>, span: SpanRef) -> Result<Answer, Problem> {
        let host = request
            .headers_mut()
            .entry(header::HOST)
            .or_insert(self.endpoint.host.parse().map_err(problem)?)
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
        let response = self.http.request(request.map(|body| Bytes::from(body).into())).await;
        let response = response.map_err(|error| problem(client::cause(&error)))?;
        let headers = response.headers().clone();
        // As in a browser, a cookie that can't be read is ignored.
        let cookies = headers
            .get_all(header::SET_COOKIE)
            .iter()
            .filter_map(|cookie| RawCookie::parse(cookie.to_str().ok()?.to_owned()).ok());
        self.cookies.store_response_cookies(cookies, &url);
        let status = response.status().as_u16();
        let body = client::read(response).await?;
        Ok(Answer {
            status,
            headers,
            body: String::from_utf8_lossy(&body).trim_start_matches('\u{feff}').to_owned(),
        })
    }
}
