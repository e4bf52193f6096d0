//! The standard variables with which OpenTelemetry's SDK in a Machine finds the receiver of its node.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use skein_model::{MachineId, RegionCode, attr, sixpn};

const HEADERS: &str = "OTEL_EXPORTER_OTLP_HEADERS";
const RESOURCE: &str = "OTEL_RESOURCE_ATTRIBUTES";

/// The node's receiver for the telemetry of Machines.
#[derive(Clone)]
pub struct TelemetryReceiver {
    /// Whether the node has a collector now. Otherwise a Machine that starts gets no variables.
    pub has_collector: Arc<dyn Fn() -> bool + Send + Sync>,
    /// The address for Machines without a network of their own.
    pub loopback: SocketAddr,
    /// The header, as `name=value`, with which such a Machine proves who it is.
    pub header: Arc<dyn Fn(MachineId) -> String + Send + Sync>,
    /// How long an SDK collects spans before it sends them; `None` for its own default.
    pub batch_delay_ms: Option<u32>,
}

impl std::fmt::Debug for TelemetryReceiver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TelemetryReceiver").field("loopback", &self.loopback).finish_non_exhaustive()
    }
}

impl TelemetryReceiver {
    pub(crate) fn variables(
        &self,
        machine: MachineId,
        app: &str,
        region: RegionCode,
        has_network: bool,
    ) -> TelemetryVariables {
        let [_, http_port] = sixpn::OTLP_PORTS;
        let address = if has_network { (sixpn::NAMESERVER, http_port).into() } else { self.loopback };
        TelemetryVariables {
            endpoint: format!("http://{address}"),
            header: (!has_network).then(|| (self.header)(machine)),
            batch_delay_ms: self.batch_delay_ms,
            service: app.to_owned(),
            resource: format!("{}={machine},{}={region}", attr::SERVICE_INSTANCE_ID, attr::CLOUD_REGION),
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct TelemetryVariables {
    endpoint: String,
    header: Option<String>,
    batch_delay_ms: Option<u32>,
    service: String,
    resource: String,
}

impl TelemetryVariables {
    /// Adds the variables that the app has not set. An empty one counts as unset, as it does for SDKs.
    pub(crate) fn add_to(&self, env: &mut BTreeMap<String, String>) {
        // `OTEL_SERVICE_NAME` would take precedence over the app's own choice.
        if !env.get(RESOURCE).is_some_and(|pairs| pairs.contains(attr::SERVICE_NAME)) {
            set_default(env, "OTEL_SERVICE_NAME", &self.service);
        }
        set_default(env, RESOURCE, &self.resource);
        // The protocol and the headers would also apply to the app's own collector.
        let is_endpoint = |name: &str| name.starts_with("OTEL_EXPORTER_OTLP_") && name.ends_with("_ENDPOINT");
        if env.iter().any(|(name, value)| is_endpoint(name) && !value.is_empty()) {
            return;
        }
        set_default(env, "OTEL_EXPORTER_OTLP_ENDPOINT", &self.endpoint);
        set_default(env, "OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf");
        if let Some(delay_ms) = self.batch_delay_ms {
            set_default(env, "OTEL_BSP_SCHEDULE_DELAY", &delay_ms.to_string());
        }
        let Some(header) = &self.header else { return };
        env.entry(HEADERS.to_owned()).or_default();
        // The headers of a signal replace the general ones.
        for (name, headers) in env
            .iter_mut()
            .filter(|(name, _)| name.starts_with("OTEL_EXPORTER_OTLP_") && name.ends_with("_HEADERS"))
        {
            if !headers.is_empty() {
                *headers = format!("{headers},{header}");
            } else if name == HEADERS {
                headers.clone_from(header);
            }
        }
    }
}

fn set_default(env: &mut BTreeMap<String, String>, name: &str, value: &str) {
    let known = env.entry(name.to_owned()).or_default();
    if known.is_empty() {
        value.clone_into(known);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The variables of a Machine whose app has set `own`, without the prefix `OTEL_`.
    fn completed(own: &[(&str, &str)], has_network: bool) -> Vec<String> {
        let receiver = TelemetryReceiver {
            has_collector: Arc::new(|| true),
            loopback: ([127, 0, 0, 1], 9).into(),
            header: Arc::new(|_| "id=1".into()),
            batch_delay_ms: None,
        };
        let mut env = own.iter().map(|(name, value)| (format!("OTEL_{name}"), (*value).to_owned())).collect();
        receiver
            .variables(MachineId::from_bits(1), "shop", "iad".parse().unwrap(), has_network)
            .add_to(&mut env);
        env.remove(RESOURCE);
        env.iter().map(|(name, value)| format!("{}={value}", &name[5..])).collect()
    }

    #[test]
    fn app_without_settings_gets_the_receiver_and_its_name() {
        assert_eq!(
            completed(&[("SERVICE_NAME", "")], true),
            [
                "EXPORTER_OTLP_ENDPOINT=http://[fdaa::3]:4318",
                "EXPORTER_OTLP_PROTOCOL=http/protobuf",
                "SERVICE_NAME=shop"
            ]
        );
    }

    #[test]
    fn app_with_its_own_collector_gets_nothing_of_the_receiver() {
        let own =
            [("EXPORTER_OTLP_TRACES_ENDPOINT", "https://mine"), ("RESOURCE_ATTRIBUTES", "service.name=cart")];
        assert_eq!(completed(&own, false), ["EXPORTER_OTLP_TRACES_ENDPOINT=https://mine"]);
    }

    #[test]
    fn secret_is_added_to_the_headers_of_the_app() {
        let variables =
            completed(&[("EXPORTER_OTLP_TRACES_HEADERS", "a=b"), ("EXPORTER_OTLP_PROTOCOL", "grpc")], false);
        for expected in
            ["HEADERS=id=1", "TRACES_HEADERS=a=b,id=1", "PROTOCOL=grpc", "ENDPOINT=http://127.0.0.1:9"]
        {
            assert!(variables.contains(&format!("EXPORTER_OTLP_{expected}")), "{variables:?}");
        }
    }
}
