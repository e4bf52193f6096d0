//! The checks of a configuration, and the status of a check after each probe. Pure.

use std::time::{Duration, Instant};

use rustls::pki_types::ServerName;
use skein_model::machine::{Check, CheckHeader, GoDuration, MachineConfig, READINESS};
use skein_routing::health::{FAILING_INTERVAL, FIRST_PAUSE, ProbeHistory};

use crate::error::MachineError;

/// The shortest and the longest interval, timeout and grace period of a check. Others are clamped, except a
/// grace period of zero.
pub const TIME_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// The protocol of a probe, and its request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    /// The server accepts a connection.
    Tcp,
    /// The server answers a request with a status of 2xx. Redirects fail.
    Http(HttpRequest),
}

/// The request of an HTTP check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpRequest {
    pub method: String,
    pub path: String,
    pub headers: Vec<CheckHeader>,
    /// The TLS settings; plain HTTP when `None`.
    pub tls: Option<Tls>,
}

/// How the certificate of an HTTPS server is verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// The name that is sent to the server (SNI) and has to be in its certificate; the dialled address when
    /// `None`.
    pub name: Option<ServerName<'static>>,
    /// Whether the certificate is verified.
    pub verify: bool,
}

/// A check with all defaults applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Spec {
    /// The name that the API shows.
    pub name: String,
    /// The protocol of a probe, and its request.
    pub kind: Kind,
    /// The port inside the Machine.
    pub port: u16,
    /// The time from the end of one probe to the next.
    pub interval: Duration,
    /// How long a probe may take.
    pub timeout: Duration,
    /// The time after the start of the process during which failures do not count.
    pub grace: Duration,
    /// Whether the check decides routing: checks of services do, and top-level checks of the kind
    /// `readiness`.
    pub routing: bool,
    /// Whether the proxy speaks HTTP/2 to the port (`h2_backend`), so that the app may speak nothing else there.
    pub is_http2: bool,
}

/// The checks of a configuration: those of services, then the top-level ones.
///
/// # Errors
/// [`MachineError::Invalid`] for a check that can't be carried out.
pub fn specs(config: &MachineConfig) -> Result<Vec<Spec>, MachineError> {
    let mut found = Vec::new();
    for service in &config.services {
        for check in &service.checks {
            let port = check.port.unwrap_or(service.internal_port);
            let name = format!("servicecheck-{:02}-{}-{port}", found.len(), check.kind);
            found.push(spec(name, check, port, true)?);
        }
    }
    for (name, check) in &config.checks {
        let first = config.services.first().map(|service| service.internal_port);
        let port = check.port.or(first).ok_or_else(|| {
            MachineError::Invalid(format!(
                "check {name:?} names no port and there is no service to take one from"
            ))
        })?;
        found.push(spec(name.clone(), check, port, check.role.as_deref() == Some(READINESS))?);
    }
    for spec in &mut found {
        let services = config.services.iter().filter(|service| service.internal_port == spec.port);
        let mut options =
            services.flat_map(|service| &service.ports).filter_map(|port| port.http_options.as_ref());
        spec.is_http2 = options.any(|options| options.h2_backend);
    }
    Ok(found)
}

fn spec(name: String, check: &Check, port: u16, routing: bool) -> Result<Spec, MachineError> {
    let duration_or = |value: Option<GoDuration>, default: u64| {
        let value = value.map_or(Duration::from_secs(default), |GoDuration(value)| value);
        value.clamp(TIME_RANGE.0, TIME_RANGE.1)
    };
    let kind = match check.kind.as_str() {
        "tcp" => Kind::Tcp,
        "http" => http(&name, check)?,
        other => {
            return Err(MachineError::Invalid(format!(
                "check {name:?} has type {other:?}; it has to be http or tcp"
            )));
        }
    };
    Ok(Spec {
        name,
        kind,
        port,
        interval: duration_or(check.interval, 15),
        timeout: duration_or(check.timeout, 2),
        // Zero means no grace period, and is not clamped.
        grace: if check.grace_period == Some(GoDuration(Duration::ZERO)) {
            Duration::ZERO
        } else {
            duration_or(check.grace_period, 1)
        },
        routing,
        is_http2: false,
    })
}

