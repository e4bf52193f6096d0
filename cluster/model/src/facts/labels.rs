//! The names with which telemetry labels an app.

use super::tables::Facts;
use crate::event::AppLabel;
use crate::id::AppId;

impl Facts {
    pub fn app_label(&self, app: AppId) -> Option<AppLabel> {
        let app = self.app(app)?;
        Some(AppLabel { name: app.name.clone(), org_id: app.org, org: self.org(app.org)?.slug.clone() })
    }
}
