//! The command line of `skein deploy`, and the settings of a deploy.

use std::path::PathBuf;

use anyhow::{Context as _, bail};
use clap::{ArgAction, Args};
use skein_model::{AppName, NetworkName, OrgSlug};

use super::build_args::BuildArgs;
use super::origin::Origin;
use super::release::RolloutArgs;
use crate::app_arg::{find_config, pair};
use crate::images::ImageCache;
use crate::out;

/// The arguments of `skein deploy`.
#[derive(Debug, Args)]
pub(crate) struct DeployArgs {
    /// The app's directory, at which the other paths begin [default: the current one]
    directory: Option<PathBuf>,
    /// The configuration, or its directory [default: fly.toml]
    #[arg(short, long)]
    config: Option<PathBuf>,
    /// The app, instead of the one that FLY_APP or the configuration names; created if it does not exist
    #[arg(short, long)]
    app: Option<AppName>,
    /// The organization of the app, if the app does not exist yet
    #[arg(short, long, default_value = "personal")]
    org: OrgSlug,
    /// One Machine per process group in each of these instead of in the primary region; iad:2 means two
    #[arg(long, alias = "region", value_delimiter = ',', value_parser = region)]
    regions: Vec<(String, u16)>,
    /// Replaces primary_region of the configuration
    #[arg(long, value_name = "REGION")]
    primary_region: Option<String>,
    /// Two Machines instead of one for a new process group, and in each of --regions
    #[arg(long, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true", action = ArgAction::Set)]
    ha: bool,
    /// An environment variable, besides those of [env]; may be repeated
    #[arg(short, long = "env", value_name = "NAME=VALUE", value_parser = pair)]
    env: Vec<(String, String)>,
    /// Routes requests to a server that already runs at host:port, instead of a process
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "command")]
    external: Option<String>,
    /// A private address (Flycast) instead of public ones
    #[arg(long)]
    flycast: bool,
    /// Builds the Dockerfile with Docker, Podman or Buildah, and runs its image
    #[arg(long, conflicts_with_all = ["copy", "image", "external"])]
    build: bool,
    #[command(flatten)]
    build_args: BuildArgs,
    /// Packs the directory, so that each Machine has its own copy
    #[arg(long, conflicts_with_all = ["image", "external"])]
    copy: bool,
    /// Runs this image: a name in a registry, oci:DIR[:TAG], or an archive from `docker save`
    #[arg(short, long, value_name = "IMAGE", conflicts_with = "external")]
    image: Option<String>,
    #[command(flatten)]
    rollout: RolloutArgs,
    /// Prints the plan, and changes nothing
    #[arg(long)]
    dry_run: bool,
    /// Where the runs of a search share their images
    #[arg(long, hide = true)]
    image_cache: Option<PathBuf>,
    #[command(flatten)]
    of_platform: PlatformArgs,
    /// The command that the Machines run, if the configuration has no [processes]
    #[arg(last = true)]
    command: Vec<String>,
}

/// Defines the options of `fly deploy` that mean nothing here. Scripts may pass them.
macro_rules! platform_args {
    (flags: $($flag:ident)*; values: $($option:ident)*) => {
        #[derive(Debug, Args)]
        struct PlatformArgs {
            $(#[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")] $flag: Option<String>,)*
            $(#[arg(long, hide = true)] $option: Option<String>,)*
        }

        impl PlatformArgs {
            fn given(&self) -> Vec<String> {
                let all = [$((stringify!($flag), self.$flag.is_some()),)* $((stringify!($option), self.$option.is_some()),)*];
                all.iter().filter(|(_, is_given)| *is_given).map(|(name, _)| format!("--{}", name.replace('_', "-"))).collect()
            }
        }
    };
}

platform_args! {
    flags: remote_only local_only depot buildkit wg https_failover recreate_builder now dns_checks verbose;
    values: depot_scope lease_timeout deploy_retries max_concurrent compression compression_level
}

fn region(text: &str) -> Result<(String, u16), &'static str> {
    let (code, count) = text.split_once(':').unwrap_or((text, "1"));
    let count = count
        .trim()
        .parse()
        .ok()
        .filter(|count| *count > 0)
        .ok_or("write REGION, or REGION:COUNT with a count from 1")?;
    Ok((code.trim().to_owned(), count))
}

/// The regions in which new Machines are created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Placement {
    /// This many Machines per process group in the primary region.
    Primary(usize),
    /// One Machine per process group in each of these regions.
    Regions(Vec<String>),
    /// One Machine per process group for each node.
    EachNode,
}

