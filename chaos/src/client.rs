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
mod response;
mod template;

pub(crate) use browser::Browser;
pub(crate) use connection::{Connection, Endpoint, Problem, SendError};
pub(crate) use decode::decode;
pub(crate) use exchange::{Exchange, Hop};
pub(crate) use links::next_page;
pub(crate) use login::is_login_url;
pub(crate) use response::{Response, Source, json_pointer, one_line};
pub(crate) use template::{RequestTemplate, Success, Template, Variables};
use tokio::sync::Semaphore;

/// Runs work whose cost grows with a response on a thread of its own, so that it delays no other client's response.
/// Only one such job runs at a time, which leaves the other cores to the app.
pub(crate) async fn offload<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    static TURN: Semaphore = Semaphore::const_new(1);
    // The semaphore is never closed.
    let _turn = TURN.acquire().await;
    let result = tokio::task::spawn_blocking(work).await;
    result.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}
