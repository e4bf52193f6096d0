//! `GET …/wait`: responds when a Machine has reached a state.

use std::time::Duration;

use axum::response::Response;
use skein_api_types::machines::WaitResponse;
use skein_control::machines::LocalMachine;
use skein_machine::WaitFor;
use skein_model::VersionId;
use skein_model::machine::MachineState;

use super::verbs::parse_duration;
use crate::body::{Params, ok};
use crate::error::ApiError;

/// The greatest timeout, which is also the default.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// Parses the condition and the timeout from the query.
fn parse(params: &Params) -> Result<(WaitFor, Duration), ApiError> {
    let bad = |error: &dyn std::fmt::Display| ApiError::bad_request(error.to_string());
    let id = |name| params.get(name).map(str::parse::<VersionId>).transpose();
    let mut condition = WaitFor {
        version: id("version")
            .and_then(|version| Ok(version.or(id("instance_id")?)))
            .map_err(|error| bad(&error))?,
        after: id("from_event_id").map_err(|error| bad(&format_args!("from_event_id: {error}")))?,
        ..WaitFor::default()
    };
    for name in params.all("state").flat_map(|list| list.split(',')).map(str::trim) {
        match name {
            "" => {}
            "settled" => condition.settled = true,
            name => condition.states.push(name.parse().map_err(|error| bad(&error))?),
        }
    }
    if condition.states.is_empty() && !condition.settled {
        condition.states.push(MachineState::Started);
    }
    let timeout = params.get("timeout").map(parse_duration).transpose()?.unwrap_or(MAX_WAIT);
    if timeout > MAX_WAIT {
        return Err(bad(&format_args!("timeout is at most {} seconds", MAX_WAIT.as_secs())));
    }
    Ok((condition, timeout))
}

pub(super) async fn wait(target: LocalMachine, params: Params) -> Result<Response, ApiError> {
    let (condition, timeout) = parse(&params)?;
    let machine = target.wait(condition, timeout).await?;
    let event_id = machine.events.first().map(|event| event.id.clone()).unwrap_or_default();
    Ok(ok(&WaitResponse { ok: true, state: machine.state, version: machine.instance_id, event_id }))
}

#[cfg(test)]
mod tests {
    use axum::extract::FromRequestParts;
    use axum::http::Request;

    use super::*;

    async fn parse_query(query: &str) -> Result<(WaitFor, Duration), ApiError> {
        let (mut parts, ()) = Request::get(format!("/x?{query}")).body(()).unwrap().into_parts();
        parse(&Params::from_request_parts(&mut parts, &()).await.unwrap())
    }

    #[tokio::test]
    async fn query_parameters_of_clients_are_understood() {
        assert_eq!(parse_query("").await.unwrap(), (MachineState::Started.into(), MAX_WAIT));
        let id = "01JNRQ9VVKJ7HZFMJWJB3M3RYN";
        let both = [MachineState::Stopped, MachineState::Suspended];
        for query in
            ["state=stopped&state=suspended", "state=stopped,suspended", "state=stopped,%20suspended,"]
        {
            let (condition, timeout) = parse_query(&format!("{query}&timeout=5&version={id}")).await.unwrap();
            assert_eq!(condition.states, both, "{query}");
            assert_eq!((timeout, condition.version), (Duration::from_secs(5), id.parse().ok()));
        }
        let (condition, _) =
            parse_query(&format!("state=settled&from_event_id={id}&instance_id={id}")).await.unwrap();
        let id = id.parse().ok();
        assert_eq!(condition, WaitFor { settled: true, after: id, version: id, ..WaitFor::default() });
        assert_eq!(parse_query("timeout=2s").await.unwrap().1, Duration::from_secs(2));
        for bad in ["state=donuts", "timeout=61", "timeout=soon", "instance_id=7", "from_event_id=7"] {
            assert_eq!(parse_query(bad).await.unwrap_err().status.as_u16(), 400, "{bad}");
        }
    }
}
