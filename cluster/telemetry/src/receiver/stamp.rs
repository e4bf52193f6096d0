//! Marks a message with its sender, and removes what the sender may not claim.

use skein_model::event::AppLabel;
use skein_model::{MachineId, NodeName, RegionCode, attr};
use skein_otlp::proto::common::v1::any_value::Value;
use skein_otlp::proto::common::v1::{InstrumentationScope, KeyValue};
use skein_otlp::proto::metrics::v1::Metric;
use skein_otlp::proto::metrics::v1::metric::Data;
use skein_otlp::proto::resource::v1::Resource;
use skein_otlp::{Message, Signal};

use crate::records::pair;

/// A Machine of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sender {
    pub app: AppLabel,
    pub machine: MachineId,
    pub region: RegionCode,
    pub node: NodeName,
}

/// `is_foreign` tells whether a name belongs to an app of another organization.
pub(super) fn apply(message: &mut Message, sender: &Sender, is_foreign: &dyn Fn(&str) -> bool) {
    let signal = message.signal();
    let stamp =
        |resource: &mut Option<Resource>| stamp(resource.get_or_insert_default(), signal, sender, is_foreign);
    match message {
        Message::Traces(request) => {
            for group in &mut request.resource_spans {
                stamp(&mut group.resource);
                for scope in &mut group.scope_spans {
                    clean_scope(&mut scope.scope);
                    for span in &mut scope.spans {
                        clean(&mut span.attributes);
                        span.events.iter_mut().for_each(|event| clean(&mut event.attributes));
                        span.links.iter_mut().for_each(|link| clean(&mut link.attributes));
                    }
                }
            }
        }
        Message::Logs(request) => {
            for group in &mut request.resource_logs {
                stamp(&mut group.resource);
                for scope in &mut group.scope_logs {
                    clean_scope(&mut scope.scope);
                    scope.log_records.iter_mut().for_each(|record| clean(&mut record.attributes));
                }
            }
        }
        Message::Metrics(request) => {
            for group in &mut request.resource_metrics {
                stamp(&mut group.resource);
                for scope in &mut group.scope_metrics {
                    clean_scope(&mut scope.scope);
                    scope.metrics.iter_mut().for_each(clean_metric);
                }
            }
        }
    }
}

/// An app may name its service, but not like Skein or another organization's app.
fn stamp(resource: &mut Resource, signal: Signal, sender: &Sender, is_foreign: &dyn Fn(&str) -> bool) {
    let service = match text(resource, attr::SERVICE_NAME) {
        Some(name) if is_allowed(&name.trim().to_lowercase(), is_foreign) => name.to_owned(),
        Some(_) | None => sender.app.name.to_string(),
    };
    let machine = sender.machine.to_string();
    // Each worker of an app counts for itself, and backends tell series apart by the instance alone.
    let instance = match text(resource, attr::SERVICE_INSTANCE_ID) {
        Some(own) if signal == Signal::Metrics && !own.is_empty() && own != machine => {
            format!("{machine}/{own}")
        }
        Some(_) | None => machine,
    };
    clean(&mut resource.attributes);
    resource.attributes.extend([
        pair(attr::SERVICE_NAME, service),
        pair(attr::SERVICE_INSTANCE_ID, instance),
        pair(attr::CLOUD_REGION, sender.region.to_string()),
        pair(attr::APP, sender.app.name.to_string()),
        pair(attr::ORG, sender.app.org.to_string()),
        pair(attr::MACHINE, sender.machine.to_string()),
        pair(attr::REGION, sender.region.to_string()),
        pair(attr::NODE, sender.node.to_string()),
    ]);
}

fn text<'a>(resource: &'a Resource, key: &str) -> Option<&'a str> {
    let pair = resource.attributes.iter().find(|pair| pair.key == key)?;
    let Value::StringValue(text) = pair.value.as_ref()?.value.as_ref()? else { return None };
    Some(text)
}

fn is_allowed(service: &str, is_foreign: &dyn Fn(&str) -> bool) -> bool {
    // SDKs make up a name with this beginning if they are given none.
    !service.is_empty()
        && service != "skein"
        && !service.starts_with("unknown_service")
        && !is_foreign(service)
}

/// Viewers merge the attributes of an item with those of its resource. Some replace dots with underscores.
fn clean(attributes: &mut Vec<KeyValue>) {
    attributes.retain(|pair| {
        let key = pair.key.replace('_', ".");
        !key.starts_with(attr::PREFIX)
            && ![attr::SERVICE_NAME, attr::SERVICE_INSTANCE_ID, attr::CLOUD_REGION].contains(&key.as_str())
    });
}