/// The settings of a deploy. They have no `Debug` output, because they can contain secrets.
#[derive(Clone)]
pub(crate) struct Deploy {
    /// The path of the `fly.toml`.
    pub config: PathBuf,
    /// The app, if it is not the one that the file names.
    pub app: Option<AppName>,
    /// The organization of the app if the deploy creates it.
    pub org: OrgSlug,
    /// The private network of the app if the deploy creates it; `None` for the default one.
    pub network: Option<NetworkName>,
    /// Where new Machines are created.
    pub placement: Placement,
    /// The address of a server that already runs, instead of a process.
    pub external: Option<String>,
    /// Whether the app gets a private address instead of public ones.
    pub flycast: bool,
    /// The command of the Machines; empty if the file or `external` determines it.
    pub command: Vec<String>,
    /// Where the Machines' files come from, if the user has chosen it.
    pub origin: Option<Origin>,
    /// Replaces the image that the file names.
    pub image: Option<String>,
    pub image_cache: Option<ImageCache>,
    pub build_args: BuildArgs,
    pub env: Vec<(String, String)>,
    pub rollout: RolloutArgs,
    pub is_dry_run: bool,
    pub primary_region: Option<String>,
    /// Whether `FLY_APP` applies.
    pub reads_environment: bool,
    /// The app's directory, if it is not the current one.
    pub directory: Option<PathBuf>,
    /// Secrets that are set before the release command runs.
    pub secrets: std::collections::BTreeMap<String, String>,
}

impl Deploy {
    /// A deploy without options.
    pub(crate) fn new(config: PathBuf, org: OrgSlug, placement: Placement) -> Self {
        Self {
            config,
            app: None,
            org,
            network: None,
            placement,
            external: None,
            flycast: false,
            command: Vec::new(),
            origin: None,
            image: None,
            image_cache: None,
            build_args: BuildArgs::default(),
            env: Vec::new(),
            rollout: RolloutArgs::default(),
            is_dry_run: false,
            primary_region: None,
            reads_environment: false,
            directory: None,
            secrets: Default::default(),
        }
    }
}

impl TryFrom<DeployArgs> for Deploy {
    type Error = anyhow::Error;

    fn try_from(args: DeployArgs) -> anyhow::Result<Self> {
        let DeployArgs {
            directory,
            config,
            app,
            org,
            regions,
            primary_region,
            ha,
            env,
            external,
            flycast,
            build,
            build_args,
            copy,
            image,
            rollout,
            dry_run,
            image_cache,
            of_platform,
            command,
        } = args;
        let unused = of_platform.given();
        if !unused.is_empty() {
            out::note(&format!("these options have no effect here: {}", unused.join(", ")));
        }
        let directory = directory.map(|directory| {
            directory.canonicalize().with_context(|| format!("find the directory {}", directory.display()))
        });
        let directory = directory.transpose()?;
        if let Some(file) = directory.as_ref().filter(|directory| !directory.is_dir()) {
            bail!("{} is no directory; name a configuration with -c, and a command after --", file.display());
        }
        let config = find_config(&directory.clone().unwrap_or_default().join(config.unwrap_or_default()));
        let each = if ha { 2 } else { 1 };
        let placement = match regions.is_empty() {
            true => Placement::Primary(each),
            false => Placement::Regions(
                regions.into_iter().flat_map(|(code, count)| vec![code; each.max(count.into())]).collect(),
            ),
        };
        let options = [(build, Origin::Build), (copy, Origin::Copy), (image.is_some(), Origin::Image)];
        let origin = options.into_iter().find_map(|(is_given, origin)| is_given.then_some(origin));
        Ok(Self {
            config,
            app,
            org,
            network: None,
            placement,
            external,
            flycast,
            command,
            origin,
            image,
            image_cache: image_cache.map(|directory| ImageCache { directory }),
            build_args,
            env,
            rollout,
            is_dry_run: dry_run,
            primary_region,
            reads_environment: true,
            directory,
            secrets: Default::default(),
        })
    }
}
