//! The runtimes on which commands run.

use anyhow::Context as _;
use tokio::runtime::{Builder, Runtime};

pub(crate) fn multi_thread() -> anyhow::Result<Runtime> {
    Builder::new_multi_thread().enable_all().build().context("start the runtime")
}

pub(crate) fn single_thread() -> anyhow::Result<Runtime> {
    Builder::new_current_thread().enable_all().build().context("start the runtime")
}
