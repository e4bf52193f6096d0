//! `[[app]]`: an app that is deployed before the load begins.

use skein_model::{AppName, RegionCode};
use skein_testbed::NodeSpec;

use super::surroundings::Surroundings;
use super::table::Table;
use super::{AppSpec, DeployOptions, SAMPLE_APP, Scenario, StandIn, value};

pub(super) fn read(
    fields: &mut Table<'_, '_>,
    nodes: &[NodeSpec],
    surroundings: &Surroundings<'_>,
) -> Option<AppSpec> {
    let config = fields.optional("config", value::text);
    // The text of a configuration has a key or a table.
    let path =
        config.as_deref().filter(|config| !config.trim().is_empty() && !config.contains(['=', '[', '\n']));
    let file = path.and_then(|path| {
        let file = surroundings.files().and_then(|files| files.app(path));
        file.map_err(|error| fields.error("config", &error.to_string())).ok()
    });
    let name: Option<AppName> = match path {
        Some(_) => fields.optional("name", value::parsed).or_else(|| Some(file.as_ref()?.name.clone())),
        None => fields.required("name", "what the app is called", value::parsed),
    };
    let options = deploy_options(fields, surroundings);
    let stands_for = fields.optional("stands_for", |value| value::one_of(value, &["app", "dependency"]));
    let stands_for = stands_for.map(|role| if role == "app" { StandIn::App } else { StandIn::Dependency });
    let regions = fields.optional("regions", |value| value::list(value, value::region)).unwrap_or_default();
    let is_unknown = |region: &&RegionCode| !nodes.iter().any(|node| node.region == **region);
    if let Some(region) = regions.iter().find(is_unknown) {
        fields.error("regions", &format!("{region} is not a region of this cluster"));
    }
    let machines = fields.optional("machines", |value| value::count_between(value, 1, 50));
    let limit = |value: &_| value::count_between(value, 1, 100_000);
    let soft = fields.optional("soft_limit", limit);
    let hard = fields.optional("hard_limit", limit);
    let autostop = fields.optional("autostop", |value| value::one_of(value, &["off", "stop", "suspend"]));
    let network = fields.optional("network", value::parsed);
    if config.is_some() && (soft.is_some() || hard.is_some() || autostop.is_some()) {
        fields.error("config", "says the limits and autostop itself: write them there");
    }
    let name = name?;
    let primary = nodes.first()?.region;
    let is_sample = config.is_none();
    let config = config.unwrap_or_else(|| sample_config(soft, hard, autostop.as_deref()));
    Some(AppSpec {
        is_sample,
        network,
        file,
        options,
        stands_for,
        ..app_spec(name, primary, regions, machines.unwrap_or(1), &config)
    })
}

fn deploy_options(fields: &mut Table<'_, '_>, surroundings: &Surroundings<'_>) -> DeployOptions {
    let secrets = fields.optional("secrets", |value| {
        value::one_or_more(value, |value| {
            let path = value::sentence(value)?;
            surroundings.files().and_then(|files| files.secrets(&path)).map_err(|error| error.to_string())
        })
    });
    let options = DeployOptions {
        secrets: secrets.unwrap_or_default(),
        command: fields.optional("command", value::words).unwrap_or_default(),
        env: fields.optional("env", value::texts).unwrap_or_default(),
        external: fields.optional("external", value::sentence),
        flycast: fields.optional("flycast", value::boolean).unwrap_or_default(),
        directory: fields.optional("directory", |value| {
            let path = value::sentence(value)?;
            surroundings.files().and_then(|files| files.directory(&path)).map_err(|error| error.to_string())
        }),
    };
    if options.external.is_some() && !options.command.is_empty() {
        fields.error("command", "has no effect: an external server runs already");
    }
    options
}

/// Describes an app. Its configuration begins with the name and the primary region, because TOML keys after
/// the head of a table belong to that table.
fn app_spec(
    name: AppName,
    primary: RegionCode,
    regions: Vec<RegionCode>,
    machines: u32,
    config: &str,
) -> AppSpec {
    let config = format!("app = \"{name}\"\nprimary_region = \"{primary}\"\n{config}");
    AppSpec {
        name,
        regions,
        machines,
        network: None,
        config,
        is_sample: true,
        file: None,
        options: DeployOptions::default(),
        stands_for: None,
    }
}

impl Scenario {
    /// The sample app, if the scenario uses it without describing it.
    pub fn sample_app(&self) -> Option<AppSpec> {
        let is_used =
            self.clients().next().is_none() || self.clients().any(|(app, _)| app.as_str() == SAMPLE_APP);
        if !is_used || !self.apps.is_empty() {
            return None;
        }
        let primary = self.cluster.nodes.first()?.region;
        Some(app_spec(SAMPLE_APP.parse().ok()?, primary, Vec::new(), 1, &sample_config(None, None, None)))
    }
}

/// The configuration of the sample app with these settings.
fn sample_config(soft: Option<u32>, hard: Option<u32>, autostop: Option<&str>) -> String {
    let limit =
        |name: &str, limit: Option<u32>| limit.map(|limit| format!("{name} = {limit}\n")).unwrap_or_default();
    let autostop = autostop.unwrap_or("off");
    format!(
        "[build]\nimage = \"skein/hello\"\n[http_service]\ninternal_port = 8080\nforce_https = false\n\
         auto_stop_machines = \"{autostop}\"\nauto_start_machines = {}\n\
         [http_service.concurrency]\ntype = \"requests\"\n{}{}\
         [[http_service.checks]]\npath = \"/health\"\ngrace_period = \"1s\"\ninterval = \"2s\"\ntimeout = \"2s\"\n\
         [env]\nALLOW_CALLS = \"true\"\n",
        autostop != "off",
        limit("soft_limit", soft),
        limit("hard_limit", hard),
    )
}