fn http(name: &str, check: &Check) -> Result<Kind, MachineError> {
    let invalid = |what: &str| MachineError::Invalid(format!("check {name:?}: {what}"));
    let tls = match check.protocol.as_deref() {
        None | Some("" | "http") => None,
        Some("https") => Some(tls(name, check)?),
        Some(other) => return Err(invalid(&format!("protocol {other:?} has to be http or https"))),
    };
    let method =
        check.method.clone().filter(|m| !m.is_empty()).unwrap_or_else(|| "GET".into()).to_ascii_uppercase();
    let path = check.path.clone().filter(|p| !p.is_empty()).unwrap_or_else(|| "/".into());
    http::Method::from_bytes(method.as_bytes()).map_err(|_| invalid("its method is not an HTTP method"))?;
    if !path.starts_with('/') || path.parse::<http::Uri>().is_err() {
        return Err(invalid("its path has to begin with / and be a valid URL path"));
    }
    for header in &check.headers {
        let values_fit = header.values.iter().all(|v| http::HeaderValue::from_str(v).is_ok());
        if http::HeaderName::try_from(&header.name).is_err() || !values_fit {
            return Err(invalid(&format!("header {:?} can't be sent", header.name)));
        }
    }
    Ok(Kind::Http(HttpRequest { method, path, headers: check.headers.clone(), tls }))
}

/// Without `tls_server_name`, the name is that of the `Host` header.
fn tls(check_name: &str, check: &Check) -> Result<Tls, MachineError> {
    let host = check.headers.iter().find(|header| header.name.eq_ignore_ascii_case("host"));
    let host = host.and_then(|header| header.values.first()).and_then(|host| host.split(':').next());
    let given = check.tls_server_name.as_deref().or(host).filter(|name| !name.is_empty());
    let name = given.map(|name| {
        ServerName::try_from(name.to_owned()).map_err(|_| {
            let message = format!("check {check_name:?}: tls_server_name {name:?} is not a valid host name");
            MachineError::Invalid(message)
        })
    });
    Ok(Tls { name: name.transpose()?, verify: !check.tls_skip_verify.unwrap_or(false) })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    /// No probe has counted yet.
    Unknown,
    /// The last probe that counted passed.
    Passing,
    /// The last probe that counted failed.
    Critical,
}

impl Status {
    /// The name that the API shows.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "warning",
            Self::Passing => "passing",
            Self::Critical => "critical",
        }
    }
}

/// Why a probe failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// Nothing accepts connections, usually because the process is still starting.
    NotListening(String),
    /// The answer was wrong, or came too late.
    Unhealthy(String),
    /// The node has too many open files. This says nothing about the process.
    NotTried,
}

/// After a restart of its node, an app has this long to connect to its database again before its checks count.
const RECONNECT_TIME: Duration = Duration::from_secs(5);

/// The state of one check of one run.
#[derive(Debug, Clone)]
pub struct CheckState {
    interval: Duration,
    decides_routing: bool,
    history: ProbeHistory,
    grace_until: Instant,
    status: Status,
    output: String,
    /// The pause before a process that does not listen yet is probed again. It doubles each time.
    pause: Duration,
}

/// What a check tells its Machine's actor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CheckReport {
    pub(crate) status: Status,
    pub(crate) output: String,
    pub(crate) is_on_probation: bool,
}

impl CheckState {
    /// The state of a check whose process was started at `now`.
    pub fn new(spec: &Spec, now: Instant) -> Self {
        Self {
            interval: spec.interval,
            decides_routing: spec.routing,
            history: ProbeHistory::default(),
            grace_until: now + spec.grace,
            status: Status::Unknown,
            output: "waiting for the first probe".into(),
            pause: FIRST_PAUSE,
        }
    }

    /// The state of a check that passed before the node restarted.
    pub fn adopted(spec: &Spec, now: Instant) -> Self {
        Self {
            status: Status::Passing,
            grace_until: now + spec.timeout + RECONNECT_TIME,
            ..Self::new(spec, now)
        }
    }

    /// The status, and the output of the last probe.
    pub fn status(&self) -> (Status, &str) {
        (self.status, &self.output)
    }

    pub(crate) fn report(&self) -> CheckReport {
        let is_on_probation = self.decides_routing && self.history.is_on_probation();
        CheckReport { status: self.status, output: self.output.clone(), is_on_probation }
    }

    /// Applies the outcome of a probe, and returns the time until the next one.
    pub fn record_probe(&mut self, now: Instant, outcome: Result<String, Failure>) -> Duration {
        let starting_up = self.status != Status::Passing && matches!(outcome, Err(Failure::NotListening(_)));
        match outcome {
            Ok(output) => {
                self.status = Status::Passing;
                self.history.record_pass();
                self.output = output;
            }
            Err(Failure::NotListening(output) | Failure::Unhealthy(output)) => {
                self.output = output;
                self.history.record_failure();
                if now >= self.grace_until {
                    self.status = Status::Critical;
                }
            }
            Err(Failure::NotTried) => return FAILING_INTERVAL,
        }
        if !starting_up {
            return if self.decides_routing { self.history.pause(self.interval) } else { self.interval };
        }
        // A process that starts gets its traffic as soon as it listens, not an interval later.
        let pause = self.pause;
        let longest = if self.decides_routing { FAILING_INTERVAL } else { self.interval };
        self.pause = (self.pause * 2).min(longest);
        pause
    }
}

#[cfg(test)]
mod tests;
