//! One client of a workload or a probe. It stays in its region, keeps its cookies, submits forms and follows
//! redirects. It never repeats a request, and sends none to a host that is not an app of the scenario.

use std::time::Duration;

use bytes::Bytes;
use cookie_store::CookieStore;
use http::{HeaderMap, HeaderValue, Method, Request, header};
use rustls::pki_types::InvalidDnsNameError;
use skein_model::RegionCode;
use tokio::task::JoinSet;
use tokio::time::Instant;
use url::{Position, Url};

use super::form::Form;
use super::{
    Connection, Endpoint, Exchange, Hop, Problem, RequestTemplate, Response, SendError, Source, Variables,
    decode, html, is_login_url, offload,
};

/// The most redirects that are followed for one request.
const MAX_REDIRECTS: usize = 10;

#[derive(Clone)]
pub(crate) struct Browser {
    pub(crate) number: u32,
    pub(crate) region: RegionCode,
    pub(crate) variables: Variables,
    /// How long it waits for each response.
    pub(crate) timeout: Duration,
    /// Its own app, and then the others that a link may lead to.
    apps: Vec<Connection>,
    cookies: CookieStore,
}

/// A request that is ready to be sent.
#[derive(Clone)]
struct Outgoing {
    /// The index of its app.
    app: usize,
    url: Url,
    method: Method,
    headers: HeaderMap,
    body: Bytes,
}

/// A request whose form, if it has one, is fetched and filled in.
pub(crate) struct Staged {
    request: Outgoing,
    /// Those for the page of its form.
    hops: Vec<Hop>,
    earlier_messages: Vec<String>,
}

impl Browser {
    /// The first endpoint is that of the client's app.
    pub(crate) fn new(
        number: u32,
        region: RegionCode,
        endpoints: &[&Endpoint],
        timeout: Duration,
    ) -> Result<Self, InvalidDnsNameError> {
        let apps: Result<_, _> = endpoints.iter().map(|endpoint| Connection::new(endpoint)).collect();
        Ok(Self {
            number,
            region,
            variables: [("client".to_owned(), number.to_string()), ("region".to_owned(), region.to_string())]
                .into(),
            timeout,
            apps: apps?,
            cookies: CookieStore::default(),
        })
    }

    pub(crate) async fn send(&mut self, template: &RequestTemplate) -> Exchange {
        match self.stage(template).await {
            Ok(staged) => self.submit(staged).await,
            Err(unsent) => unsent,
        }
    }

    /// Does all that comes before the request itself. The error is the exchange of a request that can't be made.
    pub(crate) async fn stage(&mut self, template: &RequestTemplate) -> Result<Staged, Exchange> {
        let request = self.prepare(template).map_err(|problem| unsent(template.to_string(), problem))?;
        if template.form.is_none() {
            return Ok(Staged { request, hops: Vec::new(), earlier_messages: Vec::new() });
        }

        let page = self.follow(request.clone()).await;
        let (hops, form) = self.fill_form(page, template).await;
        let submission =
            form.and_then(|(form, messages)| Ok((self.submission(form, &request, &hops)?, messages)));
        match submission {
            Ok((request, earlier_messages)) => Ok(Staged { request, hops, earlier_messages }),
            Err(problem) => {
                Err(Exchange { hops, own: None, stopped: Some(problem.text), earlier_messages: Vec::new() })
            }
        }
    }

    pub(crate) async fn submit(&mut self, staged: Staged) -> Exchange {
        let Staged { request, mut hops, earlier_messages } = staged;
        let sent = self.follow(request).await;
        let own = sent.own.map(|own| own + hops.len());
        hops.extend(sent.hops);
        Exchange { hops, own, stopped: sent.stopped, earlier_messages }
    }

    /// Sends a request, and follows no redirect.
    pub(crate) async fn send_once(&mut self, template: &RequestTemplate) -> Result<Response, Problem> {
        self.fetch(&self.prepare(template)?).await.response
    }

    /// Follows a link with the headers of `template`.
    pub(crate) async fn open(&mut self, link: Url, template: &RequestTemplate) -> Exchange {
        match self.prepare(template).and_then(|request| self.retarget(request.into_get(), link.clone())) {
            Ok(request) => self.follow(request).await,
            Err(problem) => unsent(format!("GET {link}"), problem),
        }
    }

    /// Takes a value from an exchange. A cookie may also be from an earlier one.
    pub(crate) fn take(&self, exchange: &Exchange, source: &Source) -> Option<String> {
        exchange.take(source).or_else(|| {
            let Source::Cookie(name) = source else { return None };
            let cookie = self.cookies.iter_unexpired().find(|cookie| cookie.name() == name)?;
            Some(
                percent_encoding::percent_decode_str(cookie.value_trimmed()).decode_utf8_lossy().into_owned(),
            )
        })
    }

