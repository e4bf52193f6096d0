//! Stores of backups, as the user names them and as commands describe them.

use anyhow::Context as _;
use clap::Args;
use skein_api_types::backups::{BackupPlanJson, BackupStore};
use skein_model::NodeName;

use crate::period;

#[derive(Debug, Args)]
pub(crate) struct Source {
    /// The store, as for `skein backup setup --to` [default: that of this cluster's backups]
    #[arg(long, value_name = "STORE")]
    from: Option<String>,
    /// The node that has the directory [default: the one that answers]
    #[arg(long, requires = "from")]
    node: Option<NodeName>,
}

/// The store at a location. That of S3 gets its settings from the variables that the programs of AWS read.
pub(crate) fn store(location: &str, node: Option<NodeName>) -> anyhow::Result<BackupStore> {
    let location = location.trim();
    if location.starts_with('/') {
        return Ok(BackupStore { location: location.to_owned(), node, ..BackupStore::default() });
    }
    let path = location.split_once("://").filter(|(scheme, _)| scheme.eq_ignore_ascii_case("s3"));
    let (_, path) = path.with_context(|| {
        format!("{location:?} is neither s3://BUCKET/PREFIX nor the absolute path of a directory")
    })?;
    let variable = |names: &[&str]| {
        let mut values =
            names.iter().filter_map(|name| Some(std::env::var_os(name)?.to_string_lossy().trim().to_owned()));
        values.find(|value| !value.is_empty())
    };
    let required = |name| variable(&[name]).with_context(|| format!("set {name} for {location}")).map(Some);
    Ok(BackupStore {
        location: format!("s3://{}", path.trim_end_matches('/')),
        node,
        endpoint: variable(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]),
        region: variable(&["AWS_REGION", "AWS_DEFAULT_REGION"]),
        access_key_id: required("AWS_ACCESS_KEY_ID")?,
        secret_access_key: required("AWS_SECRET_ACCESS_KEY")?,
        session_token: variable(&["AWS_SESSION_TOKEN"]),
    })
}

impl Source {
    pub(super) fn store(self) -> anyhow::Result<Option<BackupStore>> {
        self.from.map(|location| store(&location, self.node)).transpose()
    }
}

pub(crate) fn describe(plan: &BackupPlanJson) -> String {
    let BackupPlanJson { location, keep, key_id, .. } = plan;
    let when = if plan.every_seconds == 0 {
        "on request".to_owned()
    } else {
        format!("every {}", period::text(plan.every_seconds))
    };
    let place = plan.node.as_ref().map(|node| format!(" on {node}")).unwrap_or_default();
    let mut text = format!("backups go to {location}{place}, {when}, for the key {key_id}; {keep} are kept");
    if plan.node.is_some() {
        text += "\nthey are lost with that server: copy the directory elsewhere, or use `skein backup setup --to s3://BUCKET`";
    }
    if !plan.volumes_beside_backups.is_empty() {
        let volumes = Vec::from_iter(plan.volumes_beside_backups.iter().map(ToString::to_string)).join(", ");
        text += &format!("\nwarning: the only copy lies on the same server as the data for {volumes}");
    }
    for volume in &plan.lost_volumes {
        text += &format!(
            "\n{volume} was lost with its node; its last copy stays until `skein backup restore --volume {0} --key FILE` \
             or `skein backup forget {0}`",
            volume.id
        );
    }
    plan.trouble
        .iter()
        .chain(&plan.warnings)
        .fold(text, |text, trouble| format!("{text}\nwarning: {trouble}"))
}
