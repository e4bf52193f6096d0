//! The JSON types of apps.

use serde::{Deserialize, Serialize};
use skein_model::AppName;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CreateApp {
    #[serde(alias = "app_name")]
    pub name: Option<String>,
    pub org_slug: Option<String>,
    pub network: Option<String>,
    pub enable_subdomains: bool,
}

/// An app, with the numbers of its resources.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AppJson {
    pub id: String,
    pub name: AppName,
    pub status: String,
    pub machine_count: usize,
    pub volume_count: usize,
    pub network: String,
    pub organization: OrgInfo,
}

/// The response to the creation of an app. fly-go reads it as a whole app.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CreatedApp {
    #[serde(flatten)]
    pub app: AppJson,
    /// Milliseconds since 1970.
    pub created_at: u64,
}

/// The organization of an app.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct OrgInfo {
    pub name: String,
    pub slug: String,
}

/// The apps of one organization.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AppList {
    pub total_apps: usize,
    pub apps: Vec<AppJson>,
}
