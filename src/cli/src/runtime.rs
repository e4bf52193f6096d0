//! The runtimes on which commands run. They take boxed futures, so that each runtime is compiled only once.

use std::pin::Pin;
use std::process::ExitCode;

use anyhow::Context as _;
use tokio::runtime::{Builder, Runtime};

/// A command that has not run yet.
pub(crate) type Command<'a> = Pin<Box<dyn Future<Output = anyhow::Result<ExitCode>> + 'a>>;

pub(crate) fn multi_thread() -> anyhow::Result<Runtime> {
    Builder::new_multi_thread().enable_all().build().context("start the runtime")
}

pub(crate) fn single_thread() -> anyhow::Result<Runtime> {
    Builder::new_current_thread().enable_all().build().context("start the runtime")
}