    fn prepare(&self, template: &RequestTemplate) -> Result<Outgoing, Problem> {
        let (head, body) = template.fill(&self.variables).map_err(SendError::from)?.into_parts();
        let app = &self.apps[0];
        let host = head.headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or(app.host());
        let url = format!("{}://{host}{}", app.scheme(), head.uri).parse().map_err(problem)?;
        Ok(Outgoing { app: 0, url, method: head.method, headers: head.headers, body })
    }

    /// Returns the hops of the page, and its form with the error messages that it has already.
    async fn fill_form(
        &self,
        page: Exchange,
        template: &RequestTemplate,
    ) -> (Vec<Hop>, Result<(Form, Vec<String>), Problem>) {
        let typed = template.typed_fields(&self.variables);
        offload(move || {
            let form = match (&page.last().response, &page.stopped) {
                (Err(failure), _) => Err(failure.clone()),
                (Ok(_), Some(reason)) => Err(problem(reason)),
                (Ok(response), None) if response.status >= 300 => Err(problem("the page of the form failed")),
                (Ok(response), None) => {
                    let parsed = scraper::Html::parse_document(&response.body);
                    let form = Form::fill(&parsed, &response.url, &typed).map_err(problem);
                    form.map(|form| (form, html::error_messages(&parsed)))
                }
            };
            (page.hops, form)
        })
        .await
    }

    /// The request that submits a form. `first` has asked for its page, which is the last of `hops`.
    fn submission(&self, mut form: Form, first: &Outgoing, hops: &[Hop]) -> Result<Outgoing, Problem> {
        let (head, body) = form.submit().map_err(SendError::from)?.into_parts();
        let mut request =
            self.retarget(Outgoing { method: head.method, body, ..first.clone() }, form.action)?;
        request.headers.extend(head.headers);

        // Protections against forged requests compare these with the app's own name.
        if let Some(Ok(page)) = hops.last().map(|hop| &hop.response) {
            let text = |text: &str| HeaderValue::from_str(text).map_err(problem);
            request.headers.insert(header::ORIGIN, text(&page.url[..Position::BeforePath])?);
            request.headers.insert(header::REFERER, text(&page.url[..Position::AfterQuery])?);
        }
        Ok(request)
    }

    /// Points a request to a link. Only its host and path count: an app does not know the port and the scheme at which
    /// a testbed serves it.
    fn retarget(&self, mut request: Outgoing, link: Url) -> Result<Outgoing, Problem> {
        if link.host_str() == request.url.host_str() {
            request.url.set_path(link.path());
            request.url.set_query(link.query());
            return Ok(request);
        }

        let app = self.apps.iter().position(|app| link.host_str() == Some(app.host()));
        let app = app.ok_or_else(|| problem(format!("{link} is outside the scenario's apps")))?;
        let path = &link[Position::BeforePath..Position::AfterQuery];
        let url = format!("{}://{}{path}", self.apps[app].scheme(), self.apps[app].host())
            .parse()
            .map_err(problem)?;
        // The headers of the scenario may hold a token, which is for one app only.
        let content_type = request.headers.remove(header::CONTENT_TYPE);
        let headers = content_type.map(|value| (header::CONTENT_TYPE, value)).into_iter().collect();
        Ok(Outgoing { app, url, headers, ..request })
    }

    /// Sends a request, and those that its redirects ask for.
    async fn follow(&mut self, mut request: Outgoing) -> Exchange {
        let mut exchange =
            Exchange { hops: Vec::new(), own: Some(0), stopped: None, earlier_messages: Vec::new() };
        let mut is_own = true;
        loop {
            let hop = self.fetch(&request).await;
            let redirect =
                hop.response.as_ref().ok().and_then(|response| Some((response.status, response.redirect()?)));
            if is_own {
                exchange.own = Some(exchange.hops.len());
            }
            exchange.hops.push(hop);
            let Some((status, link)) = redirect else { return exchange };

            is_own &= matches!(status, 307 | 308);
            match self.redirected(&request, status, link, exchange.hops.len()) {
                Ok(next) => request = next,
                Err(problem) => return Exchange { stopped: Some(problem.text), ..exchange },
            }
        }
    }

