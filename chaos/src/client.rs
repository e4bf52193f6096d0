//! The HTTP client of a run. Loads, workloads and probes all fill a [`RequestTemplate`], and send it over a
//! [`Connection`]. A [`Browser`] adds what a person's client keeps between requests.

mod browser;
mod connection;
mod response;
mod template;

pub(crate) use browser::{Browser, Exchange};
pub(crate) use connection::{Connection, Endpoint, Problem, SendError};
pub(crate) use response::{Response, Source};
pub(crate) use template::{RequestTemplate, Template, Variables};
