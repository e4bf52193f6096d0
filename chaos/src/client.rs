//! The HTTP client of a run. Loads, workloads and probes all fill a [`RequestTemplate`], and send it over a
//! [`Connection`]. A [`Browser`] adds cookies, forms and redirects.

mod browser;
mod connection;
mod decode;
mod exchange;
mod form;
pub(crate) mod html;
mod links;
mod login;
mod offload;
mod response;
mod template;

pub(crate) use browser::Browser;
pub(crate) use connection::{Connection, Endpoint, Problem, SendError};
pub(crate) use decode::decode;
pub(crate) use exchange::{Exchange, Hop};
pub(crate) use links::next_page;
pub(crate) use login::is_login_url;
pub(crate) use offload::offload;
pub(crate) use response::{Response, Source, json_pointer, one_line};
pub(crate) use template::{RequestTemplate, Success, Template, Variables};