    /// The request that a redirect asks for, after so many hops.
    fn redirected(
        &self,
        request: &Outgoing,
        status: u16,
        link: Url,
        hops: usize,
    ) -> Result<Outgoing, Problem> {
        let keeps_method = matches!(status, 307 | 308);
        let asks_for_tls = link.scheme() == "https" && request.url.scheme() == "http";
        let next = if keeps_method { request.clone() } else { request.clone().into_get() };
        let next = self.retarget(next, link.clone())?;

        let is_same = next.url == request.url && next.method == request.method;
        if is_same && asks_for_tls {
            Err(problem("the app demands HTTPS, which clients use if its fly.toml has `force_https = true`"))
        } else if hops > MAX_REDIRECTS || (is_same && !next.method.is_safe()) {
            Err(problem("the redirects do not end"))
        } else if !next.method.is_safe() && is_login_url(&link) && !is_login_url(&request.url) {
            // A login could pass the write on, and it must not be sent twice.
            Err(problem("a write is not sent to the login"))
        } else {
            Ok(next)
        }
    }

    async fn fetch(&mut self, outgoing: &Outgoing) -> Hop {
        // The client begins the trace, so that it knows the id although no response comes.
        let span = skein_events::new_id();
        let traceparent = format!("00-{}-{}-01", span.trace_id, String::from(span.span_id));
        let request = self.with_cookies(outgoing, &traceparent);
        let connection = self.apps[outgoing.app].clone();
        let timeout = self.timeout;

        // A task of its own reads the clock, so that the work of other clients does not count as the app's time.
        let mut task = JoinSet::new();
        task.spawn(async move {
            let sent = Instant::now();
            let transfer = async {
                let (head, body) = connection.send(request?).await?.into_parts();
                Ok((head, Connection::read(body).await?))
            };
            let received =
                tokio::time::timeout(timeout, transfer).await.unwrap_or(Err(SendError::Timeout(timeout)));
            (sent, Instant::now(), received)
        });
        let (sent, ended, received) = task.join_all().await.remove(0);

        let url = outgoing.url.clone();
        let response = offload(move || {
            let (head, body) = received?;
            let body = decode(&head.headers, body)?;
            Ok(Response { url, status: head.status.as_u16(), headers: head.headers, body })
        });
        let response = response.await;
        if let Ok(response) = &response {
            self.cookies.store_response_cookies(response.cookies(), &cookie_url(&outgoing.url));
        }
        Hop {
            request: format!(
                "{} {}",
                outgoing.method,
                &outgoing.url[Position::BeforePath..Position::AfterQuery]
            ),
            is_idempotent: outgoing.method.is_idempotent(),
            trace_id: span.trace_id,
            sent,
            ended,
            response,
        }
    }

    fn with_cookies(&self, outgoing: &Outgoing, traceparent: &str) -> http::Result<Request<Bytes>> {
        let mut request = Request::new(outgoing.body.clone());
        *request.method_mut() = outgoing.method.clone();
        *request.uri_mut() = outgoing.url[Position::BeforePath..Position::AfterQuery].parse()?;
        *request.headers_mut() = outgoing.headers.clone();

        let headers = request.headers_mut();
        let given = headers.get(header::COOKIE).and_then(|cookie| cookie.to_str().ok()).map(str::to_owned);
        let kept = self.cookies.get_request_values(&cookie_url(&outgoing.url));
        let cookies: Vec<String> = kept.map(|(name, value)| format!("{name}={value}")).chain(given).collect();
        if !cookies.is_empty() {
            headers.insert(header::COOKIE, cookies.join("; ").parse()?);
        }
        headers.insert("traceparent", traceparent.parse()?);
        Ok(request)
    }
}

impl Outgoing {
    fn into_get(mut self) -> Self {
        for name in [header::CONTENT_TYPE, header::CONTENT_LENGTH, header::ORIGIN] {
            self.headers.remove(name);
        }
        Self { method: Method::GET, body: Bytes::new(), ..self }
    }
}

/// Browsers take names below `localhost` for secure, and send them `Secure` cookies without TLS too.
fn cookie_url(url: &Url) -> Url {
    let mut secure = url.clone();
    secure.set_scheme("https").expect("invariant: a request's URL is HTTP or HTTPS");
    secure
}

fn problem(text: impl ToString) -> Problem {
    Problem { text: text.to_string(), code: None }
}

/// A request that could not be made.
fn unsent(request: String, problem: Problem) -> Exchange {
    let now = Instant::now();
    let stopped = Some(problem.text.clone());
    let trace_id = skein_events::new_id().trace_id;
    let hop = Hop { request, is_idempotent: true, trace_id, sent: now, ended: now, response: Err(problem) };
    Exchange { hops: vec![hop], own: None, stopped, earlier_messages: Vec::new() }
}
