//! Metrics about certificates that expire within two weeks or have expired. Other certificates are left out,
//! to limit the number of series.

use skein_cluster::metrics::Families;
use skein_model::cluster_view::ClusterView;
use skein_model::facts::Source;

/// Renders the number of certificates that expire soon or have expired, and the seconds until each one expires.
/// The seconds are negative for an expired certificate.
pub(crate) fn render(cluster_view: &ClusterView, now_ms: u64, region: &str, host: &str) -> Families {
    let need_own = cluster_view.apps_that_need_own_certificates();
    let expiring: Vec<_> = cluster_view.cluster_store.expiring_certificates(now_ms, need_own).collect();
    let node_labels = || [("region", region.to_owned()), ("host", host.to_owned())];
    let mut families = Families::default();
    families.gauges(
        "skein_certificates_expiring",
        "Certificates that end within two weeks or have ended.",
        [(node_labels().to_vec(), expiring.len() as f64)],
    );
    let gauges = expiring.into_iter().map(|(app, certificate)| {
        let seconds_left = i128::from(certificate.not_after_ms / 1000) - i128::from(now_ms / 1000);
        let source = if certificate.source == Source::Custom { "custom" } else { "acme" };
        let labels = [
            ("app", app.map(|app| app.name.to_string()).unwrap_or_default()),
            ("hostname", certificate.host.to_string()),
            ("source", source.to_owned()),
        ];
        (labels.into_iter().chain(node_labels()).collect(), seconds_left as f64)
    });
    families.gauges(
        "skein_certificate_expires_seconds",
        "Time until a certificate ends, of those that end within two weeks or have ended.",
        gauges,
    );
    families
}
