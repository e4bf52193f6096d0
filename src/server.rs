//! `skein server`: sets servers up, upgrades and removes them, through the user's `ssh`.
//!
//! A first connection only looks at the server (`ssh`). A second one copies the binary to a temporary name and runs it
//! as a helper, which answers requests (`protocol`, `helper`). Only its last request changes the server (`changes`), and
//! the helper completes or undoes that by itself. So a connection can break at any time.

mod binary;
mod changes;
mod config;
mod files;
mod helper;
mod protocol;
mod remove;
mod service;
mod setup;
mod ssh;
mod units;
mod upgrade;

use clap::Subcommand;
pub(crate) use helper::main as helper_main;
pub(crate) use protocol::HELPER_SUBCOMMAND;
pub(crate) use setup::log_in;

use crate::ctx::Ctx;

#[derive(Debug, Subcommand)]
pub(crate) enum ServerCommand {
    /// Creates a cluster on its first server, and logs in
    Init(Box<setup::InitArgs>),
    /// Adds a server to the cluster; or gives the node on it a new address
    Add(config::ServerArgs),
    /// Replaces the binary on one server after the other, and stops at the first failure
    Upgrade(upgrade::UpgradeArgs),
    /// Takes a server out of the cluster, and uninstalls Skein from it
    Remove(remove::RemoveArgs),
}

pub(crate) async fn run(command: ServerCommand, ctx: &Ctx) -> anyhow::Result<()> {
    match command {
        ServerCommand::Init(args) => setup::init(*args, ctx).await,
        ServerCommand::Add(args) => setup::add(args, ctx).await,
        ServerCommand::Remove(args) => remove::run(args, ctx).await,
        ServerCommand::Upgrade(args) => upgrade::run(args, ctx).await,
    }
}
