//! Fallback after a failed replay: where the request goes, and the header that describes the failure.

use std::time::Duration;

use skein_model::cluster_view::AppView;
use skein_model::id::{AppId, MachineId};
use skein_model::region::RegionCode;

use super::{Fallback, Replay};

/// The maximum length of a name from the instruction in the header, in characters.
const MAX_QUOTED_CHARS: usize = 80;

/// The destination of a request whose replay failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FallbackTarget {
    /// The app of the Machine that sent the instruction.
    pub app: AppId,
    /// The Machine that sent the instruction.
    pub source: MachineId,
    /// Whether other Machines of the app may take the request, too.
    pub fallback: Fallback,
    /// The target that the instruction names, for the header.
    target: String,
    instance: String,
    region: String,
}

/// Why a replay failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// The replay timed out.
    Timeout,
    /// All attempts at Machines of the target failed.
    RetriesExhausted,
    /// The target had no Machine to try.
    NoCandidate,
}

impl Reason {
    /// The value in the header.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Timeout => "timeout",
            Self::RetriesExhausted => "retries_exhausted",
            Self::NoCandidate => "no_candidate",
        }
    }

    /// The reason for the failure of a replay, given whether its time `is_over` and the number of attempts.
    pub fn of(is_over: bool, attempts: u32) -> Self {
        match (is_over, attempts) {
            (true, _) => Self::Timeout,
            (false, 0) => Self::NoCandidate,
            (false, _) => Self::RetriesExhausted,
        }
    }
}

impl FallbackTarget {
    /// The fallback for an instruction that `source`, a Machine of `app`, sent. Returns `None` if the
    /// instruction names no fallback.
    pub fn of(replay: &Replay, app: &AppView, source: MachineId) -> Option<Self> {
        let shortened = |text: &str| text.chars().take(MAX_QUOTED_CHARS).collect::<String>();
        let instance = replay.instance.as_ref().or(replay.prefer_instance.as_ref());
        Some(Self {
            app: app.app.id,
            source,
            fallback: replay.fallback?,
            target: replay.app.clone().unwrap_or_else(|| app.app.name.to_string()),
            instance: instance.map(|instance| shortened(instance)).unwrap_or_default(),
            region: shortened(&replay.regions.join(",")),
        })
    }

    /// The value of `fly-replay-failed`. `instance` and `region` are those of the last attempt, or those in
    /// the instruction if there was no attempt. They are empty if the instruction does not name them either.
    pub fn failed_header(
        &self,
        tried: Option<(MachineId, RegionCode)>,
        reason: Reason,
        elapsed: Duration,
    ) -> String {
        let Self { source, target, .. } = self;
        let (instance, region) = match tried {
            Some((machine, region)) => (machine.to_string(), region.to_string()),
            None => (self.instance.clone(), self.region.clone()),
        };
        let reason = reason.as_str();
        let elapsed = elapsed.as_millis();
        format!(
            "instance={instance};app={target};region={region};replay_source={source};reason={reason};elapsed_ms={elapsed}"
        )
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skein_model::facts::App;
    use skein_model::id::{NetworkId, OrgId};
    use skein_model::region::Regions;
    use ulid::Ulid;

    use super::*;

    fn fallback_target(instruction: &str) -> Option<FallbackTarget> {
        let replay = super::super::parse(instruction.as_bytes(), &Regions::default()).unwrap();
        let app = App {
            id: AppId(Ulid(1)),
            name: "web".parse().unwrap(),
            org: OrgId(Ulid(1)),
            network: NetworkId(1),
            created_ms: 0,
        };
        let view = AppView { app: Arc::new(app), machines: Default::default() };
        FallbackTarget::of(&replay, &view, "11aa44ee000000".parse().unwrap())
    }

    #[test]
    fn header_has_all_six_fields() {
        let target =
            fallback_target("app=target-app;region=\"iad,us\";instance=00bb33ff;fallback=force_self")
                .unwrap();
        let tried = Some(("00bb33ff000000".parse().unwrap(), "iad".parse().unwrap()));
        assert_eq!(
            target.failed_header(tried, Reason::Timeout, Duration::from_secs(10)),
            "instance=00bb33ff000000;app=target-app;region=iad;replay_source=11aa44ee000000;reason=timeout;elapsed_ms=10000"
        );
        assert_eq!(
            target.failed_header(None, Reason::NoCandidate, Duration::ZERO),
            "instance=00bb33ff;app=target-app;region=iad,us;replay_source=11aa44ee000000;reason=no_candidate;elapsed_ms=0"
        );
    }

    #[test]
    fn header_names_the_source_app_if_the_instruction_names_none() {
        assert_eq!(fallback_target("region=iad"), None);
        let target = fallback_target("elsewhere=true;fallback=prefer_self").unwrap();
        let header = target.failed_header(None, Reason::of(false, 2), Duration::from_millis(3));
        assert_eq!(
            header,
            "instance=;app=web;region=;replay_source=11aa44ee000000;reason=retries_exhausted;elapsed_ms=3"
        );
        assert_eq!((Reason::of(true, 2), Reason::of(false, 0)), (Reason::Timeout, Reason::NoCandidate));
    }
}