fn clean_scope(scope: &mut Option<InstrumentationScope>) {
    scope.iter_mut().for_each(|scope| clean(&mut scope.attributes));
}

fn clean_metric(metric: &mut Metric) {
    match &mut metric.data {
        Some(Data::Gauge(data)) => data.data_points.iter_mut().for_each(|point| clean(&mut point.attributes)),
        Some(Data::Sum(data)) => data.data_points.iter_mut().for_each(|point| clean(&mut point.attributes)),
        Some(Data::Histogram(data)) => {
            data.data_points.iter_mut().for_each(|point| clean(&mut point.attributes))
        }
        Some(Data::ExponentialHistogram(data)) => {
            data.data_points.iter_mut().for_each(|point| clean(&mut point.attributes))
        }
        Some(Data::Summary(data)) => {
            data.data_points.iter_mut().for_each(|point| clean(&mut point.attributes))
        }
        None => {}
    }
}

#[cfg(test)]
pub(super) mod tests {
    use skein_model::OrgId;
    use skein_otlp::proto::trace::v1::Span;

    use super::*;
    use crate::records::traces;

    pub(in crate::receiver) fn sender() -> Sender {
        let app = AppLabel {
            name: "shop".parse().unwrap(),
            org_id: OrgId(ulid::Ulid(1)),
            org: "acme".parse().unwrap(),
        };
        Sender {
            app,
            machine: MachineId::from_bits(1),
            region: "iad".parse().unwrap(),
            node: "iad-1".parse().unwrap(),
        }
    }

    /// The attributes of the resource and of the span, after a message with `claims` in both was stamped.
    fn stamped(claims: &[(&str, &'static str)]) -> [Vec<KeyValue>; 2] {
        let attributes: Vec<KeyValue> = claims.iter().map(|(key, value)| pair(key, *value)).collect();
        let span = Span { attributes: attributes.clone(), ..Span::default() };
        let mut message = traces(Resource { attributes, ..Resource::default() }, vec![span]);
        apply(&mut message, &sender(), &|name| name == "bank");
        let Message::Traces(mut request) = message else { panic!("the signal has changed") };
        let mut group = request.resource_spans.remove(0);
        [group.resource.unwrap().attributes, group.scope_spans[0].spans.remove(0).attributes]
    }

    #[test]
    fn app_cannot_forge_its_origin() {
        let forged =
            [(attr::APP, "bank"), (attr::APP, "bank"), ("skein_org", "bank"), (attr::CLOUD_REGION, "bank")];
        let [resource, span] =
            stamped(&[&forged[..], &[(attr::REQUEST_ID, "bank"), ("own", "kept")]].concat());
        assert_eq!(span, [pair("own", "kept")]);
        assert!(!format!("{resource:?}").contains("bank"), "{resource:?}");
        for expected in
            [pair("own", "kept"), pair(attr::APP, "shop"), pair(attr::ORG, "acme"), pair(attr::REGION, "iad")]
        {
            assert!(resource.contains(&expected), "{expected:?}");
        }
    }

    #[test]
    fn app_names_its_service_unless_the_name_is_taken() {
        for (chosen, expected) in
            [("cart", "cart"), ("Bank ", "shop"), ("skein", "shop"), ("unknown_service:node", "shop")]
        {
            let [resource, _] = stamped(&[(attr::SERVICE_NAME, chosen), (attr::SERVICE_NAME, "bank")]);
            let names: Vec<_> = resource.into_iter().filter(|pair| pair.key == attr::SERVICE_NAME).collect();
            assert_eq!(names, [pair(attr::SERVICE_NAME, expected)]);
        }
    }

    #[test]
    fn workers_are_instances_of_their_own_only_in_metrics() {
        let machine = sender().machine.to_string();
        for (signal, own, suffix) in [
            (Signal::Metrics, Some("worker"), "/worker"),
            (Signal::Metrics, Some(machine.as_str()), ""),
            (Signal::Metrics, Some(""), ""),
            (Signal::Metrics, None, ""),
            (Signal::Traces, Some("worker"), ""),
            (Signal::Logs, Some("worker"), ""),
        ] {
            let attributes = Vec::from_iter(own.map(|own| pair(attr::SERVICE_INSTANCE_ID, own.to_owned())));
            let mut resource = Resource { attributes, ..Resource::default() };
            stamp(&mut resource, signal, &sender(), &|_| false);
            assert_eq!(text(&resource, attr::SERVICE_INSTANCE_ID).unwrap(), format!("{machine}{suffix}"));
        }
    }
}
