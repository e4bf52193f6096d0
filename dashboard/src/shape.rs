//! Selects fields of JSON values. Of responses that can contain secrets, a snapshot has only the fields that are
//! listed here, so a new field of the API cannot reveal a secret. Requests, their explanations and the rows of the
//! dashboard are complete.

use serde_json::{Value, json};

/// Keeps the fields of `value` that `shape` has, at every depth. The shape of a list is that of its items, and `null`
/// is the shape of a string, a number or a Boolean.
pub fn select(value: Value, shape: &Value) -> Value {
    match (value, shape) {
        (Value::Array(items), _) => items.into_iter().map(|item| select(item, shape)).collect(),
        (Value::Object(members), Value::Object(shape)) => {
            let selected = members
                .into_iter()
                .filter_map(|(name, value)| Some((name.clone(), select(value, shape.get(&name)?))));
            selected.collect()
        }
        (Value::Object(_), _) => Value::Null,
        (leaf, _) => leaf,
    }
}

pub fn status() -> Value {
    json!({ "cluster": null, "operator": null, "version": null })
}

/// Machines without their environment, files, commands and metadata.
pub fn machines() -> Value {
    json!({
        "id": null,
        "private_ip": null,
        "config": { "services": {
            "protocol": null,
            "internal_port": null,
            "ports": { "port": null, "start_port": null, "end_port": null, "handlers": null },
        } },
        "checks": { "name": null, "status": null, "output": null },
        "events": { "type": null, "status": null, "source": null, "timestamp": null },
    })
}

pub fn addresses() -> Value {
    json!({ "ips": { "ip": null, "region": null, "shared": null } })
}

pub fn certificates() -> Value {
    json!({ "certificates": { "hostname": null, "status": null } })
}

pub fn networks() -> Value {
    json!({ "name": null, "prefix": null, "apps": null })
}

pub fn peers() -> Value {
    json!({ "name": null, "node": null, "address": null, "network": null })
}

/// Without logs and errors, which may quote variables.
pub fn releases() -> Value {
    json!({ "number": null, "description": null, "status": null, "is_current": null, "created_at": null })
}

pub fn log() -> Value {
    json!({ "timestamp": null, "region": null, "instance": null, "message": null, "stream": null })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_keeps_its_services_and_loses_its_environment() {
        let machine = json!([{
            "id": "m",
            "config": {
                "env": { "KEY": "value" },
                "services": [{ "internal_port": 80, "ports": [{ "port": 443, "handlers": ["tls"] }], "tls": { "key": 1 } }],
            },
            "events": [{ "type": "start", "request": { "exit_event": {} } }],
        }]);
        let expected = json!([{
            "id": "m",
            "config": { "services": [{ "internal_port": 80, "ports": [{ "port": 443, "handlers": ["tls"] }] }] },
            "events": [{ "type": "start" }],
        }]);
        assert_eq!(select(machine, &machines()), expected);
    }

    #[test]
    fn object_in_place_of_a_text_is_removed() {
        assert_eq!(select(json!({ "id": { "secret": 1 } }), &machines()), json!({ "id": null }));
    }
}
